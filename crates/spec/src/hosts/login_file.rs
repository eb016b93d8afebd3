//! `--sshloginfile FILE`: a file with one host list per line, in the syntax of `--hosts`. `#` starts a comment.
//!
//! The lines of an MPI host file, such as `node slots=8`, are accepted too, and `^node` excludes a host.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use titan_config::text::{printable, shorten};
use titan_config::toml_file::read_text;

use super::{HostError, HostListError, HostSelectionEnv, list};

/// Returns the host lists of all files. Duplicate lines are removed: the node files of the PBS scheduler, for example,
/// commonly repeat a host.
pub(super) fn read(files: &[PathBuf], environment: &HostSelectionEnv) -> Result<Vec<String>, HostError> {
    let mut host_lists = Vec::new();
    for file in files {
        let display_path = printable(&file.to_string_lossy());
        let text = read_text(&locate(file, environment), &display_path, "check the --sshloginfile path")?;
        host_lists.extend(parse(&display_path, &text)?);
    }
    let mut seen = HashSet::new();
    let mut distinct_lists = Vec::new();
    for host_list in host_lists {
        if seen.insert(host_list.clone()) {
            distinct_lists.push(host_list);
        }
    }
    Ok(distinct_lists)
}

/// Resolves the path of a login file as GNU parallel does.
///
/// `-` is stdin, `.` is the system-wide file, and `..` is the user's default file. Any other file that does not exist
/// is also looked up in `~/.parallel`.
fn locate(file: &Path, environment: &HostSelectionEnv) -> PathBuf {
    let in_parallel_dir = |name: &Path| environment.home.as_ref().map(|home| home.join(".parallel").join(name));
    let path = environment.current_dir.join(file);
    match file.to_str() {
        Some("-") => "/dev/stdin".into(),
        Some(".") => "/etc/parallel/sshloginfile".into(),
        Some("..") => in_parallel_dir("sshloginfile".as_ref()).unwrap_or(path),
        _ => in_parallel_dir(file).filter(|fallback| !path.exists() && fallback.exists()).unwrap_or(path),
    }
}

fn parse(display_path: &str, text: &str) -> Result<Vec<String>, HostError> {
    let mut host_lists = Vec::new();
    let mut exclusions = Vec::new();
    for (line_number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default().trim();
        let (line, lists) = match line.strip_prefix('^') {
            Some(excluded) => (excluded.trim_start(), &mut exclusions),
            None => (line, &mut host_lists),
        };
        let mpi_host = convert_mpi_line(line);
        let host_list = mpi_host.as_deref().unwrap_or(line);
        let error_at_line = |source| HostError::List { origin: format!("{display_path}:{line_number}"), source };
        // Reject syntax that only other tools support: ssh commands and options, and GNU parallel's `@GROUP` prefix.
        if host_list.split(',').any(|host| host.trim().contains(char::is_whitespace)) || host_list.starts_with('@') {
            return Err(error_at_line(HostListError::NotAHost { line: shorten(host_list) }));
        }
        if !host_list.is_empty() {
            list::validate(host_list).map_err(error_at_line)?;
            lists.push(host_list.to_owned());
        }
    }
    if !exclusions.is_empty() {
        host_lists = list::subtract(&host_lists, &exclusions)?;
    }
    if host_lists.is_empty() {
        Err(HostError::List { origin: display_path.to_owned(), source: HostListError::Empty })
    } else {
        Ok(host_lists)
    }
}

/// Converts `HOST slots=N max_slots=M` to `N/HOST`. As in Open MPI, `slots` defaults to `max_slots`.
fn convert_mpi_line(line: &str) -> Option<String> {
    let (host, settings) = line.split_once(char::is_whitespace).filter(|(host, _)| !host.contains('/'))?;
    let mut words = settings.split([' ', '\t', '=']).filter(|word| !word.is_empty());
    let mut slots = None;
    while let Some(key) = words.next() {
        let count: u32 = words.next()?.parse().ok()?;
        match key {
            "slots" | "cpu" | "count" => slots = Some(count),
            "max_slots" | "max-slots" => slots = slots.or(Some(count)),
            _ => return None,
        }
    }
    Some(format!("{}/{host}", slots?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_comments_and_blank_lines() {
        let text = ["# lab", "a", "", "\t4/me@b:22  # fast", "n[1-2], :"].join("\n");
        assert_eq!(parse("", &text).unwrap(), ["a", "4/me@b:22", "n[1-2], :"]);
    }

    #[test]
    fn mpi_lines_set_slots() {
        let text = "a slots=8\nme@b\tmax_slots=9 slots = 2 # small\nc max-slots=3\nd";
        assert_eq!(parse("", text).unwrap(), ["8/a", "2/me@b", "3/c", "d"]);
    }

    #[test]
    fn caret_excludes_a_host_wherever_it_is_listed() {
        let text = "^n2\nn[1-3] slots=2\nann@b:22\nc\nc\n^b slots=4\n^absent";
        assert_eq!(parse("", text).unwrap(), ["2/n1", "2/n3", "c", "c"]);
        assert!(parse("", "a\n^a").unwrap_err().to_string().contains("lists no hosts"));
    }

    #[test]
    fn errors_include_line_number() {
        for (text, expected_prefix) in [
            ("a\nssh -p 2222 b", ":2: 'ssh -p 2222 b' is not a host"),
            ("a slots=4 user=b", ":1: 'a slots=4 user=b' is not a host"),
            ("@big/a", ":1: '@big/a' is not a host"),
            ("a\n\n0/b", ":3: '0/b' has an invalid number of slots"),
            ("n[2-1]", ":1: 'n[2-1]' has a descending range"),
            ("# none", " lists no hosts"),
        ] {
            let error = parse("", text).unwrap_err().to_string();
            assert!(error.starts_with(expected_prefix), "{error}");
        }
    }
}
