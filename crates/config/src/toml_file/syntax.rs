//! Parses TOML syntax, and rewords syntax errors for users who are not familiar with TOML.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, Error};

use super::confusables;
use super::error::{ConfigError, ErrorCollector, SpannedError};
use super::read::MAX_FILE_BYTES;
use crate::text::{printable, shorten};

/// Parses `text` as a TOML document.
///
/// Only the first syntax error is reported, because later errors are unreliable. If a confusable Unicode character may
/// have caused the error, all confusable characters are reported instead.
pub fn parse_document<'t>(text: &'t str, file_name: &str) -> Result<Spanned<DeTable<'t>>, ConfigError> {
    parse_document_with_limit(text, file_name, MAX_FILE_BYTES)
}

/// Like [`parse_document`], but with a custom size limit.
pub fn parse_document_with_limit<'t>(
    text: &'t str,
    file_name: &str,
    max_bytes: u64,
) -> Result<Spanned<DeTable<'t>>, ConfigError> {
    if text.len() as u64 > max_bytes {
        return Err(ConfigError::too_large(file_name, max_bytes));
    }
    match DeTable::parse(text) {
        Ok(table) => Ok(table),
        Err(error) => {
            let mut errors = ErrorCollector::default();
            record_syntax_error(&error, text, &mut errors);
            // An error has been recorded, so the empty table is never returned.
            errors.into_result(file_name, text, Spanned::new(0..0, DeTable::new()))
        }
    }
}

fn record_syntax_error(error: &Error, text: &str, errors: &mut ErrorCollector) {
    let span = error.span().filter(|span| text.is_char_boundary(span.start)).unwrap_or(0..0);
    let token = text.get(span.clone()).unwrap_or_default();
    let confusable_errors = confusables::find_confusables(text);
    let error_line_end =
        text.get(span.start..).and_then(|rest| rest.find('\n')).map_or(text.len(), |end| span.start + end);
    // A confusable character can have caused the error only if it is on the error's line or before it.
    if confusable_errors.first().is_some_and(|first| first.span.start <= error_line_end) {
        for SpannedError { span, message, hint, .. } in confusable_errors {
            errors.add(span, message, hint);
        }
        return;
    }
    if let Some(hint) = foreign_literal_hint(token) {
        errors.add(span, "invalid value", hint);
        return;
    }
    let (message, hint) = match error.message() {
        "duplicate key" => (format!("duplicate key '{}'", shorten(token)), "already defined earlier".to_owned()),
        parser_message if parser_message.starts_with("string values must be quoted") => {
            explain_unquoted_value(token, text, &span)
        }
        parser_message => {
            let (message, hint) = explain_parser_error(parser_message, text, span.start);
            (printable(message), hint.to_owned())
        }
    };
    errors.add(span, message, hint);
}

/// Translates a message from the TOML parser into a friendlier message and a hint.
fn explain_parser_error<'s>(parser_message: &'s str, text: &str, offset: usize) -> (&'s str, &'static str) {
    let line_start = text[..offset].rfind('\n').map_or(0, |newline| newline + 1);
    let text_from_line_start = text[line_start..].trim_start();
    match parser_message {
        _ if text_from_line_start.starts_with("```") => ("unexpected Markdown code fence", "remove this line"),
        _ if text_from_line_start.starts_with("//") || text_from_line_start.starts_with("--") => {
            ("invalid comment syntax", "comments start with #")
        }
        _ if parser_message.contains("escape") || parser_message.contains("unicode value") => {
            ("invalid escape sequence in a double-quoted string", "write the backslash twice, or use single quotes")
        }
        _ if parser_message.starts_with("unexpected leading zero") => {
            ("a number cannot have a leading zero", "put the value in quotes")
        }
        _ if parser_message.starts_with("unexpected key or value") && text[offset..].starts_with([',', ';']) => {
            ("unexpected separator after a value", "remove this separator")
        }
        _ if parser_message.starts_with("key with no value") => ("missing value for key", "expected key = value"),
        _ if parser_message.starts_with("unclosed array table") => {
            (parser_message, "an array of tables starts with [[name]]")
        }
        _ if parser_message.starts_with("unclosed table") => (parser_message, "a table starts with [name]"),
        "recursion limit" | "cannot recurse further; max recursion depth met" => ("values are nested too deeply", ""),
        _ => (parser_message, ""),
    }
}

/// Returns a hint if `token` is a boolean or null literal from another language, such as `yes` or `None`.
fn foreign_literal_hint(token: &str) -> Option<String> {
    let literal = match token.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" => "true",
        "no" | "off" | "false" => "false",
        "null" | "none" | "nil" => return Some("TOML has no null value: omit the key instead".to_owned()),
        _ => return None,
    };
    Some(format!("use {literal} for a boolean or \"{token}\" for a string"))
}

/// Returns the message and hint for the parser's "must be quoted" error, which it also reports for a missing value.
fn explain_unquoted_value(token: &str, text: &str, span: &Range<usize>) -> (String, String) {
    let rest = text.get(span.start..).unwrap_or_default();
    if token.is_empty() && (rest.is_empty() || rest.starts_with(['\n', '\r', '#'])) {
        return ("missing value for key".to_owned(), "add a value after '='".to_owned());
    }
    ("invalid value".to_owned(), "strings must be quoted".to_owned())
}
