//! Takes values out of a table of a TOML file by key, type and range, and notes each mistake.
//!
//! A getter returns none both for a missing key and for one whose problem has been noted. So reading goes on, and all problems
//! are reported at once.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::path::PathBuf;
use std::time::Duration;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{Problem, Problems};
use super::scalar::{whole, written};
use crate::ValueError;
use crate::suggest::nearest;
use crate::text::shorten;
use crate::units::{UnitError, parse_duration, parse_memory, parse_size, parse_timeout};

/// Description of a duration, for messages about values of other types.
const DURATION: &str = "a duration such as \"10m\" or a number of seconds";

/// Rules for a kind of table.
#[derive(Debug)]
pub struct Rules {
    /// Name of the table in messages: `[[host]]`.
    pub name: &'static str,
    pub keys: &'static [&'static str],
    /// Old key names, each with its current name in `keys`. Both are accepted, but only current names are listed and
    /// suggested. [`Section`] takes the current name and finds either.
    pub aliases: &'static [(&'static str, &'static str)],
    /// Words that users write by mistake, each with the key that they mean. Where there is no such key, a remedy of several
    /// words takes its place.
    pub instead_of: &'static [(&'static str, &'static str)],
}

impl Rules {
    /// Returns the current name of a key that may be an alias.
    fn current<'k>(&self, key: &'k str) -> &'k str {
        self.aliases.iter().find(|(old, _)| *old == key).map_or(key, |(_, current)| *current)
    }

    fn remedy(&self, key: &str) -> String {
        let is_known = |meant: &&str| meant.contains(' ') || self.keys.contains(meant);
        let other_word = self.instead_of.iter().find(|(word, _)| *word == key).map(|(_, meant)| *meant);
        let other_word = other_word.filter(is_known);
        let accepted = self.keys.iter().copied().chain(self.aliases.iter().map(|(old, _)| *old));
        match other_word.or_else(|| nearest(key, accepted).map(|near| self.current(near))) {
            Some(remedy) if remedy.contains(' ') => remedy.to_owned(),
            Some(meant) => format!("did you mean '{meant}'?"),
            None => format!("expected one of {}", self.keys.join(", ")),
        }
    }
}

/// A table that is being read.
pub struct Section<'t, 'p> {
    name: &'static str,
    aliases: &'static [(&'static str, &'static str)],
    table: &'t DeTable<'t>,
    span: Range<usize>,
    problems: &'p mut Problems,
}

impl<'t, 'p> Section<'t, 'p> {
    /// Begins to read a table, and notes keys that the rules don't have.
    pub fn open(rules: &Rules, table: &'t Spanned<DeTable<'t>>, problems: &'p mut Problems) -> Self {
        Self::begin(rules, table.get_ref(), table.span(), problems)
    }

    /// Begins to read a value that has to be a table.
    pub fn open_value(rules: &Rules, value: &'t Spanned<DeValue<'t>>, problems: &'p mut Problems) -> Option<Self> {
        if let DeValue::Table(table) = value.get_ref() {
            return Some(Self::begin(rules, table, value.span(), problems));
        }
        let message = format!("{} must be a table, not {}", rules.name, kind_of(value.get_ref()));
        problems.add(value.span(), message, "");
        None
    }

    fn begin(rules: &Rules, table: &'t DeTable<'t>, span: Range<usize>, problems: &'p mut Problems) -> Self {
        for key in table.keys().filter(|key| !rules.keys.contains(&rules.current(key.get_ref()))) {
            let message = format!("unknown key '{}' in {}", shorten(key.get_ref()), rules.name);
            problems.add(key.span(), message, rules.remedy(key.get_ref()));
        }
        for (old, current) in rules.aliases {
            if let (Some((alias, _)), Some((key, _))) = (table.get_key_value(*old), table.get_key_value(*current)) {
                problems.add_related(Problem {
                    span: alias.span(),
                    message: format!("both '{current}' and its alias '{old}' are set in {}", rules.name),
                    label: format!("remove '{old}'"),
                    related: Some((key.span(), "the other key is")),
                });
            }
        }
        Self { name: rules.name, aliases: rules.aliases, table, span, problems }
    }

