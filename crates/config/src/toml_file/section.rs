//! Reads typed values from a section (one TOML table) and records validation errors.
//!
//! A getter returns `None` if the key is missing, or if the value is invalid and an error has been recorded. Callers
//! keep reading after an error, so that all errors in a file are reported at once.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::path::PathBuf;
use std::time::Duration;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::ErrorCollector;
use super::scalar::{integer_value, scalar_text};
use crate::ValueError;
use crate::suggest::closest_match;
use crate::text::shorten;
use crate::units::{UnitError, parse_duration, parse_memory, parse_size, parse_timeout};

/// Describes a valid duration in type mismatch errors.
const EXPECTED_DURATION: &str = "a duration such as \"10m\" or a number of seconds";

/// The keys that a table accepts, and the suggestions for keys that it does not accept.
#[derive(Debug)]
pub struct SectionSchema {
    /// Name of the table in error messages, such as `[[host]]`.
    pub name: &'static str,
    pub keys: &'static [&'static str],
    /// Pairs of a common wrong key and the key to suggest instead. A suggestion that contains a space is not a key but
    /// a complete hint, which is shown verbatim.
    pub suggestions: &'static [(&'static str, &'static str)],
}

impl SectionSchema {
    fn unknown_key_hint(&self, key: &str) -> String {
        // Tables can share a list of suggestions, so a suggested key may not be valid in this table.
        let is_applicable = |suggestion: &&str| suggestion.contains(' ') || self.keys.contains(suggestion);
        let suggestion =
            self.suggestions.iter().find(|(wrong_key, _)| *wrong_key == key).map(|(_, suggestion)| *suggestion);
        let suggestion = suggestion.filter(is_applicable);
        match suggestion.or_else(|| closest_match(key, self.keys.iter().copied())) {
            Some(hint) if hint.contains(' ') => hint.to_owned(),
            Some(suggested_key) => format!("did you mean '{suggested_key}'?"),
            None => format!("expected one of {}", self.keys.join(", ")),
        }
    }
}

/// Reads the values of one TOML table, and records errors in an [`ErrorCollector`].
pub struct SectionReader<'t, 'e> {
    /// Name of the table in error messages.
    name: &'static str,
    table: &'t DeTable<'t>,
    span: Range<usize>,
    errors: &'e mut ErrorCollector,
}

impl<'t, 'e> SectionReader<'t, 'e> {
    /// Creates a reader for `table`, and records an error for each key that is not in `schema`.
    pub fn open(schema: &SectionSchema, table: &'t Spanned<DeTable<'t>>, errors: &'e mut ErrorCollector) -> Self {
        Self::new(schema, table.get_ref(), table.span(), errors)
    }

    /// Like [`Self::open`], but for a value of any type. Records an error and returns `None` if the value is not a
    /// table.
    pub fn open_value(
        schema: &SectionSchema,
        value: &'t Spanned<DeValue<'t>>,
        errors: &'e mut ErrorCollector,
    ) -> Option<Self> {
        if let DeValue::Table(table) = value.get_ref() {
            return Some(Self::new(schema, table, value.span(), errors));
        }
        let message = format!("{} must be a table, not {}", schema.name, describe_type(value.get_ref()));
        errors.add(value.span(), message, "");
        None
    }

    fn new(schema: &SectionSchema, table: &'t DeTable<'t>, span: Range<usize>, errors: &'e mut ErrorCollector) -> Self {
        for key in table.keys().filter(|key| !schema.keys.contains(&key.get_ref().as_ref())) {
            let message = format!("unknown key '{}' in {}", shorten(key.get_ref()), schema.name);
            errors.add(key.span(), message, schema.unknown_key_hint(key.get_ref()));
        }
        Self { name: schema.name, table, span, errors }
    }

    /// Returns the span of the table.
    pub fn span(&self) -> Range<usize> {
        self.span.clone()
    }

    /// Returns `true` if the table contains `key`, even if its value is invalid.
    pub fn has_key(&self, key: &str) -> bool {
        self.value(key).is_some()
    }

