//! Quotes words for a POSIX shell. Commands are hashed for `--reuse`, so the form of the quotes must not change.

/// Words that the shell treats as keywords at the start of a command.
const RESERVED_WORDS: [&str; 17] = [
    "select", "coproc", "if", "then", "else", "elif", "fi", "do", "done", "case", "esac", "while", "until", "for",
    "in", "function", "time",
];

/// Quotes `text` as one word.
pub fn quote(text: &str) -> String {
    String::from_utf8_lossy_owned(quote_bytes(text.as_bytes()))
}

/// Quotes `text` as one word, unless the shell would read it unchanged.
pub fn quote_if_needed(text: &str) -> String {
    if is_safe_unquoted(text.as_bytes()) { text.to_owned() } else { quote(text) }
}

/// Quotes `value` as one word.
pub fn quote_bytes(value: &[u8]) -> Vec<u8> {
    [b"'", &escape_single_quotes(value)[..], b"'"].concat()
}

/// Escapes `value` for a place between single quotes.
pub fn escape_single_quotes(value: &[u8]) -> Vec<u8> {
    value.split(|byte| *byte == b'\'').collect::<Vec<_>>().join(&br"'\''"[..])
}

/// Returns true if the shell reads `word` unchanged, also at the start of a command.
pub fn is_safe_unquoted(word: &[u8]) -> bool {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"_./-+,:@%".contains(byte);
    !word.is_empty() && word.iter().all(is_safe) && !RESERVED_WORDS.iter().any(|reserved| reserved.as_bytes() == word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_the_shell_would_change_need_quotes() {
        assert_eq!(["a/b.c", "", "if", "it's $HOME"].map(quote_if_needed), ["a/b.c", "''", "'if'", r"'it'\''s $HOME'"]);
    }
}