    /// Returns the name that the table uses for a key: its alias if only that is present.
    fn spelling<'k>(&self, key: &'k str) -> &'k str {
        let alias = self.aliases.iter().find(|(old, current)| *current == key && self.table.contains_key(*old));
        alias.filter(|_| !self.table.contains_key(key)).map_or(key, |(old, _)| *old)
    }

    /// Returns the place of the table.
    pub fn span(&self) -> Range<usize> {
        self.span.clone()
    }

    /// True if the table has the key, with whatever value.
    pub fn has(&self, key: &str) -> bool {
        self.value(key).is_some()
    }

    /// Returns the place of the key, or that of the table if the key is missing.
    pub fn key_span(&self, key: &str) -> Range<usize> {
        self.table.get_key_value(self.spelling(key)).map_or_else(|| self.span(), |(key, _)| key.span())
    }

    /// Returns the place of the key's value, or that of the table if the key is missing.
    pub fn value_span(&self, key: &str) -> Range<usize> {
        self.value(key).map_or_else(|| self.span(), Spanned::span)
    }

    pub fn value(&self, key: &str) -> Option<&'t Spanned<DeValue<'t>>> {
        self.table.get(self.spelling(key))
    }

    /// Returns all problems so far, of this table and others.
    pub fn problems(&mut self) -> &mut Problems {
        self.problems
    }

    /// Replaces the remedy for an unknown key by one that takes the table's other values into account.
    pub fn explain(&mut self, key: &str, label: String) {
        let span = self.key_span(key);
        self.problems.relabel(&span, label);
    }

    /// Notes a problem with the value of a key.
    pub fn refuse(&mut self, key: &str, message: impl Into<String>, label: impl Into<String>) {
        self.problems.add(self.value_span(key), message, label);
    }

    pub fn string(&mut self, key: &str) -> Option<String> {
        match self.value(key)?.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            other => self.wrong_type(key, "a string", other, quoting_remedy(other)),
        }
    }

    /// Reads a string that `parse` understands.
    pub fn parsed<T, P: Display>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError<P>>,
    ) -> Option<T> {
        let text = self.string(key)?;
        parse(&text).map_err(|error| self.refuse(key, self.invalid(key, &text, &error.problem), error.hint)).ok()
    }

    /// Reads a path, and keeps it as it was written.
    pub fn path(&mut self, key: &str) -> Option<PathBuf> {
        self.parsed(key, |text| match text {
            "" => Err("the path is empty".into()),
            text => no_nul(text).map(|()| PathBuf::from(text)),
        })
    }

    /// Reads true or false.
    pub fn boolean(&mut self, key: &str) -> Option<bool> {
        match self.value(key)?.get_ref() {
            DeValue::Boolean(value) => Some(*value),
            other => self.wrong_type(key, "true or false", other, truth_remedy(other)),
        }
    }

    /// Reads a whole number within a range.
    pub fn integer(&mut self, key: &str, range: RangeInclusive<u32>) -> Option<u32> {
        let key = self.spelling(key);
        let value = self.value(key)?.get_ref();
        let (least, most) = range.clone().into_inner();
        let remedy = format!("expected an integer from {least} to {most}");
        let Some(integer) = value.as_integer() else {
            let message = format!("{key} in {} must be an integer, not {}", self.name, kind_of(value));
            let meant = value.as_str().and_then(|text| text.parse().ok()).filter(|number| range.contains(number));
            self.refuse(key, message, meant.map_or(remedy, |number| format!("remove the quotes: {number}")));
            return None;
        };
        let number = whole(value).and_then(|number| u32::try_from(number).ok());
        let fitting = number.filter(|number| range.contains(number));
        if fitting.is_none() {
            self.refuse(key, format!("{key} = {} is out of range", shorten(&integer.to_string())), remedy);
        }
        fitting
    }

    /// Reads a duration: a string with a unit, or a number of seconds.
    pub fn duration(&mut self, key: &str) -> Option<Duration> {
        self.measure(key, DURATION, parse_duration, parse_duration)
    }

    /// Reads the time that something may take. Zero is noted as a mistake.
    pub fn timeout(&mut self, key: &str) -> Option<Duration> {
        self.measure(key, DURATION, parse_duration, parse_timeout)
    }

    /// Reads the memory that something may take: a string with a unit, or a number of bytes.
    pub fn memory(&mut self, key: &str) -> Option<u64> {
        self.measure(key, "a size such as \"4GiB\" or a number of bytes", parse_size, parse_memory)
    }

    /// Reads a value with a unit. `judge` refuses values that `parse` can read but that are certainly a mistake.
    fn measure<T>(
        &mut self,
        key: &str,
        expected: &str,
        parse: fn(&str) -> Result<T, UnitError>,
        judge: fn(&str) -> Result<T, UnitError>,
    ) -> Option<T> {
        let text = match self.value(key)?.get_ref() {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(integer) if integer.radix() == 10 => integer.as_str().trim_start_matches('+').to_owned(),
            DeValue::Float(number) => number.as_str().trim_start_matches('+').to_owned(),
            other => return self.wrong_type(key, expected, other, ""),
        };
        let value = parse(&text)
            .map_err(|error| self.refuse(key, self.invalid(key, &text, &error.problem), error.hint))
            .ok()?;
        if let Err(error) = judge(&text) {
            self.problems.add_mistake(self.value_span(key), self.invalid(key, &text, &error.problem), error.hint);
        }
        Some(value)
    }

    /// Reads an array of strings, each with its place.
    pub fn strings(&mut self, key: &str) -> Option<Vec<Spanned<String>>> {
        self.texts(key, &[','], |value| value.as_str().map(str::to_owned))
    }

    /// Reads an array of strings that have no blanks in them.
    pub fn names(&mut self, key: &str) -> Option<Vec<Spanned<String>>> {
        self.texts(key, &[',', ';', ' ', '\t'], |value| value.as_str().map(str::to_owned))
    }

    /// Reads the words of a command: strings, and numbers as they were written.
    pub fn words(&mut self, key: &str) -> Option<Vec<Spanned<String>>> {
        self.texts(key, &[' ', '\t'], written)
    }

    /// Reads an array of texts. `between` holds the characters that users put between several texts in one string; the remedy
    /// splits there.
    fn texts(
        &mut self,
        key: &str,
        between: &[char],
        read: fn(&DeValue<'_>) -> Option<String>,
    ) -> Option<Vec<Spanned<String>>> {
        let key = self.spelling(key);
        let value = self.value(key)?.get_ref();
        let Some(items) = value.as_array() else {
            let message = format!("{key} in {} must be an array of strings, not {}", self.name, kind_of(value));
            self.refuse(key, message, array_remedy(value, between).unwrap_or_default());
            return None;
        };
        let mut texts = Vec::new();
        for item in items.iter() {
            match read(item.get_ref()) {
                Some(text) => texts.push(Spanned::new(item.span(), text)),
                None => {
                    let message =
                        format!("{key} must be an array of strings, but this item is {}", kind_of(item.get_ref()));
                    self.problems.add(item.span(), message, quoting_remedy(item.get_ref()));
                }
            }
        }
        (texts.len() == items.len()).then_some(texts)
    }

    /// Reads a table of strings, such as variables of an environment. Numbers become texts, as they were written.
    pub fn variables(&mut self, key: &str) -> Option<BTreeMap<String, String>> {
        let value = self.value(key)?.get_ref();
        let Some(table) = value.as_table() else {
            return self.wrong_type(key, "a table such as { NAME = \"value\" }", value, "");
        };
        let mut variables = BTreeMap::new();
        for (name, value) in table.iter() {
            if let Err(problem) = variable_name(name.get_ref()) {
                self.problems.add(name.span(), format!("'{}' {problem}", shorten(name.get_ref())), "");
            }
            match written(value.get_ref()) {
                Some(text) => match no_nul(&text) {
                    Ok(()) => drop(variables.insert(name.get_ref().to_string(), text)),
                    Err(problem) => {
                        self.problems.add(value.span(), format!("invalid environment variable: {problem}"), "");
                    }
                },
                None => {
                    let other = value.get_ref();
                    let message =
                        format!("the value of an environment variable must be a string, not {}", kind_of(other));
                    self.problems.add(value.span(), message, quoting_remedy(other));
                }
            }
        }
        Some(variables)
    }

    /// Reads a table of counts, such as resources.
    pub fn counts(&mut self, key: &str, range: RangeInclusive<u32>) -> Option<BTreeMap<String, u32>> {
        let value = self.value(key)?.get_ref();
        let Some(table) = value.as_table() else {
            return self.wrong_type(key, "a table such as { gpu = 2 }", value, "");
        };
        let mut counts = BTreeMap::new();
        for (name, value) in table.iter() {
            let name_text = name.get_ref();
            if !is_resource_name(name_text) {
                let message = format!("'{}' is not a valid resource name", shorten(name_text));
                self.problems.add(name.span(), message, "use only letters, digits, '_' and '-'");
            }
            let number = whole(value.get_ref()).and_then(|number| u32::try_from(number).ok());
            match number.filter(|number| range.contains(number)) {
                Some(number) => drop(counts.insert(name_text.to_string(), number)),
                None => {
                    let first = range.start();
                    let last = range.end();
                    let message = format!("a resource count must be an integer from {first} to {last}");
                    self.problems.add(value.span(), message, "");
                }
            }
        }
        Some(counts)
    }

    fn invalid(&self, key: &str, text: &str, problem: &dyn Display) -> String {
        format!("invalid value '{}' for {}: {problem}", shorten(text), self.spelling(key))
    }

    fn wrong_type<T>(
        &mut self,
        key: &str,
        expected: &str,
        found: &DeValue<'_>,
        remedy: impl Into<String>,
    ) -> Option<T> {
        let key = self.spelling(key);
        let message = format!("{key} in {} must be {expected}, not {}", self.name, kind_of(found));
        self.refuse(key, message, remedy);
        None
    }
}

