//! Quotes the arguments of the commands that messages suggest.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::quote_word;
use crate::text::printable;

/// Quotes an argument of a command that a message suggests. The result is safe to print: a word with control characters
/// or invalid UTF-8 becomes a `$(printf %b …)` command substitution, which loses only trailing newlines.
pub fn quote_for_message(word: &[u8]) -> String {
    if str::from_utf8(word).is_ok_and(|text| printable(text) == text) {
        return String::from_utf8_lossy(&quote_word(word)).into_owned();
    }
    let escape = |byte: &u8| match byte {
        b' '..=b'~' if !b"\\'".contains(byte) => char::from(*byte).to_string(),
        _ => format!("\\0{byte:03o}"),
    };
    format!("\"$(printf %b '{}')\"", word.iter().map(escape).collect::<String>())
}

/// Like [`quote_for_message`], but also keeps the path from being parsed as an option.
pub fn quote_path_for_message(path: &Path) -> String {
    let bytes = path.as_os_str().as_bytes();
    quote_for_message(&[if bytes.starts_with(b"-") { &b"./"[..] } else { b"" }, bytes].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_quoted_for_messages_are_printable_and_round_trip() {
        for word in [&b"plain"[..], b"it's $a b", "é".as_bytes(), b"a\tb\n'\\1", b"\xff7 \x1b[2J", b""] {
            let quoted = quote_for_message(word);
            assert_eq!(printable(&quoted), quoted);
            let output =
                std::process::Command::new("sh").args(["-c", &format!("printf %s {quoted}")]).output().unwrap();
            assert_eq!(output.stdout, word, "{quoted}");
        }
        assert_eq!(quote_path_for_message(Path::new("-a")), "./-a");
    }
}
