//! The user's regular expressions over values, which are bytes and need not be UTF-8.

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// The classes that match only ASCII, as they do in Perl and therefore in GNU parallel.
const ASCII_CLASSES: [(&str, &str); 6] = [
    (r"\d", "[[:digit:]]"),
    (r"\D", "[[:^digit:]]"),
    (r"\s", "[[:space:]]"),
    (r"\S", "[[:^space:]]"),
    (r"\w", "[[:word:]]"),
    (r"\W", "[[:^word:]]"),
];

/// A regular expression in which `.` is a character of a UTF-8 value, and a byte of any other value. It is stored and
/// compared as its pattern.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ValueRegex {
    pattern: String,
    over_characters: Regex,
    over_bytes: Regex,
}

/// The reason why a pattern is invalid, on one line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(String);

impl ValueRegex {
    /// Compiles `pattern`.
    pub fn new(pattern: &str) -> Result<Self, PatternError> {
        let with_ascii_classes = |text: &str| {
            ASCII_CLASSES.iter().fold(text.to_owned(), |text, (escape, class)| text.replace(escape, class))
        };
        let source = pattern.split(r"\\").map(with_ascii_classes).collect::<Vec<_>>().join(r"\\");
        let over_characters = Regex::new(&source).map_err(|error| {
            PatternError(error.to_string().lines().next_back().unwrap_or_default().trim_prefix("error: ").to_owned())
        })?;
        // A class such as `[äö]` has no meaning over bytes.
        let over_bytes = RegexBuilder::new(&source).unicode(false).build().unwrap_or_else(|_| over_characters.clone());
        Ok(Self { pattern: pattern.to_owned(), over_characters, over_bytes })
    }

    /// Returns the expression with which to search `value`.
    pub(crate) fn for_value(&self, value: &[u8]) -> &Regex {
        if str::from_utf8(value).is_ok() { &self.over_characters } else { &self.over_bytes }
    }
}

impl PartialEq for ValueRegex {
    fn eq(&self, other: &Self) -> bool {
        self.pattern == other.pattern
    }
}

impl Eq for ValueRegex {}

impl TryFrom<String> for ValueRegex {
    type Error = PatternError;

    fn try_from(pattern: String) -> Result<Self, PatternError> {
        Self::new(&pattern)
    }
}

impl From<ValueRegex> for String {
    fn from(regex: ValueRegex) -> Self {
        regex.pattern
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find<'v>(pattern: &str, value: &'v [u8]) -> Option<&'v [u8]> {
        Some(ValueRegex::new(pattern).unwrap().for_value(value).find(value)?.as_bytes())
    }

    #[test]
    fn dot_is_a_character_of_utf8_and_otherwise_a_byte() {
        assert_eq!(find(".$", "aä".as_bytes()), Some("ä".as_bytes()));
        assert_eq!(find(".$", b"a\xe4"), Some(&b"\xe4"[..]));
    }

    #[test]
    fn text_is_found_beside_bytes_that_are_not_utf8() {
        for pattern in ["ä", "[äö]"] {
            assert_eq!(find(pattern, b"\xff\xc3\xa4"), Some("ä".as_bytes()));
        }
    }

    #[test]
    fn classes_match_only_ascii() {
        assert_eq!(find(r"[\w-]+", "a-bö".as_bytes()), Some(&b"a-b"[..]));
        assert_eq!(find(r"\s", "\u{a0}".as_bytes()), None);
        assert_eq!(find(r"\\d\\\d", br"\d\1"), Some(&br"\d\1"[..]));
    }

    #[test]
    fn error_is_one_line() {
        assert_eq!(ValueRegex::new("(").unwrap_err().to_string(), "unclosed group");
    }
}
