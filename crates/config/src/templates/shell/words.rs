//! Finds the paths that a command may read, from its text alone.
//!
//! Any argument may be a script or a list, so each word is split again. Most results are not paths at all; the caller
//! keeps those that exist.

use std::collections::BTreeSet;

use titan_proto::files::{escape_glob, has_glob, unescape_glob};

/// How often an argument is split: a script, a quoted program in it, and a string in that program.
const MAX_DEPTH: u32 = 3;
const MAX_PATH_BYTES: usize = 4096;
/// Maximum number of directories after `cd` that later words are tried in.
const MAX_DIRECTORIES: usize = 4;

/// Returns a glob pattern for each word of `args`, apart from the targets of output redirections.
pub fn named_paths<'a>(args: impl Iterator<Item = &'a [u8]>) -> BTreeSet<Vec<u8>> {
    let mut patterns = BTreeSet::new();
    for arg in args {
        add_word(&escape_glob(arg), &[], MAX_DEPTH, &mut patterns);
    }
    patterns
}

fn add_word(word: &[u8], directories: &[Vec<u8>], depth: u32, patterns: &mut BTreeSet<Vec<u8>>) {
    let path = word.strip_prefix(b"$PWD/").unwrap_or(word);
    // A wildcard without a name is more likely an operator, as in `$((a * b))`.
    if path.len() <= MAX_PATH_BYTES && (!has_glob(path) || path.iter().any(u8::is_ascii_alphanumeric)) {
        patterns.insert(path.to_vec());
        patterns.extend(directories.iter().map(|directory| [directory, &b"/"[..], path].concat()));
    }
    let Some(depth) = depth.checked_sub(1) else { return };
    let separators: &[u8] = if depth + 1 == MAX_DEPTH { b";&|<>()`" } else { b";&|<>()`=:,@" };
    let mut directories = directories.to_vec();
    let mut follows_cd = false;
    for part in split(&unescape_glob(word), separators) {
        add_word(&part, &directories, depth, patterns);
        if std::mem::replace(&mut follows_cd, part == b"cd") && directories.len() < MAX_DIRECTORIES {
            directories.push(part);
        }
    }
}

/// Splits a script into glob patterns, at whitespace and `separators` outside quotes.
fn split(script: &[u8], separators: &[u8]) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut word = Vec::new();
    let mut is_redirected = false;
    let mut bytes = script.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\'' | b'"' => {
                word.extend(escape_glob(&bytes.by_ref().take_while(|next| *next != byte).collect::<Vec<_>>()));
            }
            b'\\' => word.extend(escape_glob(bytes.next().filter(|next| *next != b'\n').as_slice())),
            b'#' if word.is_empty() => drop(bytes.find(|next| *next == b'\n')),
            _ if byte.is_ascii_whitespace() || separators.contains(&byte) => {
                let word = std::mem::take(&mut word);
                if !word.is_empty() && !std::mem::take(&mut is_redirected) {
                    words.push(word);
                }
                is_redirected = byte == b'>' || (is_redirected && byte != b'(');
            }
            _ => word.push(byte),
        }
    }
    words.extend((!word.is_empty() && !is_redirected).then_some(word));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_files_that_are_read_but_not_those_that_are_written() {
        let script = "# it's notes\n./run --config=a.yml 'b c'.txt < in/*.csv >out 2>> log; echo $((2 * 3))\n\
                      python -c \"open('d.txt')\"; cd sub && . \"$PWD/env.sh\"";
        let patterns = named_paths([script.as_bytes()].into_iter());
        for path in ["./run", "a.yml", "b c.txt", "in/*.csv", "d.txt", "sub/env.sh"] {
            assert!(patterns.contains(path.as_bytes()), "{path}");
        }
        for path in ["notes", "out", "log", "*"] {
            assert!(!patterns.contains(path.as_bytes()), "{path}");
        }
    }
}
