//! The placeholders that `titan map --plus` enables. Each one transforms a task's input value, and most are modeled on
//! shell parameter expansion.

use regex::bytes::{Captures, NoExpand};
use serde::{Deserialize, Serialize};

use super::number_format::{parse_number, zero_pad};
use crate::value_regex::{PatternError, ValueRegex};

/// A transformation that a placeholder applies to a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueEdit {
    /// Yields the first capture group of the regex, or the unchanged value if the regex does not match.
    #[serde(rename = "keep")]
    ExtractOrKeep(ValueRegex),
    /// Yields the first capture group of the regex, or an empty string if the regex does not match.
    Extract(ValueRegex),
    /// Replaces the first match of `regex` with the literal `text`, or every match if `is_global` is set.
    Replace { regex: ValueRegex, text: String, is_global: bool },
    /// Converts every match of `regex` to uppercase if `is_upper` is set, and otherwise to lowercase.
    ChangeCase { regex: ValueRegex, is_upper: bool },
    /// Yields `length` characters from the zero-based index `start`, or all remaining characters if `length` is `None`.
    Substring { start: usize, length: Option<usize> },
    /// Substitutes this text if the value is empty.
    Default(String),
    /// Rounds a number, and pads it with zeros. It needs no `--plus`. Since batch format 7.
    Round { width: usize, decimals: usize },
}

impl ValueEdit {
    /// Parses the operation in a placeholder, such as the `:-x` in `{1:-x}`. Returns `None` if `text` is not an edit,
    /// and an error if its regular expression is invalid.
    pub fn parse(text: &str) -> Option<Result<Self, PatternError>> {
        Self::parse_path_edit(text).or_else(|| Self::parse_parameter_expansion(text))
    }

    /// Parses an edit that treats the value as a path. Each dot, up to three, stands for one extension:
    /// - `+/` yields the directory.
    /// - `+.` yields the last extension.
    /// - `..` removes two extensions.
    /// - `/..` removes the directory and two extensions.
    fn parse_path_edit(text: &str) -> Option<Result<Self, PatternError>> {
        let dots = text.trim_start_matches(['+', '/']);
        let dot_count =
            Some(dots.len()).filter(|dot_count| *dot_count <= 3 && dots.bytes().all(|byte| byte == b'.'))?;
        let extensions_regex = format!(r"(?:\.[^/.]*){{{dot_count}}}");
        match (&text[..text.len() - dot_count], dot_count) {
            ("+/", 0) => Some(ValueRegex::new("(?s)^(.*)/").map(Self::Extract)),
            ("+", 1..) => {
                Some(ValueRegex::new(&format!(r"\.([^/.]*(?:\.[^/.]*){{{}}})$", dot_count - 1)).map(Self::Extract))
            }
            ("", 2..) => Some(ValueRegex::new(&format!("(?s)^(.*){extensions_regex}$")).map(Self::ExtractOrKeep)),
            ("/", 2..) => Some(
                ValueRegex::new(&format!("(?s)^(?:.*/)?([^/]*?)(?:{extensions_regex})?$")).map(Self::ExtractOrKeep),
            ),
            _ => None,
        }
    }

    /// Parses an edit in the syntax of shell parameter expansion, such as `:-default` or `%suffix`.
    fn parse_parameter_expansion(text: &str) -> Option<Result<Self, PatternError>> {
        const OPERATORS: [&str; 14] = [":-", ":", "##", "#", "%%", "%", "//", "/#", "/%", "/", "^^", "^", ",,", ","];
        let (operator, operand) =
            OPERATORS.iter().find_map(|operator| Some((*operator, text.strip_prefix(operator)?)))?;
        if operand.is_empty() {
            return None;
        }
        let parse_replacement = |start_anchor: &str, end_anchor: &str| {
            let (regex, text) = operand.split_once('/').filter(|(regex, _)| !regex.is_empty())?;
            let regex = ValueRegex::new(&format!("{start_anchor}(?:{regex}){end_anchor}"));
            Some(regex.map(|regex| Self::Replace { regex, text: text.to_owned(), is_global: operator == "//" }))
        };
        match operator {
            ":-" => Some(Ok(Self::Default(operand.to_owned()))),
            ":" => Some(Ok(match operand.split_once(':') {
                Some((start, length)) => {
                    Self::Substring { start: start.parse().ok()?, length: Some(length.parse().ok()?) }
                }
                None => Self::Substring { start: operand.parse().ok()?, length: None },
            })),
            "#" | "##" => {
                // `#` removes the shortest matching prefix, so it sets the regex flag `U` (ungreedy).
                let regex = format!("^(?{}:{operand})", if operator == "#" { "U" } else { "" });
                Some(ValueRegex::new(&regex).map(|regex| Self::Replace {
                    regex,
                    text: String::new(),
                    is_global: false,
                }))
            }
            "%" => Some(ValueRegex::new(&format!("^((?s).*)(?:{operand})$")).map(Self::ExtractOrKeep)),
            "%%" => Some(ValueRegex::new(&format!("^((?s).*?)(?:{operand})$")).map(Self::ExtractOrKeep)),
            "/" | "//" => parse_replacement("", ""),
            "/#" => parse_replacement("^", ""),
            "/%" => parse_replacement("", "$"),
            _ => {
                // `^` and `,` change the case only at the start of the value, and `^^` and `,,` change it everywhere.
                let anchor = if operator.len() == 1 { "^" } else { "" };
                let regex = ValueRegex::new(&format!("{anchor}(?:{operand})"));
                Some(regex.map(|regex| Self::ChangeCase { regex, is_upper: operator.starts_with('^') }))
            }
        }
    }

