//! `--sshloginfile FILE`: hosts as `--hosts` takes them, one per line, with `#` comments.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use titan_config::text::{printable, shorten};
use titan_config::toml_file::read_text;

use super::{Environment, HostError, ListError, list};

/// Returns the entries of the files. Repeated ones, as in the node file of PBS, count once.
pub(super) fn read(files: &[PathBuf], environment: &Environment) -> Result<Vec<String>, HostError> {
    let mut entries = Vec::new();
    for file in files {
        let shown = printable(&file.to_string_lossy());
        let text = read_text(&locate(file, environment), &shown, "check the --sshloginfile path")?;
        entries.extend(parse(&shown, &text)?);
    }
    let mut seen = HashSet::new();
    entries.retain(|entry| seen.insert(entry.clone()));
    Ok(entries)
}

/// Also knows the special names of GNU parallel.
fn locate(file: &Path, environment: &Environment) -> PathBuf {
    let in_profile = |name: &Path| environment.home.as_ref().map(|home| home.join(".parallel").join(name));
    let path = environment.current_dir.join(file);
    match file.to_str() {
        Some("-") => "/dev/stdin".into(),
        Some(".") => "/etc/parallel/sshloginfile".into(),
        Some("..") => in_profile("sshloginfile".as_ref()).unwrap_or(path),
        _ => in_profile(file).filter(|other| !path.exists() && other.exists()).unwrap_or(path),
    }
}

fn parse(file: &str, text: &str) -> Result<Vec<String>, HostError> {
    let mut entries = Vec::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").split(['\n', '\r'])) {
        let entry = line.split('#').next().unwrap_or_default().trim();
        let at_line = |source| HostError::List { origin: format!("{file}:{number}"), source };
        if entry.split(',').any(|host| host.trim().contains(char::is_whitespace)) || entry.starts_with('@') {
            return Err(at_line(ListError::NotAHost { line: shorten(entry) }));
        }
        if !entry.is_empty() {
            list::check(entry).map_err(at_line)?;
            entries.push(entry.to_owned());
        }
    }
    if entries.is_empty() {
        Err(HostError::List { origin: file.to_owned(), source: ListError::Empty })
    } else {
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_blank_lines_and_line_endings_do_not_matter() {
        for newline in ["\n", "\r\n", "\r"] {
            let text = ["\u{feff}# lab", "a", "", "\t4/me@b:22  # fast", "n[1-2], :"].join(newline);
            assert_eq!(parse("", &text).unwrap(), ["a", "4/me@b:22", "n[1-2], :"]);
        }
    }

    #[test]
    fn an_error_names_its_line() {
        for (text, problem) in [
            ("a\nssh -p 2222 b", ":2: 'ssh -p 2222 b' is not a host"),
            ("a slots=4", ":1: 'a slots=4' is not a host"),
            ("@big/a", ":1: '@big/a' is not a host"),
            ("a\n\n0/b", ":3: '0/b' has an invalid number of slots"),
            ("n[2-1]", ":1: 'n[2-1]' has a descending range"),
            ("# none", " lists no hosts"),
        ] {
            let error = parse("", text).unwrap_err().to_string();
            assert!(error.starts_with(problem), "{error}");
        }
    }
}
