//! Finds the paths that a command may read, from its text alone.
//!
//! Any argument may be a script or a list, so each word is split again. Most results are not paths at all; the caller
//! keeps those that exist.

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::files::{escape_glob, has_glob, unescape_glob};

/// How often an argument is split: a script, a quoted program in it, and a string in that program.
pub(super) const MAX_DEPTH: u32 = 3;
pub(super) const SHELL_OPERATORS: &[u8] = b";&|<>()`";
const MAX_PATH_BYTES: usize = 4096;
/// Maximum number of directories after `cd` that later words are tried in.
const MAX_DIRECTORIES: usize = 4;
/// Maximum number of words between the name of a shell and its `-c`.
const MAX_SHELL_OPTIONS: usize = 6;

/// Returns `true` for a program that does not read the files that it names.
fn reads_no_files(program: &[u8]) -> bool {
    matches!(program, b"rm" | b"mkdir")
}

/// Returns a glob pattern for each word of `args` that may name a file which the command reads.
pub fn named_paths(args: &[Vec<u8>]) -> BTreeSet<Vec<u8>> {
    let mut patterns = BTreeSet::new();
    if args.first().is_some_and(|program| reads_no_files(program)) {
        return patterns;
    }
    for (index, arg) in args.iter().enumerate() {
        add_word(&escape_glob(arg), is_followed_by_script(&args[..index]), &[], MAX_DEPTH, &mut patterns);
    }
    patterns
}

/// Returns `true` if `words` end like `bash -e -c`.
pub fn is_followed_by_script(words: &[Vec<u8>]) -> bool {
    let [before @ .., option] = words else { return false };
    let is_shell = |word: &Vec<u8>| word.ends_with(b"sh") && !word.ends_with(b".sh");
    option.starts_with(b"-") && option.ends_with(b"c") && before.iter().rev().take(MAX_SHELL_OPTIONS + 1).any(is_shell)
}

/// Replaces `$NAME`, `${NAME}` and `~/` with the value from a simple assignment in the script, or else from `lookup`.
pub fn substitute_variables(script: &[u8], lookup: &dyn Fn(&[u8]) -> Option<Vec<u8>>) -> Vec<u8> {
    let is_name_byte = |byte: &&u8| byte.is_ascii_alphanumeric() || **byte == b'_';
    let mut result = Vec::new();
    // The offset in `result` at which the value of each assignment starts.
    let mut assignments: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    let mut rest = script;
    while let Some((&byte, after_byte)) = rest.split_first() {
        rest = after_byte;
        let (name, after_name) = match (byte, rest) {
            (b'$', [b'{', text @ ..]) => {
                let (name, after_name) = text.split_at(text.iter().take_while(is_name_byte).count());
                after_name.strip_prefix(b"}").map_or((&[][..], rest), |after_brace| (name, after_brace))
            }
            (b'$', _) => rest.split_at(rest.iter().take_while(is_name_byte).count()),
            (b'~', [b'/', ..]) => (&b"HOME"[..], rest),
            _ => (&[][..], rest),
        };
        if byte == b'=' {
            let name_len = result.iter().rev().take_while(is_name_byte).count();
            assignments.insert(result[result.len() - name_len..].to_vec(), result.len() + 1);
        }
        let assigned_value = |start: &usize| {
            let text = &result[*start..result.len().min(start + MAX_PATH_BYTES)];
            split(text, SHELL_OPERATORS).first().map(|word| unescape_glob(word))
        };
        let value = match name {
            b"" => None,
            b"PWD" => Some(b".".to_vec()),
            name => assignments.get(name).and_then(assigned_value).or_else(|| lookup(name)),
        };
        rest = if value.is_some() { after_name } else { rest };
        result.extend_from_slice(value.as_deref().unwrap_or(&[byte]));
    }
    result
}

fn add_word(word: &[u8], is_script: bool, directories: &[Vec<u8>], depth: u32, patterns: &mut BTreeSet<Vec<u8>>) {
    // A path may be attached to a short option, as in `-fpatterns`.
    let path = if let [b'-', _, path @ ..] = word { path } else { word };
    // Outside a shell script, a wildcard without a name is more likely an operator.
    if path.len() <= MAX_PATH_BYTES && (!has_glob(path) || path.iter().any(u8::is_ascii_alphanumeric)) {
        patterns.insert(path.to_vec());
        patterns.extend(directories.iter().map(|directory| [directory, &b"/"[..], path].concat()));
    }
    let is_plain = word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-./".contains(byte));
    if is_plain || depth == 0 {
        return;
    }
    let separators: &[u8] = if depth == MAX_DEPTH { SHELL_OPERATORS } else { b";&|<>()`=:,@" };
    let text = unescape_glob(word);
    let text = if is_script { remove_star_operators(text) } else { text };
    let mut directories = directories.to_vec();
    let parts = split(&text, separators);
    for (index, part) in parts.iter().enumerate() {
        add_word(part, is_followed_by_script(&parts[..index]), &directories, depth - 1, patterns);
        if is_script && is_bare_star(part) {
            patterns.extend(directories.iter().map(|directory| [directory, &b"/"[..], part].concat()));
            // A subshell or a second `cd` may have led back to the first directory.
            if directories.len() != 1 || text.contains(&b'(') {
                patterns.insert(part.clone());
            }
        }
        if index > 0 && parts[index - 1] == b"cd" && directories.len() < MAX_DIRECTORIES {
            directories.push(part.clone());
        }
    }
}

/// Returns `true` for a relative glob without a name, such as `*` or `*/*`.
fn is_bare_star(word: &[u8]) -> bool {
    let has_only_path_syntax = word.iter().all(|byte| b"*?./".contains(byte));
    let is_recursive = word.windows(2).any(|pair| pair == b"**");
    has_only_path_syntax && word.contains(&b'*') && !word.starts_with(b"/") && !is_recursive
}