/// True if the text can name a counted resource. The name becomes part of a variable's name.
pub fn is_resource_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= 64 && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

/// Refuses a NUL character, which no argument, path or variable of a process can hold.
pub fn no_nul(text: &str) -> Result<(), ValueError> {
    if text.contains('\0') { Err("the string contains a NUL character".into()) } else { Ok(()) }
}

fn variable_name(name: &str) -> Result<(), &'static str> {
    if name.is_empty() || name.contains('=') || name.chars().any(char::is_control) {
        return Err("is not a valid environment variable name: a name must not be empty and must not contain '=' or \
             control characters");
    }
    Ok(())
}

fn kind_of(value: &DeValue<'_>) -> &'static str {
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

/// Quotes a text as TOML does, cut to a length that fits a message.
pub fn quoted(text: &str) -> String {
    toml::Value::String(shorten(text)).to_string()
}

/// Returns the remedy for a value that was meant as a string.
fn quoting_remedy(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::Array(_) | DeValue::Table(_) | DeValue::String(_) => "",
        DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_) | DeValue::Datetime(_) => {
            "put the value in quotes"
        }
    }
}

/// Returns the remedy for a string that should be an array. The string holds one text, or several with the characters `between`
/// them.
pub fn array_remedy(value: &DeValue<'_>, between: &[char]) -> Option<String> {
    let parts = value.as_str()?.split(between).map(str::trim).filter(|part| !part.is_empty());
    let parts: Vec<String> = parts.map(quoted).collect();
    (!parts.is_empty()).then(|| format!("use [{}]", parts.join(", ")))
}

/// Returns the remedy for a value that was probably meant as true or false.
fn truth_remedy(value: &DeValue<'_>) -> String {
    let truth = match written(value).unwrap_or_default().to_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => "true",
        "false" | "no" | "off" | "0" => "false",
        _ => return String::new(),
    };
    if value.is_str() { format!("use {truth} without quotes") } else { format!("use {truth}") }
}
