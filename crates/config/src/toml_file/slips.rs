//! Finds characters that word processors, web pages and keyboards for other scripts put where TOML has plain ones: odd blanks,
//! curly quotes, wide signs. None of them can stand outside of strings and comments, and some can't be seen.

use super::Problem;
use crate::text::is_odd_blank;

/// Characters that look like quotes and are none to TOML.
const QUOTES: &str = "“”„‟«»‹›‘’‚‛′″´＂＇「」『』";
/// Characters that look like a minus.
const DASHES: &str = "‐‑‒–—−﹣";

/// Finds all such slips of a text, in order.
pub(super) fn find(text: &str) -> Vec<Problem> {
    let mut slips = Vec::new();
    let mut at = 0;
    while let Some(c) = text[at..].chars().next() {
        let length = match c {
            '#' => line_length(&text[at..]),
            '"' | '\'' => string_length(&text[at..], c),
            c if c.is_ascii() => 1,
            c => {
                let slip = slip(text, at, c);
                let length = slip.as_ref().map_or(c.len_utf8(), |slip| slip.span.len());
                slips.extend(slip);
                length
            }
        };
        at += length;
    }
    slips
}

fn slip(text: &str, at: usize, c: char) -> Option<Problem> {
    let rest = &text[at..];
    let problem = |length, message, label| Problem { span: at..at + length, message, label, related: None };
    if is_odd_blank(c) {
        let length = rest.find(|c| !is_odd_blank(c)).unwrap_or(rest.len());
        let (what, label) = match c.is_whitespace() {
            true if matches!(c, '\u{a0}' | '\u{2007}' | '\u{202f}') => {
                ("unexpected no-break space", "replace it with a regular space")
            }
            true => ("unexpected Unicode whitespace character", "replace it with a regular space"),
            false => ("unexpected invisible character", "remove this character"),
        };
        return Some(problem(length, what.to_owned(), label.to_owned()));
    }
    if QUOTES.contains(c) {
        let (length, label) = quotes(rest, c);
        return Some(problem(length, "typographic quotes are not valid in TOML".to_owned(), label));
    }
    let plain = match c {
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(c as u32 - 0xfee0)?,
        '、' => ',',
        c if DASHES.contains(c) => '-',
        _ => return None,
    };
    Some(problem(c.len_utf8(), format!("'{c}' is not an ASCII '{plain}'"), format!("replace it with {plain}")))
}

/// Returns the length of a text in curly quotes, and the remedy. If the quotes aren't closed on their line, the length is that of
/// the first quote.
fn quotes(rest: &str, c: char) -> (usize, String) {
    let inner = &rest[c.len_utf8()..line_length(rest)];
    match inner.char_indices().find(|(_, c)| *c == '"' || QUOTES.contains(*c)) {
        Some((length, end)) => {
            let label = format!("use straight quotes: {}", super::quoted(&inner[..length]));
            (c.len_utf8() + length + end.len_utf8(), label)
        }
        None => (c.len_utf8(), "use a straight quote: \"".to_owned()),
    }
}

/// Length of the text's first line in bytes, without its end.
fn line_length(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}

/// Length in bytes of the string that the text begins with. A string that isn't closed on its line ends before its first curly
/// quote.
fn string_length(text: &str, quote: char) -> usize {
    let long = quote.to_string().repeat(3);
    if let Some(inner) = text.strip_prefix(&long) {
        return inner.find(&long).map_or(text.len(), |length| length + 6);
    }
    let line = &text[..line_length(text)];
    let mut is_escaped = false;
    for (at, c) in line.char_indices().skip(1) {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = quote == '"',
            c if c == quote => return at + 1,
            _ => {}
        }
    }
    line.find(|c| QUOTES.contains(c)).unwrap_or(line.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn labels(text: &str) -> Vec<String> {
        find(text).into_iter().map(|slip| format!("{} | {} | {}", &text[slip.span], slip.message, slip.label)).collect()
    }

    #[test]
    fn only_what_is_outside_of_strings_and_comments_is_a_slip() {
        let clean = "# “a” \u{a0}\na = \"“b”\u{a0}\\\"”\"\nb = '«c»'\nc = \"\"\"\n„d“\n\"\"\"\nd = '''\n‘e’'''\n";
        assert_eq!(find(clean), []);
        assert_eq!(
            labels("a = 1\u{a0}\u{a0}# b"),
            ["\u{a0}\u{a0} | unexpected no-break space | replace it with a regular space"]
        );
    }

    #[test]
    fn each_says_what_to_write() {
        for (text, expected) in [
            ("a = “b c”", "“b c” | typographic quotes are not valid in TOML | use straight quotes: \"b c\""),
            ("a = „b“ # c", "„b“ | typographic quotes are not valid in TOML | use straight quotes: \"b\""),
            ("a = ‘b\nc = ’", "‘ | typographic quotes are not valid in TOML | use a straight quote: \""),
            ("a = \"b”", "” | typographic quotes are not valid in TOML | use a straight quote: \""),
            ("a ＝ 1", "＝ | '＝' is not an ASCII '=' | replace it with ="),
            ("a = −1", "− | '−' is not an ASCII '-' | replace it with -"),
            ("a =\u{200b}1", "\u{200b} | unexpected invisible character | remove this character"),
        ] {
            assert_eq!(labels(text).first().map(String::as_str), Some(expected), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_borne(text in "[\"'#\\\\a\n“”\u{a0}＝é]{0,40}|.*") {
            for slip in find(&text) {
                prop_assert!(text.get(slip.span).is_some_and(|found| !found.is_empty()));
            }
        }
    }
}
