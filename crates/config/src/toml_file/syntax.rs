//! First step of reading a file: parses it as TOML, and explains syntax errors to users who don't know TOML.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, Error};

use super::error::{ConfigError, Problem, Problems};
use super::read::MOST_FILE_BYTES;
use super::slips;
use crate::text::{printable, shorten};

/// Parses a text. Only the first syntax error is reported, since everything after it would be a guess. If slips explain
/// it, all of them are reported instead.
pub fn parse_document<'t>(text: &'t str, file: &str) -> Result<Spanned<DeTable<'t>>, ConfigError> {
    parse_long_document(text, file, MOST_FILE_BYTES)
}

/// Parses a text of up to `most_bytes`.
pub fn parse_long_document<'t>(
    text: &'t str,
    file: &str,
    most_bytes: u64,
) -> Result<Spanned<DeTable<'t>>, ConfigError> {
    if text.len() as u64 > most_bytes {
        return Err(ConfigError::too_large(file, most_bytes));
    }
    match DeTable::parse(text) {
        Ok(table) => Ok(table),
        Err(error) => {
            let mut problems = Problems::default();
            note(&error, text, &mut problems);
            problems.unless_any(file, text, Spanned::new(0..0, DeTable::new()))
        }
    }
}

fn note(error: &Error, text: &str, problems: &mut Problems) {
    let span = error.span().filter(|span| text.is_char_boundary(span.start)).unwrap_or(0..0);
    let found = text.get(span.clone()).unwrap_or_default();
    let slips = slips::find(text);
    let line_end = text.get(span.start..).and_then(|rest| rest.find('\n')).map_or(text.len(), |end| span.start + end);
    if slips.first().is_some_and(|first| first.span.start <= line_end) {
        slips.into_iter().for_each(|Problem { span, message, label, .. }| problems.add(span, message, label));
        return;
    }
    let (message, label) = match error.message() {
        _ if let Some(remedy) = other_word(found) => ("invalid value".to_owned(), remedy),
        "duplicate key" => (format!("duplicate key '{}'", shorten(found)), "already defined earlier".to_owned()),
        said if said.starts_with("string values must be quoted") => unquoted(found, text, &span),
        said => {
            let (message, label) = plain_words(said, text, span.start);
            (printable(message), label.to_owned())
        }
    };
    problems.add(span, message, label);
}

/// Explains an error of the parser to users who don't know TOML, and says what to do.
fn plain_words<'s>(said: &'s str, text: &str, at: usize) -> (&'s str, &'static str) {
    let line_start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[line_start..].trim_start();
    match said {
        _ if line.starts_with("```") => ("unexpected Markdown code fence", "remove this line"),
        _ if line.starts_with("//") || line.starts_with("--") => ("invalid comment syntax", "comments start with #"),
        _ if said.contains("escape") || said.contains("unicode value") => {
            ("invalid escape sequence in a double-quoted string", "write the backslash twice, or use single quotes")
        }
        _ if said.starts_with("unexpected leading zero") => {
            ("a number cannot have a leading zero", "put the value in quotes")
        }
        _ if said.starts_with("unexpected key or value") && text[at..].starts_with([',', ';']) => {
            ("unexpected separator after a value", "remove this separator")
        }
        _ if said.starts_with("key with no value") => ("missing value for key", "expected key = value"),
        _ if said.starts_with("unclosed array table") => (said, "an array of tables starts with [[name]]"),
        _ if said.starts_with("unclosed table") => (said, "a table starts with [name]"),
        "recursion limit" | "cannot recurse further; max recursion depth met" => ("values are nested too deeply", ""),
        _ => (said, ""),
    }
}

/// Returns the remedy for a word that is a value in other languages.
fn other_word(found: &str) -> Option<String> {
    let truth = match found.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" => "true",
        "no" | "off" | "false" => "false",
        "null" | "none" | "nil" => return Some("TOML has no null value: omit the key instead".to_owned()),
        _ => return None,
    };
    Some(format!("use {truth} for a boolean or \"{found}\" for a string"))
}

fn unquoted(found: &str, text: &str, span: &Range<usize>) -> (String, String) {
    let after = text.get(span.start..).unwrap_or_default();
    if found.is_empty() && (after.is_empty() || after.starts_with(['\n', '\r', '#'])) {
        return ("missing value for key".to_owned(), "add a value after '='".to_owned());
    }
    ("invalid value".to_owned(), "strings must be quoted".to_owned())
}
