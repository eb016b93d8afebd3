//! `--colsep`: the separator between the columns of a value. As in GNU parallel it is a regular expression. Punctuation that would be
//! useless as a pattern stands for itself.

use regex_lite::Regex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::as_text;

/// Separators that spreadsheets save tables with. In such tables double quotes hold a cell together.
const OF_SPREADSHEETS: &[u8] = b",;\t|";
/// Characters that have a meaning in a regular expression.
const SIGNS: &str = r"\.+*?()|[]{}^$";

/// Rules for cutting a value into columns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Columns {
    separator: Separator,
    pub(super) quotes: Quotes,
    /// True if blanks around cells are removed.
    pub(super) trims: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Separator {
    Text(#[serde(with = "as_text")] Vec<u8>),
    Pattern(Expression),
}

/// A regular expression, which is written as its text.
#[derive(Debug, Clone)]
struct Expression(Regex);

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Serialize for Expression {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.as_str().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Expression {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Regex::new(&text).map(Self).map_err(serde::de::Error::custom)
    }
}

/// Meaning of double quotes around cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Quotes {
    /// Quotes are characters like others.
    Plain,
    /// Quotes that balance enclose a cell; others are characters. Holds the separator.
    Balanced(u8),
    /// Quotes enclose a cell, and have to balance. Holds the separator.
    Strict(u8),
}

/// Reason why a text can't be the separator, and what to write instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoSeparator {
    pub problem: String,
    pub hint: String,
}

impl Columns {
    /// Makes the rules that `--colsep`, `--csv` or both ask for. Without `--colsep` the separator is a comma.
    pub fn typed(separator: Option<&[u8]>, is_csv: bool) -> Result<Self, NoSeparator> {
        let separator = Separator::typed(separator.unwrap_or(b","))?;
        let quotes = match &separator {
            Separator::Text(text) => match text[..] {
                [b'"' | b'\n' | b'\r'] if is_csv => return Err(no_csv()),
                [byte] if is_csv => Quotes::Strict(byte),
                [byte] if OF_SPREADSHEETS.contains(&byte) => Quotes::Balanced(byte),
                _ if is_csv => return Err(no_csv()),
                _ => Quotes::Plain,
            },
            Separator::Pattern(_) if is_csv => return Err(no_csv()),
            Separator::Pattern(_) => Quotes::Plain,
        };
        Ok(Self { separator, quotes, trims: true })
    }

    /// Makes the rules for a table whose separator wasn't given: tabs.
    pub fn tabs() -> Self {
        Self { separator: Separator::Text(b"\t".to_vec()), quotes: Quotes::Balanced(b'\t'), trims: false }
    }

    /// Makes the rules for values that were typed after `:::`. Quotes that the shell has left are meant as characters, unless an option
    /// said that values are tables.
    pub(super) fn of_typed(self) -> Self {
        if self.trims { self } else { Self { quotes: Quotes::Plain, ..self } }
    }

    /// Makes rules that split at this very text and keep everything else as it is.
    pub fn text(separator: Vec<u8>) -> Self {
        Self { separator: Separator::Text(separator), quotes: Quotes::Plain, trims: false }
    }

    /// Splits a value into cells. Quotes are characters like others.
    pub fn split(&self, value: &[u8]) -> Vec<Vec<u8>> {
        let mut cells = match &self.separator {
            Separator::Text(text) => split_at_text(value, text),
            Separator::Pattern(pattern) => split_at_pattern(value, &pattern.0),
        };
        if self.trims {
            cells.iter_mut().for_each(trim);
        }
        cells
    }
}

fn no_csv() -> NoSeparator {
    let problem = "--csv requires a single-character column separator".to_owned();
    NoSeparator { problem, hint: "use one character, as in --csv --colsep ';', or omit --csv".to_owned() }
}

/// Takes blanks off both ends.
pub(super) fn trim(cell: &mut Vec<u8>) {
    cell.truncate(cell.trim_ascii_end().len());
    cell.drain(..cell.len() - cell.trim_ascii_start().len());
}

fn split_at_text(value: &[u8], separator: &[u8]) -> Vec<Vec<u8>> {
    let mut cells = Vec::new();
    let mut rest = value;
    while let Some(at) = memchr::memmem::find(rest, separator) {
        cells.push(rest[..at].to_vec());
        rest = &rest[at + separator.len()..];
    }
    cells.push(rest.to_vec());
    cells
}

fn split_at_pattern(value: &[u8], pattern: &Regex) -> Vec<Vec<u8>> {
    if let Ok(text) = std::str::from_utf8(value) {
        return pattern.split(text).map(|cell| cell.as_bytes().to_vec()).collect();
    }
    // Each byte becomes the character of its number, and a byte again afterwards. So text that isn't UTF-8 is split too, and stays as it
    // is.
    let text: String = value.iter().map(|byte| char::from(*byte)).collect();
    let bytes = |cell: &str| cell.chars().map(|character| character as u8).collect();
    pattern.split(&text).map(bytes).collect()
}

