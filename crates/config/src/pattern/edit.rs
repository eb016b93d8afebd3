//! The placeholders that `--plus` adds. Each one edits a value, in most cases as a shell's parameter expansion does.

use regex_lite::{Captures, NoExpand, Regex};
use serde::{Deserialize, Serialize};

/// A change to a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// Keeps the first capture group of a regular expression, or the whole value if that does not match.
    Keep(String),
    /// Keeps the first capture group of a regular expression, or nothing if that does not match.
    Extract(String),
    Replace {
        regex: String,
        text: String,
        is_global: bool,
    },
    ChangeCase {
        regex: String,
        is_upper: bool,
    },
    /// Keeps a range of characters.
    Substring {
        start: usize,
        length: Option<usize>,
    },
    /// Replaces an empty value.
    Default(String),
}

impl Edit {
    /// Parses the text between the braces. Returns `None` if it is not an edit, and an error if its regular expression is
    /// invalid.
    pub(super) fn parse(text: &str) -> Option<Result<Self, regex_lite::Error>> {
        let edit = Self::of_path(text).or_else(|| Self::of_expansion(text))?;
        Some(match &edit {
            Self::Keep(regex) | Self::Replace { regex, .. } | Self::ChangeCase { regex, .. } => {
                Regex::new(regex).map(|_| edit.clone())
            }
            Self::Extract(_) | Self::Substring { .. } | Self::Default(_) => Ok(edit),
        })
    }

    fn of_path(text: &str) -> Option<Self> {
        let dots = text.trim_start_matches(['+', '/']);
        let count = Some(dots.len()).filter(|count| *count <= 3 && dots.bytes().all(|byte| byte == b'.'))?;
        let extensions = format!(r"(?:\.[^/.]*){{{count}}}");
        match (&text[..text.len() - count], count) {
            ("+/", 0) => Some(Self::Extract("(?s)^(.*)/".to_owned())),
            ("+", 1..) => Some(Self::Extract(format!(r"\.([^/.]*(?:\.[^/.]*){{{}}})$", count - 1))),
            ("", 2..) => Some(Self::Keep(format!("(?s)^(.*){extensions}$"))),
            ("/", 2..) => Some(Self::Keep(format!("(?s)^(?:.*/)?([^/]*?)(?:{extensions})?$"))),
            _ => None,
        }
    }

    fn of_expansion(text: &str) -> Option<Self> {
        const OPERATORS: [&str; 14] = [":-", ":", "##", "#", "%%", "%", "//", "/#", "/%", "/", "^^", "^", ",,", ","];
        let (operator, operand) =
            OPERATORS.iter().find_map(|operator| Some((*operator, text.strip_prefix(operator)?)))?;
        if operand.is_empty() {
            return None;
        }
        let replace = |before: &str, after: &str| {
            let (regex, text) = operand.split_once('/').filter(|(regex, _)| !regex.is_empty())?;
            let regex = format!("{before}(?:{regex}){after}");
            Some(Self::Replace { regex, text: text.to_owned(), is_global: operator == "//" })
        };
        match operator {
            ":-" => Some(Self::Default(operand.to_owned())),
            ":" => Some(match operand.split_once(':') {
                Some((start, length)) => {
                    Self::Substring { start: start.parse().ok()?, length: Some(length.parse().ok()?) }
                }
                None => Self::Substring { start: operand.parse().ok()?, length: None },
            }),
            "#" | "##" => {
                let regex = format!("^(?{}:{operand})", if operator == "#" { "U" } else { "" });
                Some(Self::Replace { regex, text: String::new(), is_global: false })
            }
            "%" => Some(Self::Keep(format!("^((?s).*)(?:{operand})$"))),
            "%%" => Some(Self::Keep(format!("^((?s).*?)(?:{operand})$"))),
            "/" | "//" => replace("", ""),
            "/#" => replace("^", ""),
            "/%" => replace("", "$"),
            _ => {
                let anchor = if operator.len() == 1 { "^" } else { "" };
                Some(Self::ChangeCase { regex: format!("{anchor}(?:{operand})"), is_upper: operator.starts_with('^') })
            }
        }
    }

    pub(super) fn apply(&self, value: &[u8]) -> Vec<u8> {
        if let Ok(text) = std::str::from_utf8(value) {
            return self.apply_to_text(text).unwrap_or_else(|| text.to_owned()).into_bytes();
        }
        // Any other value is edited as Latin-1, which keeps its bytes.
        let text: String = value.iter().copied().map(char::from).collect();
        let byte =
            |character: char| u8::try_from(character).map_or_else(|_| character.to_string().into(), |it| vec![it]);
        self.apply_to_text(&text).unwrap_or(text).chars().flat_map(byte).collect()
    }

    /// Returns `None` if the value stays as it is.
    fn apply_to_text(&self, value: &str) -> Option<String> {
        let group = |regex: &str| Some(Regex::new(regex).ok()?.captures(value)?.get(1)?.as_str().to_owned());
        match self {
            Self::Keep(regex) => group(regex),
            Self::Extract(regex) => Some(group(regex).unwrap_or_default()),
            Self::Replace { regex, text, is_global } => {
                Some(Regex::new(regex).ok()?.replacen(value, usize::from(!is_global), NoExpand(text)).into_owned())
            }
            Self::ChangeCase { regex, is_upper } => {
                let change =
                    |found: &Captures<'_>| if *is_upper { found[0].to_uppercase() } else { found[0].to_lowercase() };
                Some(Regex::new(regex).ok()?.replace_all(value, change).into_owned())
            }
            Self::Substring { start, length } => {
                Some(value.chars().skip(*start).take(length.unwrap_or(usize::MAX)).collect())
            }
            Self::Default(text) => value.is_empty().then(|| text.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(placeholders: &str, value: &str) -> String {
        let apply = |text| String::from_utf8(Edit::parse(text).unwrap().unwrap().apply(value.as_bytes())).unwrap();
        placeholders.split(' ').map(apply).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn paths_are_split_at_up_to_three_extensions() {
        let all = "+/ +. +.. +... .. ... /.. /...";
        assert_eq!(edited(all, "d.x/e/f.a.b.c"), "d.x/e c b.c a.b.c d.x/e/f.a d.x/e/f f.a f");
        assert_eq!(edited(all, "d.x/f.a"), "d.x a   d.x/f.a d.x/f.a f.a f.a");
        assert_eq!(edited("+/ +.", "f"), " ");
    }

    #[test]
    fn expansions_follow_the_shell() {
        assert_eq!(edited(":2 :1:2 :-x", "äbcd"), "cd bc äbcd");
        assert_eq!(edited(":-x", ""), "x");
        assert_eq!(edited(r"#.*\. ##.*\. %\..* %%\..* #z", "a.b.c"), "b.c c a.b a a.b.c");
        assert_eq!(edited("/a/$1 //a/ /#b/x /%a/x", "aba"), "$1ba b aba abx");
        assert_eq!(edited("^a ^^a ,B ,,B", "aBa"), "ABa ABA aBa aba");
    }

    #[test]
    fn bytes_that_are_not_utf8_are_kept() {
        assert_eq!(Edit::parse("..").unwrap().unwrap().apply(b"\xe4.tar.gz"), b"\xe4");
    }

    #[test]
    fn other_text_is_no_edit_and_a_bad_expression_is_an_error() {
        for text in ["", "#", "%", "/", "//", ".", "/.", "....", ":x", "/a", "print $1"] {
            assert_eq!(Edit::parse(text), None, "{text}");
        }
        assert!(Edit::parse("#(").unwrap().is_err());
    }
}