/// Blanks each `*` of a shell script that is in `((` and `))`, or is the default pattern of `case`.
fn remove_star_operators(mut script: Vec<u8>) -> Vec<u8> {
    // For each open parenthesis, whether it is in arithmetic. `$(` starts a command even there.
    let mut open: Vec<bool> = Vec::new();
    for index in 0..script.len() {
        let is_arithmetic = open.last() == Some(&true);
        match script[index..] {
            [b'(', b'(', ..] => open.push(true),
            [b'(', ..] => open.push(is_arithmetic && !script[..index].ends_with(b"$")),
            [b')', ..] => {
                open.pop();
            }
            [b'*', ..] if is_arithmetic => script[index] = b' ',
            [b'*', b')', ..] => {
                let before = script[..index].trim_ascii_end();
                if before.ends_with(b";;") || before.ends_with(b" in") {
                    script[index] = b' ';
                }
            }
            _ => {}
        }
    }
    script
}

/// What a script does with a word.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Argument,
    /// The word follows `>`.
    Replaced,
    /// The word follows `>>`.
    Appended,
    /// The word is an operator or a newline, which ends a command.
    Separator,
}

/// Returns the arguments of the commands in a script, apart from the commands that read no files.
fn split(script: &[u8], separators: &[u8]) -> Vec<Vec<u8>> {
    let words = split_with_roles(script, separators);
    let commands = words.split(|(role, _)| *role == Role::Separator);
    let words =
        commands.filter(|command| command.first().is_none_or(|(_, program)| !reads_no_files(program))).flatten();
    words.filter(|(role, _)| *role == Role::Argument).map(|(_, word)| word.clone()).collect()
}

/// Splits a script into glob patterns, at whitespace and `separators` outside quotes.
pub(super) fn split_with_roles(script: &[u8], separators: &[u8]) -> Vec<(Role, Vec<u8>)> {
    let mut words = Vec::new();
    let mut word = Vec::new();
    let mut role = Role::Argument;
    let mut bytes = script.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\'' | b'"' => {
                word.extend(escape_glob(&bytes.by_ref().take_while(|next| *next != byte).collect::<Vec<_>>()));
            }
            b'\\' => word.extend(escape_glob(bytes.next().filter(|next| *next != b'\n').as_slice())),
            b'#' if word.is_empty() => {
                bytes.find(|next| *next == b'\n');
                words.push((Role::Separator, b"\n".to_vec()));
            }
            _ if byte.is_ascii_whitespace() || separators.contains(&byte) => {
                let word = std::mem::take(&mut word);
                if !word.is_empty() {
                    words.push((std::mem::replace(&mut role, Role::Argument), word));
                }
                if b";&|()\n".contains(&byte) {
                    words.push((Role::Separator, vec![byte]));
                }
                role = match (byte, role) {
                    (b'>', Role::Argument) => Role::Replaced,
                    (b'>', _) => Role::Appended,
                    (b'(', _) => Role::Argument,
                    _ => role,
                };
            }
            // At the start of a pattern, this would negate it.
            b'!' if !word.ends_with(b"[") => word.extend(escape_glob(b"!")),
            _ => word.push(byte),
        }
    }
    if !word.is_empty() {
        words.push((role, word));
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_files_that_are_read_but_not_those_that_are_written() {
        let script = "# it's notes\n./run --config=a.yml 'b c'.txt < in/*.csv >out 2>> log; ! echo $((2 * 3))\n\
                      python -c \"open('d.txt')\"; cd sub && . \"$PWD/env.sh\"";
        let script = substitute_variables(
            format!("{script}; rm -f gone; mkdir -p made; d=$D/e; grep -ff ${{d}}/g").as_bytes(),
            &|name| Some(name.to_ascii_lowercase()),
        );
        let patterns = named_paths(&[b"sh".to_vec(), b"-c".to_vec(), script]);
        for path in ["./run", "a.yml", "b c.txt", "in/*.csv", "d.txt", "sub/./env.sh", "f", "d/e/g"] {
            assert!(patterns.contains(path.as_bytes()), "{path}");
        }
        for path in ["notes", "out", "log", "gone", "made", "*", "!"] {
            assert!(!patterns.contains(path.as_bytes()), "{path}");
        }
    }

    #[test]
    fn bare_star_counts_only_where_a_shell_expands_it() {
        for (program, script, expected) in [
            ("sh", "cat *", &["*"][..]),
            ("bash", "for f in */*; do :; done; echo $((1 * (2 * 3))) $(cat ./*)", &["*/*", "./*"]),
            ("sh", "cd data && cat *", &["data/*"]),
            ("sh", "(cd data; ls); cat *", &["*", "data/*"]),
            ("sh", "timeout 9 sh -c 'cat *'", &["*"]),
            ("sh", "echo $(( $(date +%s) * 2 )); ((a = b * c)); expr 2 \\* 3; awk '{ print $1 * 2 }'", &[]),
            ("sh", "echo $(( $(cat * | wc -l) * 2 ))", &["*"]),
            ("sh", "case $1 in a) ;; *) ;; esac", &[]),
            ("python3", "print(2 * 3)", &[]),
        ] {
            let patterns = named_paths(&[program, "-c", script].map(|word| word.as_bytes().to_vec()));
            let globs: Vec<_> = patterns.iter().filter(|path| is_bare_star(path) || *path == b"data/*").collect();
            assert_eq!(globs, expected.iter().map(|path| path.as_bytes()).collect::<Vec<_>>(), "{script}");
        }
    }
}