    /// Returns the span of `key`, or the span of the table if the key is missing.
    pub fn key_span(&self, key: &str) -> Range<usize> {
        self.table.get_key_value(key).map_or_else(|| self.span(), |(key, _)| key.span())
    }

    /// Returns the span of the value of `key`, or the span of the table if the key is missing.
    pub fn value_span(&self, key: &str) -> Range<usize> {
        self.value(key).map_or_else(|| self.span(), Spanned::span)
    }

    pub fn value(&self, key: &str) -> Option<&'t Spanned<DeValue<'t>>> {
        self.table.get(key)
    }

    /// Returns the error collector, which all tables of the file share.
    pub fn errors(&mut self) -> &mut ErrorCollector {
        self.errors
    }

    /// Replaces the default hint of the "unknown key" error for `key`.
    pub fn set_unknown_key_hint(&mut self, key: &str, hint: String) {
        let span = self.key_span(key);
        self.errors.replace_hint(&span, hint);
    }

    /// Records an error at the value of `key`.
    pub fn reject_value(&mut self, key: &str, message: impl Into<String>, hint: impl Into<String>) {
        self.errors.add(self.value_span(key), message, hint);
    }

    pub fn string(&mut self, key: &str) -> Option<String> {
        match self.value(key)?.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            other => self.reject_type(key, "a string", other, quoting_hint(other)),
        }
    }

    /// Reads a string and converts it with `parse`.
    pub fn parse_with<T, P: Display>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError<P>>,
    ) -> Option<T> {
        let text = self.string(key)?;
        parse(&text)
            .map_err(|error| self.reject_value(key, self.invalid_value_message(key, &text, &error.problem), error.hint))
            .ok()
    }

    /// Reads a path without resolving it.
    pub fn path(&mut self, key: &str) -> Option<PathBuf> {
        self.parse_with(key, |text| match text {
            "" => Err("the path is empty".into()),
            text => check_no_nul(text).map(|()| PathBuf::from(text)),
        })
    }

    pub fn boolean(&mut self, key: &str) -> Option<bool> {
        match self.value(key)?.get_ref() {
            DeValue::Boolean(value) => Some(*value),
            other => self.reject_type(key, "true or false", other, boolean_hint(other)),
        }
    }

    /// Reads an integer that must be within `range`.
    pub fn integer(&mut self, key: &str, range: RangeInclusive<u32>) -> Option<u32> {
        let value = self.value(key)?.get_ref();
        let (min, max) = range.clone().into_inner();
        let hint = format!("expected an integer from {min} to {max}");
        let Some(integer) = value.as_integer() else {
            let message = format!("{key} in {} must be an integer, not {}", self.name, describe_type(value));
            let quoted_number =
                value.as_str().and_then(|text| text.parse().ok()).filter(|number| range.contains(number));
            self.reject_value(
                key,
                message,
                quoted_number.map_or(hint, |number| format!("remove the quotes: {number}")),
            );
            return None;
        };
        let number = integer_value(value).and_then(|number| u32::try_from(number).ok());
        let valid_number = number.filter(|number| range.contains(number));
        if valid_number.is_none() {
            self.reject_value(key, format!("{key} = {} is out of range", shorten(&integer.to_string())), hint);
        }
        valid_number
    }

    /// Reads a duration: a string with a unit, or a number of seconds.
    pub fn duration(&mut self, key: &str) -> Option<Duration> {
        self.quantity(key, EXPECTED_DURATION, parse_duration, parse_duration)
    }

    /// Reads a timeout. Unlike [`Self::duration`], this rejects zero.
    pub fn timeout(&mut self, key: &str) -> Option<Duration> {
        self.quantity(key, EXPECTED_DURATION, parse_duration, parse_timeout)
    }

    /// Reads an amount of memory: a string with a unit, or a number of bytes.
    pub fn memory(&mut self, key: &str) -> Option<u64> {
        self.quantity(key, "a size such as \"4GiB\" or a number of bytes", parse_size, parse_memory)
    }

    /// Reads a value with a unit, and converts it with `parse`. `expected` describes a valid value in type mismatch
    /// errors.
    ///
    /// `parse_strict` only validates: it also rejects values that are well-formed but clearly unintended. Its errors
    /// are ignored when the file of an already started batch is re-read; see [`ErrorCollector::lenient`].
    fn quantity<T>(
        &mut self,
        key: &str,
        expected: &str,
        parse: fn(&str) -> Result<T, UnitError>,
        parse_strict: fn(&str) -> Result<T, UnitError>,
    ) -> Option<T> {
        let text = match self.value(key)?.get_ref() {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(integer) if integer.radix() == 10 => integer.as_str().trim_start_matches('+').to_owned(),
            DeValue::Float(number) => number.as_str().trim_start_matches('+').to_owned(),
            other => return self.reject_type(key, expected, other, ""),
        };
        let value = parse(&text)
            .map_err(|error| self.reject_value(key, self.invalid_value_message(key, &text, &error.problem), error.hint))
            .ok()?;
        if let Err(error) = parse_strict(&text) {
            self.errors.add_unless_lenient(
                self.value_span(key),
                self.invalid_value_message(key, &text, &error.problem),
                error.hint,
            );
        }
        Some(value)
    }

    /// Reads an array of strings, each with its span.
    pub fn strings(&mut self, key: &str) -> Option<Vec<Spanned<String>>> {
        self.string_array(key, &[','], |value| value.as_str().map(str::to_owned))
    }

    /// Reads an array of names. Differs from [`Self::strings`] only in the error hint: if the value is a single string,
    /// the suggested array is split at whitespace and semicolons as well as at commas.
    pub fn name_list(&mut self, key: &str) -> Option<Vec<Spanned<String>>> {
        self.string_array(key, &[',', ';', ' ', '\t'], |value| value.as_str().map(str::to_owned))
    }

    /// Reads the arguments of a command. Numbers are accepted and keep their source spelling.
    pub fn command_args(&mut self, key: &str) -> Option<Vec<Spanned<String>>> {
        self.string_array(key, &[' ', '\t'], scalar_text)
    }

    /// Reads an array and converts each item with `to_text`.
    ///
    /// If the value is a single string, the error's hint suggests an array by splitting the string at `separators`.
    fn string_array(
        &mut self,
        key: &str,
        separators: &[char],
        to_text: fn(&DeValue<'_>) -> Option<String>,
    ) -> Option<Vec<Spanned<String>>> {
        let value = self.value(key)?.get_ref();
        let Some(items) = value.as_array() else {
            let message = format!("{key} in {} must be an array of strings, not {}", self.name, describe_type(value));
            self.reject_value(key, message, array_hint(value, separators).unwrap_or_default());
            return None;
        };
        let mut strings = Vec::new();
        for item in items {
            match to_text(item.get_ref()) {
                Some(text) => strings.push(Spanned::new(item.span(), text)),
                None => {
                    let message = format!(
                        "{key} must be an array of strings, but this item is {}",
                        describe_type(item.get_ref())
                    );
                    self.errors.add(item.span(), message, quoting_hint(item.get_ref()));
                }
            }
        }
        (strings.len() == items.len()).then_some(strings)
    }

    /// Reads a table of environment variables. Numbers are accepted and keep their source spelling.
    pub fn env_vars(&mut self, key: &str) -> Option<BTreeMap<String, String>> {
        let value = self.value(key)?.get_ref();
        let Some(table) = value.as_table() else {
            return self.reject_type(key, "a table such as { NAME = \"value\" }", value, "");
        };
        let mut variables = BTreeMap::new();
        for (name, value) in table {
            if let Err(reason) = check_env_var_name(name.get_ref()) {
                self.errors.add(name.span(), format!("'{}' {reason}", shorten(name.get_ref())), "");
            }
            match scalar_text(value.get_ref()) {
                Some(text) => match check_no_nul(&text) {
                    Ok(()) => {
                        variables.insert(name.get_ref().to_string(), text);
                    }
                    Err(reason) => {
                        self.errors.add(value.span(), format!("invalid environment variable: {reason}"), "");
                    }
                },
                None => {
                    let actual = value.get_ref();
                    let message =
                        format!("the value of an environment variable must be a string, not {}", describe_type(actual));
                    self.errors.add(value.span(), message, quoting_hint(actual));
                }
            }
        }
        Some(variables)
    }

    /// Reads a table that maps resource names to counts within `range`.
    pub fn resource_counts(&mut self, key: &str, range: RangeInclusive<u32>) -> Option<BTreeMap<String, u32>> {
        let value = self.value(key)?.get_ref();
        let Some(table) = value.as_table() else {
            return self.reject_type(key, "a table such as { gpu = 2 }", value, "");
        };
        let mut counts = BTreeMap::new();
        for (name, value) in table {
            let name_text = name.get_ref();
            if !is_resource_name(name_text) {
                let message = format!("'{}' is not a valid resource name", shorten(name_text));
                self.errors.add(name.span(), message, "use only letters, digits, '_' and '-'");
            }
            let number = integer_value(value.get_ref()).and_then(|number| u32::try_from(number).ok());
            match number.filter(|number| range.contains(number)) {
                Some(number) => {
                    counts.insert(name_text.to_string(), number);
                }
                None => {
                    let min = range.start();
                    let max = range.end();
                    let message = format!("a resource count must be an integer from {min} to {max}");
                    self.errors.add(value.span(), message, "");
                }
            }
        }
        Some(counts)
    }

    fn invalid_value_message(&self, key: &str, text: &str, reason: &dyn Display) -> String {
        format!("invalid value '{}' for {key}: {reason}", shorten(text))
    }

    /// Records a type mismatch error for `key`. Always returns `None`, so that a getter can return the result.
    fn reject_type<T>(
        &mut self,
        key: &str,
        expected: &str,
        actual: &DeValue<'_>,
        hint: impl Into<String>,
    ) -> Option<T> {
        let message = format!("{key} in {} must be {expected}, not {}", self.name, describe_type(actual));
        self.reject_value(key, message, hint);
        None
    }
}