    pub(super) fn apply(&self, value: &[u8]) -> Vec<u8> {
        let first_capture = |regex: &ValueRegex| Some(regex.for_value(value).captures(value)?.get(1)?.as_bytes());
        match self {
            Self::ExtractOrKeep(regex) => first_capture(regex).unwrap_or(value).to_vec(),
            Self::Extract(regex) => first_capture(regex).unwrap_or_default().to_vec(),
            Self::Replace { regex, text, is_global } => {
                // A limit of 0 makes `replacen` replace every match.
                regex.for_value(value).replacen(value, usize::from(!is_global), NoExpand(text.as_bytes())).into_owned()
            }
            Self::ChangeCase { regex, is_upper } => {
                let change = if *is_upper { str::to_uppercase } else { str::to_lowercase };
                let change_case = |captures: &Captures<'_>| {
                    let chunks = captures[0].utf8_chunks();
                    chunks
                        .flat_map(|chunk| [change(chunk.valid()).as_bytes(), chunk.invalid()].concat())
                        .collect::<Vec<_>>()
                };
                regex.for_value(value).replace_all(value, change_case).into_owned()
            }
            Self::Substring { start, length } => {
                let length = length.unwrap_or(usize::MAX);
                match str::from_utf8(value) {
                    Ok(text) => text.chars().skip(*start).take(length).collect::<String>().into_bytes(),
                    Err(_) => value.iter().copied().skip(*start).take(length).collect(),
                }
            }
            // `Template::check_numbers` rejects any other value before its task runs.
            Self::Round { width, decimals } => match parse_number(value) {
                Ok(number) => zero_pad(format!("{number:.decimals$}").into_bytes(), *width),
                Err(_) => value.to_vec(),
            },
            Self::Default(text) => if value.is_empty() { text.as_bytes() } else { value }.to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies each of the space-separated `edits` to `value` independently, and joins the results with spaces.
    fn apply_edits(edits: &str, value: &str) -> String {
        let apply = |text| String::from_utf8(ValueEdit::parse(text).unwrap().unwrap().apply(value.as_bytes())).unwrap();
        edits.split(' ').map(apply).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn path_edits_handle_up_to_three_extensions() {
        let path_edits = "+/ +. +.. +... .. ... /.. /...";
        assert_eq!(apply_edits(path_edits, "d.x/e/f.a.b.c"), "d.x/e c b.c a.b.c d.x/e/f.a d.x/e/f f.a f");
        assert_eq!(apply_edits(path_edits, "d.x/f.a"), "d.x a   d.x/f.a d.x/f.a f.a f.a");
        assert_eq!(apply_edits("+/ +.", "f"), " ");
    }

    #[test]
    fn edits_match_shell_parameter_expansion() {
        assert_eq!(apply_edits(":2 :1:2 :-x", "äbcd"), "cd bc äbcd");
        assert_eq!(apply_edits(":-x", ""), "x");
        assert_eq!(apply_edits(r"#.*\. ##.*\. %\..* %%\..* #z", "a.b.c"), "b.c c a.b a a.b.c");
        assert_eq!(apply_edits("/a/$1 //a/ /#b/x /%a/x", "aba"), "$1ba b aba abx");
        assert_eq!(apply_edits("^a ^^a ,B ,,B", "aBa"), "ABa ABA aBa aba");
    }

    #[test]
    fn non_utf8_bytes_are_preserved() {
        let apply = |edit| ValueEdit::parse(edit).unwrap().unwrap().apply(b"\xe4\xff.tar.gz");
        assert_eq!(apply(".."), b"\xe4\xff");
        assert_eq!(apply("^^."), b"\xe4\xff.TAR.GZ");
        assert_eq!(apply("/tar/é"), b"\xe4\xff.\xc3\xa9.gz");
        assert_eq!(apply(":1:2"), b"\xff.");
    }

    #[test]
    fn parse_ignores_other_text_and_rejects_invalid_regex() {
        for text in ["", "#", "%", "/", "//", ".", "/.", "....", ":x", "/a", "print $1"] {
            assert_eq!(ValueEdit::parse(text), None, "{text}");
        }
        assert!(ValueEdit::parse("#(").unwrap().is_err());
    }
}
