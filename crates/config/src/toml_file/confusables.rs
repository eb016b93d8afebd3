//! Detects Unicode lookalikes of TOML syntax: non-ASCII spaces, typographic quotes, dashes and fullwidth punctuation.
//!
//! These characters come from word processors, web pages and non-Latin keyboard layouts. TOML allows them only in
//! strings and comments, and some of them are invisible.

use super::SpannedError;
use crate::text::is_confusable_space;

/// Characters that look like quotes but do not delimit TOML strings.
const TYPOGRAPHIC_QUOTES: &str = "“”„‟«»‹›‘’‚‛′″´＂＇「」『』";
/// Characters that look like a minus sign.
const UNICODE_DASHES: &str = "‐‑‒–—−﹣";

/// Returns an error for each confusable character outside strings and comments, in source order.
pub(super) fn find_confusables(text: &str) -> Vec<SpannedError> {
    let mut errors = Vec::new();
    let mut offset = 0;
    while let Some(c) = text[offset..].chars().next() {
        let length = match c {
            '#' => line_length(&text[offset..]),
            '"' | '\'' => string_length(&text[offset..], c),
            c if c.is_ascii() => 1,
            c => {
                let error = diagnose_char(text, offset, c);
                let length = error.as_ref().map_or(c.len_utf8(), |error| error.span.len());
                errors.extend(error);
                length
            }
        };
        offset += length;
    }
    errors
}

/// Returns an error if `c`, the character at `offset`, can be confused with ASCII TOML syntax.
fn diagnose_char(text: &str, offset: usize, c: char) -> Option<SpannedError> {
    let rest = &text[offset..];
    let make_error =
        |length, message, hint| SpannedError { span: offset..offset + length, message, hint, related: None };
    if is_confusable_space(c) {
        let length = rest.find(|c| !is_confusable_space(c)).unwrap_or(rest.len());
        let (message, hint) = if matches!(c, '\u{a0}' | '\u{2007}' | '\u{202f}') {
            ("unexpected no-break space", "replace it with a regular space")
        } else if c.is_whitespace() {
            ("unexpected Unicode whitespace character", "replace it with a regular space")
        } else {
            ("unexpected invisible character", "remove this character")
        };
        return Some(make_error(length, message.to_owned(), hint.to_owned()));
    }
    if TYPOGRAPHIC_QUOTES.contains(c) {
        let (length, hint) = diagnose_quotes(rest, c);
        return Some(make_error(length, "typographic quotes are not valid in TOML".to_owned(), hint));
    }
    let ascii_equivalent = match c {
        // The fullwidth forms are at a fixed offset from their ASCII equivalents.
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(c as u32 - 0xfee0)?,
        '、' => ',',
        c if UNICODE_DASHES.contains(c) => '-',
        _ => return None,
    };
    Some(make_error(
        c.len_utf8(),
        format!("'{c}' is not an ASCII '{ascii_equivalent}'"),
        format!("replace it with {ascii_equivalent}"),
    ))
}

/// Returns the byte length of the typographically quoted string at the start of `rest`, and a hint.
///
/// If the string is not closed on the same line, the length covers only the opening quote.
fn diagnose_quotes(rest: &str, opening_quote: char) -> (usize, String) {
    let after_quote = &rest[opening_quote.len_utf8()..line_length(rest)];
    match after_quote.char_indices().find(|(_, c)| *c == '"' || TYPOGRAPHIC_QUOTES.contains(*c)) {
        Some((content_length, closing_quote)) => {
            let hint = format!("use straight quotes: {}", super::toml_quote(&after_quote[..content_length]));
            (opening_quote.len_utf8() + content_length + closing_quote.len_utf8(), hint)
        }
        None => (opening_quote.len_utf8(), "use a straight quote: \"".to_owned()),
    }
}

/// Returns the byte length of the first line, excluding the newline.
fn line_length(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}

/// Returns the byte length of the TOML string at the start of `text`.
///
/// An unterminated single-line string ends before its first typographic quote, so that the caller reports that quote.
fn string_length(text: &str, quote: char) -> usize {
    let triple_quote = quote.to_string().repeat(3);
    if let Some(after_quotes) = text.strip_prefix(&triple_quote) {
        // The opening and closing quotes add three bytes each.
        return after_quotes.find(&triple_quote).map_or(text.len(), |content_length| content_length + 6);
    }
    let line = &text[..line_length(text)];
    let mut is_escaped = false;
    for (offset, c) in line.char_indices().skip(1) {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = quote == '"',
            c if c == quote => return offset + 1,
            _ => {}
        }
    }
    line.find(|c| TYPOGRAPHIC_QUOTES.contains(c)).unwrap_or(line.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn summarize_errors(text: &str) -> Vec<String> {
        find_confusables(text)
            .into_iter()
            .map(|error| format!("{} | {} | {}", &text[error.span], error.message, error.hint))
            .collect()
    }

    #[test]
    fn strings_and_comments_are_ignored() {
        let valid_toml = "# “a” \u{a0}\na = \"“b”\u{a0}\\\"”\"\nb = '«c»'\nc = \"\"\"\n„d“\n\"\"\"\nd = '''\n‘e’'''\n";
        assert_eq!(find_confusables(valid_toml), []);
        assert_eq!(
            summarize_errors("a = 1\u{a0}\u{a0}# b"),
            ["\u{a0}\u{a0} | unexpected no-break space | replace it with a regular space"]
        );
    }

    #[test]
    fn hints_suggest_ascii_replacement() {
        for (text, expected) in [
            ("a = “b c”", "“b c” | typographic quotes are not valid in TOML | use straight quotes: \"b c\""),
            ("a = „b“ # c", "„b“ | typographic quotes are not valid in TOML | use straight quotes: \"b\""),
            ("a = ‘b\nc = ’", "‘ | typographic quotes are not valid in TOML | use a straight quote: \""),
            ("a = \"b”", "” | typographic quotes are not valid in TOML | use a straight quote: \""),
            ("a ＝ 1", "＝ | '＝' is not an ASCII '=' | replace it with ="),
            ("a = −1", "− | '−' is not an ASCII '-' | replace it with -"),
            ("a =\u{200b}1", "\u{200b} | unexpected invisible character | remove this character"),
        ] {
            assert_eq!(summarize_errors(text).first().map(String::as_str), Some(expected), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_yields_valid_spans(text in "[\"'#\\\\a\n“”\u{a0}＝é]{0,40}|.*") {
            for error in find_confusables(&text) {
                prop_assert!(text.get(error.span).is_some_and(|span_text| !span_text.is_empty()));
            }
        }
    }
}