/// Returns `true` if `name` is a valid name for a countable resource, such as `gpu`. The rules are strict because the
/// name becomes part of an environment variable name.
pub fn is_resource_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= 64 && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

/// Rejects text that contains NUL, which cannot occur in an argument, a path or an environment variable.
pub fn check_no_nul(text: &str) -> Result<(), ValueError> {
    if text.contains('\0') { Err("the string contains a NUL character".into()) } else { Ok(()) }
}

fn check_env_var_name(name: &str) -> Result<(), &'static str> {
    if name.is_empty() || name.contains('=') || name.chars().any(char::is_control) {
        return Err("is not a valid environment variable name: a name must not be empty and must not contain '=' or \
             control characters");
    }
    Ok(())
}

fn describe_type(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "an integer",
        DeValue::Float(_) => "a float",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "an array",
        DeValue::Table(_) => "a table",
    }
}

/// Formats `text` as a TOML string literal, truncated for use in a message.
pub fn toml_quote(text: &str) -> String {
    toml::Value::String(shorten(text)).to_string()
}

/// Returns the hint for a value that should have been a string.
fn quoting_hint(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::Array(_) | DeValue::Table(_) | DeValue::String(_) => "",
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {
            "put the value in quotes"
        }
    }
}

/// Returns the hint for a string that should have been an array. The suggested items are the parts of the string
/// between `separators`.
pub fn array_hint(value: &DeValue<'_>, separators: &[char]) -> Option<String> {
    let parts = value.as_str()?.split(separators).map(str::trim).filter(|part| !part.is_empty());
    let parts: Vec<String> = parts.map(toml_quote).collect();
    (!parts.is_empty()).then(|| format!("use [{}]", parts.join(", ")))
}

/// Returns the hint for a value that resembles a boolean, such as `"yes"` or `1`. The hint is empty for other values.
fn boolean_hint(value: &DeValue<'_>) -> String {
    let literal = match scalar_text(value).unwrap_or_default().to_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => "true",
        "false" | "no" | "off" | "0" => "false",
        _ => return String::new(),
    };
    if value.is_str() { format!("use {literal} without quotes") } else { format!("use {literal}") }
}
