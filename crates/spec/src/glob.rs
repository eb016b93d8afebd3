//! Glob expansion for inputs, and exclude patterns in `.gitignore` syntax.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use titan_config::Diagnostic;
use titan_config::paths::resolve_path;
use titan_fs::temp_files::is_temp_file_name;
use titan_proto::files::{has_glob, unescape_glob};

/// Returns all paths that match `pattern`, sorted bytewise. A relative pattern is matched against the files under
/// `root`, and yields relative paths.
///
/// A hidden file matches only if the corresponding pattern component starts with a dot. Titan's temporary files never
/// match.
pub fn expand(root: &Path, pattern: &[u8]) -> Vec<Vec<u8>> {
    let components: Vec<&[u8]> = pattern.split(|byte| *byte == b'/').collect();
    // Start the search in the directory that the leading wildcard-free components name. The last component is always
    // matched against directory entries, so that only existing files are returned.
    let literal_component_count =
        components.iter().take_while(|component| !has_glob(component)).count().min(components.len() - 1);
    let start_dir = unescape_glob(&components[..literal_component_count].join(&b'/'));
    // In an absolute pattern such as `/*`, the first component is empty and stands for `/`.
    let start_dir = if literal_component_count == 1 && start_dir.is_empty() { b"/".to_vec() } else { start_dir };
    let mut matches = Vec::new();
    collect_matches(root, &start_dir, &components[literal_component_count..], &mut matches);
    matches.sort();
    matches.dedup();
    matches
}

/// Appends the paths under `dir` that match the remaining pattern `components` to `matches`.
fn collect_matches(root: &Path, dir: &[u8], components: &[&[u8]], matches: &mut Vec<Vec<u8>>) {
    let Some((component, rest)) = components.split_first() else { return };
    let is_recursive = *component == b"**";
    if is_recursive && !rest.is_empty() {
        collect_matches(root, dir, rest, matches);
    }
    let dir_path = if dir.is_empty() { root.to_owned() } else { resolve_path(root, OsStr::from_bytes(dir)) };
    for entry in fs::read_dir(dir_path).into_iter().flatten().flatten() {
        let file_name = entry.file_name();
        let file_name = file_name.as_bytes();
        let is_hidden = file_name.starts_with(b".") && !component.starts_with(b".");
        if is_hidden || is_temp_file_name(file_name) || !(is_recursive || fast_glob::glob_match(component, file_name)) {
            continue;
        }
        let path = match dir {
            b"" => file_name.to_vec(),
            b"/" => [b"/", file_name].concat(),
            _ => [dir, b"/", file_name].concat(),
        };
        // `**` does not follow symlinks, because they can form cycles.
        let is_dir = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
        if rest.is_empty() && !is_recursive {
            matches.push(path);
        } else if is_recursive && is_dir {
            collect_matches(root, &path, components, matches);
        } else if is_recursive && rest.is_empty() {
            matches.push(path);
        } else if !is_recursive {
            collect_matches(root, &path, rest, matches);
        }
    }
}

/// A validated exclude pattern in `.gitignore` syntax.
#[derive(Debug, Clone)]
pub struct ExcludePattern(pub(crate) String);

impl ExcludePattern {
    pub fn new(pattern: String) -> Result<Self, ExcludeError> {
        compile_excludes(Path::new(""), std::slice::from_ref(&pattern)).map(|_| Self(pattern))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid exclude pattern: {0}")]
pub struct ExcludeError(#[from] ignore::Error);

impl Diagnostic for ExcludeError {}

/// Compiles `.gitignore`-style patterns into a matcher. A leading `./` anchors a pattern at `root`.
pub fn compile_excludes(root: &Path, patterns: &[String]) -> Result<Gitignore, ExcludeError> {
    let mut builder = GitignoreBuilder::new(root);
    for pattern in patterns {
        let pattern = pattern.strip_prefix("./").map_or_else(|| pattern.clone(), |relative| format!("/{relative}"));
        builder.add_line(None, &pattern)?;
    }
    Ok(builder.build()?)
}
