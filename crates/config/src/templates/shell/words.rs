//! Finds the paths that a command may read, from its text alone.
//!
//! Any argument may be a script or a list, so each word is split again. Most results are not paths at all; the caller
//! keeps those that exist.

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::files::{escape_glob, has_glob, unescape_glob};

/// How often an argument is split: a script, a quoted program in it, and a string in that program.
const MAX_DEPTH: u32 = 3;
const SHELL_OPERATORS: &[u8] = b";&|<>()`";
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

fn add_word(word: &[u8], directories: &[Vec<u8>], depth: u32, patterns: &mut BTreeSet<Vec<u8>>) {
    // A path may be attached to a short option, as in `-fpatterns`.
    let path = if let [b'-', _, path @ ..] = word { path } else { word };
    // A wildcard without a name is more likely an operator, as in `$((a * b))`.
    if path.len() <= MAX_PATH_BYTES && (!has_glob(path) || path.iter().any(u8::is_ascii_alphanumeric)) {
        patterns.insert(path.to_vec());
        patterns.extend(directories.iter().map(|directory| [directory, &b"/"[..], path].concat()));
    }
    let is_plain = word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-./".contains(byte));
    let Some(depth) = depth.checked_sub(1).filter(|_| !is_plain) else { return };
    let separators: &[u8] = if depth + 1 == MAX_DEPTH { SHELL_OPERATORS } else { b";&|<>()`=:,@" };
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
            // At the start of a pattern, this would negate it.
            b'!' if !word.ends_with(b"[") => word.extend(escape_glob(b"!")),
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
        let script = "# it's notes\n./run --config=a.yml 'b c'.txt < in/*.csv >out 2>> log; ! echo $((2 * 3))\n\
                      python -c \"open('d.txt')\"; cd sub && . \"$PWD/env.sh\"";
        let script = substitute_variables(format!("{script}; d=$D/e; grep -ff ${{d}}/g").as_bytes(), &|name| {
            Some(name.to_ascii_lowercase())
        });
        let patterns = named_paths([&script[..]].into_iter());
        for path in ["./run", "a.yml", "b c.txt", "in/*.csv", "d.txt", "sub/./env.sh", "f", "d/e/g"] {
            assert!(patterns.contains(path.as_bytes()), "{path}");
        }
        for path in ["notes", "out", "log", "*", "!"] {
            assert!(!patterns.contains(path.as_bytes()), "{path}");
        }
    }
}
