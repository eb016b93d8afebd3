//! Extracts command names from a `sh -c` script.
//!
//! This is a heuristic, not a shell parser. Use it only for error messages, and for decisions where a wrong answer is
//! harmless.

/// The arguments that precede an inline shell script.
const SH_PREFIX_ARGS: [&[u8]; 2] = [b"/bin/sh", b"-c"];
const WORD_DELIMITERS: &[u8] = b" \t\n;|&()<>`";
/// The subset of [`WORD_DELIMITERS`] after which a new command can start.
const COMMAND_SEPARATORS: &[u8] = b"\n;|&(`";
/// Reserved words that are followed by a command.
const COMMAND_PREFIX_KEYWORDS: [&[u8]; 10] =
    [b"if", b"then", b"elif", b"else", b"while", b"until", b"do", b"time", b"{", b"!"];

/// Returns `SCRIPT` if the arguments have the form `/bin/sh -c SCRIPT`.
pub(super) fn extract_script<'w>(mut args: impl Iterator<Item = &'w [u8]>) -> Option<&'w [u8]> {
    for expected in SH_PREFIX_ARGS {
        if args.next()? != expected {
            return None;
        }
    }
    args.next()
}

/// Returns the words of `script` that are in command position.
pub(super) fn command_names(script: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut expects_command = true;
    script.split_inclusive(|byte| WORD_DELIMITERS.contains(byte)).filter_map(move |token| {
        let (word, delimiter) = match token.split_last() {
            Some((delimiter, word)) if WORD_DELIMITERS.contains(delimiter) => (word, Some(delimiter)),
            _ => (token, None),
        };
        let is_command = expects_command && !word.is_empty() && !COMMAND_PREFIX_KEYWORDS.contains(&word);
        expects_command =
            expects_command && !is_command || delimiter.is_some_and(|delimiter| COMMAND_SEPARATORS.contains(delimiter));
        is_command.then_some(word)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined_command_names(script: &str) -> String {
        let names: Vec<&str> =
            command_names(script.as_bytes()).map(|name| std::str::from_utf8(name).unwrap()).collect();
        names.join(" ")
    }

    #[test]
    fn finds_words_in_command_position() {
        assert_eq!(joined_command_names("f a b"), "f");
        assert_eq!(joined_command_names("  a x; b|c  y &&  d\ne"), "a b c d e");
        assert_eq!(joined_command_names("if a x; then b; else ! c; fi"), "a b c fi");
        assert_eq!(joined_command_names("(a) && { b c; } > d"), "a b }");
        assert_eq!(joined_command_names("echo \"$(a b)\" ${c} `d`"), "echo a d");
        assert_eq!(joined_command_names(""), "");
    }

    #[test]
    fn script_is_extracted_only_from_sh_invocation() {
        let extract = |args: &[&'static [u8]]| extract_script(args.iter().copied());
        assert_eq!(extract(&[b"/bin/sh", b"-c", b"x y"]), Some(&b"x y"[..]));
        assert_eq!(extract(&[b"/bin/sh", b"-e", b"x"]), None);
        assert_eq!(extract(&[b"echo", b"-c"]), None);
    }
}
