//! Finds the paths that a command appends to, from its text alone.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use titan_proto::files::{escape_glob, has_glob, unescape_glob};

use super::words::{MAX_DEPTH, Role, SHELL_OPERATORS, is_followed_by_script, split_with_roles};

/// Returns the paths that a command or its shell scripts append to with `>>` or `tee -a`. Leaves out a path that is
/// replaced with `>` before any other use.
pub fn appended_paths(args: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let words: Vec<_> = args.iter().map(|arg| (Role::Argument, escape_glob(arg))).collect();
    let mut scan = AppendScan::default();
    scan.add_command(&words, Path::new(""), MAX_DEPTH);
    scan.appended.into_iter().map(|path| path.into_os_string().into_vec()).collect()
}

#[derive(Default)]
struct AppendScan {
    first_roles: BTreeMap<PathBuf, Role>,
    appended: BTreeSet<PathBuf>,
}

impl AppendScan {
    fn add_script(&mut self, script: &[u8], start_dir: &Path, depth: u32) {
        let mut dir = start_dir.to_owned();
        let mut previous_dir = dir.clone();
        let mut dirs_outside_subshells = Vec::new();
        for command in split_with_roles(script, SHELL_OPERATORS).split_inclusive(|(role, _)| *role == Role::Separator) {
            self.add_command(command, &dir, depth);
            let words: Vec<&[u8]> = command.iter().map(|(_, word)| &word[..]).collect();
            let args = command.iter().filter(|(role, _)| *role == Role::Argument);
            match args.map(|(_, word)| &word[..]).collect::<Vec<_>>()[..] {
                [.., b"cd", b"-"] | [.., b"popd"] => std::mem::swap(&mut dir, &mut previous_dir),
                [.., b"cd" | b"pushd", target] => {
                    let new_dir = resolve(&dir, target);
                    previous_dir = std::mem::replace(&mut dir, new_dir);
                }
                _ => {}
            }
            match words[..] {
                [.., b"("] => dirs_outside_subshells.push(dir.clone()),
                [.., b")"] => dir = dirs_outside_subshells.pop().unwrap_or(dir),
                _ => {}
            }
        }
    }

    fn add_command(&mut self, words: &[(Role, Vec<u8>)], dir: &Path, depth: u32) {
        let args: Vec<Vec<u8>> =
            words.iter().filter(|(role, _)| *role == Role::Argument).map(|(_, word)| word.clone()).collect();
        let script_index = (0..args.len()).find(|index| is_followed_by_script(&args[..*index]));
        if let Some(index) = script_index
            && depth > 0
        {
            self.add_script(&unescape_glob(&args[index]), dir, depth - 1);
        }
        let tee_args = args.iter().skip_while(|arg| *arg != b"tee" && !arg.ends_with(b"/tee")).skip(1);
        let (tee_options, tee_files): (Vec<_>, Vec<_>) = tee_args.partition(|arg| arg.starts_with(b"-"));
        let is_append_option = |option: &&Vec<u8>| {
            if option.starts_with(b"--") { *option == b"--append" } else { option.contains(&b'a') }
        };
        let tee_appends = tee_options.iter().any(is_append_option);
        for (role, word) in words.iter().filter(|(_, word)| !has_glob(word)) {
            let is_tee_file = *role == Role::Argument && tee_files.contains(&word);
            let role = if is_tee_file && tee_appends { Role::Appended } else { *role };
            let path = resolve(dir, word);
            let first_role = *self.first_roles.entry(path.clone()).or_insert(role);
            if role == Role::Appended && first_role != Role::Replaced {
                self.appended.insert(path);
            }
        }
    }
}

/// Returns the path that a word names in `dir`, without the `.` and `..` components that can be removed.
fn resolve(dir: &Path, word: &[u8]) -> PathBuf {
    let mut resolved = PathBuf::new();
    for name in &dir.join(OsStr::from_bytes(&unescape_glob(word))) {
        if name == ".." && resolved.file_name().is_some() {
            resolved.pop();
        } else if name != "." {
            resolved.push(name);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    fn appended_by(args: &[&str]) -> String {
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        String::from_utf8(appended_paths(&args).join(&b',')).unwrap()
    }

    #[test]
    fn appended_paths_are_those_that_are_not_replaced_first() {
        for (script, expected) in [
            ("a >> 1; b 2>>'2 x' >> ./3; sort 3; [ -f 4 ] || c > 4; d &>> 4", "1,2 x,3,4"),
            ("f > ./1; g >> 1; h >> *.log; echo '>> 2' | tee 3; ls -a 4", ""),
            ("a | tee -a 1 2 | b 3; tee --append 4; tee -ai 5; /usr/bin/tee 6 -a > /dev/null # b\nc 7", "1,2,4,5,6"),
            ("tee --output-error=warn 1", ""),
            ("timeout 9 sh -c 'echo >> 1'", "1"),
        ] {
            assert_eq!(appended_by(&["sh", "-c", script]), expected, "{script}");
        }
        assert_eq!(appended_by(&["tee", "-a", "log"]), "log");
        assert_eq!(appended_by(&["echo", "a >> log"]), "");
    }

    #[test]
    fn appended_paths_follow_the_working_directory() {
        for (script, expected) in [
            ("a > log; cd sub; b >> log; c >> ../top; d >> /var/log", "/var/log,sub/log,top"),
            ("(cd a && b >> 1); (cd c; cd d; e >> 2); f >> 3", "3,a/1,c/d/2"),
            ("cd a; b > 1; cd -; c >> 1; pushd d > /dev/null; e >> 2; popd; f >> ../3", "../3,1,d/2"),
            ("if true; then cd a; sh -c 'b >> 1'; fi", "a/1"),
        ] {
            assert_eq!(appended_by(&["sh", "-c", script]), expected, "{script}");
        }
    }
}
