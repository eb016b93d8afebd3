//! Checks the links and images of the manual. `tests/cluster/manual` runs its transcripts.

use std::fs;
use std::path::Path;

use regex::Regex;
use titan_tests::transcript::{REPOSITORY, page_paths};

/// Every clone and source package contains the images.
const MAX_TOTAL_IMAGE_BYTES: u64 = 1_000_000;

/// Returns the text of a page outside its code blocks.
fn read_prose(path: &Path) -> String {
    let markdown = fs::read_to_string(path).unwrap();
    Regex::new(r"(?ms)^ *```.*?^ *```$").unwrap().replace_all(&markdown, "").into_owned()
}

/// Returns the anchor that GitHub gives a heading.
fn anchor_of(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    text.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

fn link_targets(prose: &str) -> Vec<String> {
    let without_code_spans = Regex::new("`[^`\n]*`").unwrap().replace_all(prose, "");
    Regex::new(r"\]\(([^)\s]+)\)").unwrap().captures_iter(&without_code_spans).map(|link| link[1].to_owned()).collect()
}

#[test]
fn every_relative_link_has_a_target() {
    let mut broken_links = Vec::new();
    for page in page_paths() {
        let page_path = Path::new(REPOSITORY).join(&page);
        for target in link_targets(&read_prose(&page_path)).iter().filter(|target| !target.contains("://")) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let path = if file.is_empty() { page_path.clone() } else { page_path.with_file_name(file) };
            let has_anchor =
                || read_prose(&path).lines().any(|line| line.starts_with('#') && anchor_of(line) == anchor);
            if !path.exists() || !(anchor.is_empty() || has_anchor()) {
                broken_links.push(format!("{page}: {target}"));
            }
        }
    }
    assert!(broken_links.is_empty(), "broken links:\n{}", broken_links.join("\n"));
}

#[test]
fn index_links_to_every_page() {
    let targets = link_targets(&read_prose(&Path::new(REPOSITORY).join("docs/README.md")));
    let is_unlisted = |page: &str| page != "README.md" && !targets.iter().any(|target| target == page);
    let unlisted: Vec<String> =
        page_paths().into_iter().filter(|page| page.strip_prefix("docs/").is_some_and(is_unlisted)).collect();
    assert!(unlisted.is_empty(), "{unlisted:?}");
}

#[test]
fn images_total_less_than_a_megabyte() {
    let entries = fs::read_dir(Path::new(REPOSITORY).join("docs/images")).unwrap();
    let total_bytes: u64 = entries.map(|entry| entry.unwrap().metadata().unwrap().len()).sum();
    assert!(total_bytes < MAX_TOTAL_IMAGE_BYTES, "{total_bytes}");
}