impl Separator {
    fn typed(typed: &[u8]) -> Result<Self, NoSeparator> {
        let Ok(text) = std::str::from_utf8(typed) else { return Ok(Self::Text(typed.to_vec())) };
        if text == "\\t" {
            return Ok(Self::Text(b"\t".to_vec()));
        }
        if stands_for_itself(text) {
            return Ok(Self::Text(typed.to_vec()));
        }
        if let [b'\\', sign] = typed
            && sign.is_ascii_punctuation()
        {
            return Ok(Self::Text(vec![*sign]));
        }
        let refuse = |problem: &str, hint: String| {
            let problem = format!("--colsep '{}' {problem}", crate::text::shorten(text));
            Err(NoSeparator { problem, hint })
        };
        let as_text = format!("to match the text literally, use --colsep '{}'", regex_lite::escape(text));
        match Regex::new(text) {
            Err(error) => refuse(&format!("is not a valid regular expression: {error}"), as_text),
            Ok(pattern) if pattern.is_match("") => {
                refuse("matches the empty string", format!("use + instead of *; {as_text}"))
            }
            Ok(pattern) if pattern.captures_len() > 1 => refuse(
                "contains a capture group, which would turn separators into columns",
                format!("use (?:…) instead of (…); {as_text}"),
            ),
            Ok(pattern) => Ok(Self::Pattern(Expression(pattern))),
        }
    }
}

/// True if a separator stands for the text that was typed. `|`, `.`, `||` and ` | ` do: as patterns they would split between all
/// characters, or make all cells empty.
fn stands_for_itself(text: &str) -> bool {
    if !text.contains(|character| SIGNS.contains(character)) {
        return true;
    }
    let inner = text.trim_matches(' ');
    let is_surrounded = text.starts_with(' ') == text.ends_with(' ');
    let is_one_sign = inner.chars().all(|character| inner.starts_with(character)) && inner != r"\\";
    if is_one_sign && is_surrounded {
        return true;
    }
    let mut alternatives: Vec<&str> = text.split('|').collect();
    let count = alternatives.len();
    titan_collections::sort(&mut alternatives);
    alternatives.dedup();
    let says_nothing = alternatives.len() < count || alternatives.contains(&"");
    says_nothing && !text.contains(|character| r"\([{*+?".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(separator: &str, value: &str) -> String {
        let columns = Columns::typed(Some(separator.as_bytes()), false).unwrap();
        let cells = columns.split(value.as_bytes()).into_iter().map(|cell| String::from_utf8(cell).unwrap());
        cells.collect::<Vec<_>>().join("_")
    }

    #[test]
    fn patterns_split_as_in_gnu_parallel() {
        for (separator, value, cells) in [
            (r"\s+", "a   b\tc", "a_b_c"),
            (r"\s+", " a b", "_a_b"),
            (" +", "a   b", "a_b"),
            ("  +", "a b   c", "a b_c"),
            ("[,;]", "a,b;c", "a_b_c"),
            (",|;", "a,b;c", "a_b_c"),
            ("(?:,|;) ?", "a, b;c", "a_b_c"),
            (r"\t", "a\tb c", "a_b c"),
            (r"\|", "a|b", "a_b"),
            (r"\.", "a.b", "a_b"),
            (r"\\", r"a\b", "a_b"),
            (r" \| ", "a | b", "a_b"),
            ("-{2,}", "a-b---c", "a-b_c"),
            ("[[:space:]]", "a b", "a_b"),
            (",", " a , b ", "a_b"),
        ] {
            assert_eq!(split(separator, value), cells, "{separator} {value:?}");
        }
    }

    #[test]
    fn punctuation_that_says_nothing_as_a_pattern_is_itself() {
        for separator in
            ["|", "||", ".", "*", "+", "?", "^", "$", "(", "[", "\\", "::", "->", " | ", "~|~", "|#|", "**", " . "]
        {
            assert_eq!(split(separator, &format!("a{separator}b c")), "a_b c", "{separator}");
        }
    }

    #[test]
    fn a_pattern_that_cant_separate_is_refused_with_what_to_write() {
        let refused = |separator: &str, is_csv| Columns::typed(Some(separator.as_bytes()), is_csv).unwrap_err();
        for (separator, hint) in [
            (r"\s*", "use + instead of *"),
            (" *", "use + instead of *"),
            ("[,;", r"--colsep '\[,;'"),
            ("(,|;)", "(?:…)"),
        ] {
            assert!(refused(separator, false).hint.contains(hint), "{:?}", refused(separator, false));
        }
        assert!(refused(r"\s+", true).hint.contains("--csv") && refused("::", true).hint.contains("--csv"));
    }

    #[test]
    fn other_bytes_than_utf8_are_split_and_stay() {
        let columns = Columns::typed(Some(b"[ ,]+"), false).unwrap();
        assert_eq!(columns.split(b"\xe4, \xff b"), [&b"\xe4"[..], b"\xff", b"b"]);
        assert_eq!(Columns::typed(Some(b"\xff"), false).unwrap().split(b"a\xffb"), [b"a", b"b"]);
    }
}
