//! Reads `[vars]`, and substitutes variables in the fields that take no other placeholders.

use std::collections::{BTreeMap, BTreeSet};

use titan_config::templates::{Placeholder, ShellTemplate, Template};
use titan_config::text::shorten;
use titan_config::toml_file::{ErrorCollector, check_no_nul, scalar_text};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::BatchFileContext;
use super::names::{PLACEHOLDER_NAME_HINT, is_placeholder_name};

/// The keys whose strings are parsed as templates later, where variables are placeholders like any other.
const TEMPLATE_KEYS: [&str; 9] =
    ["command", "shell", "params", "inputs", "outputs", "stdin", "workdir", "env", "checkpoint"];
/// The keys of the tables in which the user chooses the keys.
const NAME_TABLE_KEYS: [&str; 3] = ["array", "resources", "ports"];
/// The keys that take text even if it looks like a number.
const TEXT_KEYS: [&str; 8] = ["name", "base", "glob", "table", "shared_inputs", "exclude", "where", "setup"];
/// The keys whose values no report or listing shows.
const PRIVATE_KEYS: [&str; 2] = ["env", "setup"];

#[derive(Debug, Clone)]
struct Variable {
    text: String,
    /// Whether the variable is declared as a string, rather than as a number or a boolean.
    is_string: bool,
    /// Whether the value can reach anything but the [`PRIVATE_KEYS`].
    is_public: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Variables(BTreeMap<String, Variable>);

impl Variables {
    /// Reads the variables of a `document`. Of several overrides for one name, the last applies.
    pub(super) fn read(document: &DeTable<'_>, context: &BatchFileContext, errors: &mut ErrorCollector) -> Self {
        let overrides = &context.variables;
        let mut variables = Self::default();
        let span = document.get("vars").map_or(0..0, Spanned::span);
        let mut declarations = match document.get("vars").map(Spanned::get_ref) {
            Some(DeValue::Table(table)) => table.iter().collect(),
            Some(_) => {
                errors.add(span.clone(), "vars must be a table", "use [vars]");
                Vec::new()
            }
            None => Vec::new(),
        };
        declarations.sort_by_key(|(name, _)| name.span().start);
        for (index, (name, value)) in declarations.iter().enumerate() {
            if !is_placeholder_name(name.get_ref()) {
                errors.add(
                    name.span(),
                    format!("'{}' is not a valid variable name", shorten(name.get_ref())),
                    PLACEHOLDER_NAME_HINT,
                );
            }
            let default =
                scalar_text(value.get_ref()).or_else(|| value.get_ref().as_bool().map(|flag| flag.to_string()));
            let default = default.unwrap_or_else(|| {
                errors.add(value.span(), "a variable must be a string, a number or a boolean", "");
                String::new()
            });
            let is_undeclared = |name: &&str| declarations[index..].iter().any(|(later, _)| later.get_ref() == name);
            if let Some(later) = references(&default).map(|(_, name)| name).find(is_undeclared) {
                errors.add(value.span(), format!("'{{{later}}}' is not declared yet"), "declare it above this line");
            }
            let text = match overrides.iter().rfind(|(overridden, _)| overridden == name.get_ref()) {
                Some((_, text)) => text.clone(),
                None => String::from_utf8_lossy(&variables.parse(&default).expand_text(&[], 1)).into_owned(),
            };
            // Neither the user's shell nor the task's expands it.
            let text = match (text.strip_prefix("~/"), &context.home) {
                (Some(rest), Some(home)) => format!("{}/{rest}", home.display()),
                _ => text,
            };
            if let Err(error) = check_no_nul(&text) {
                errors.add(value.span(), error.to_string(), "");
            }
            let variable = Variable { text, is_string: value.get_ref().is_str(), is_public: false };
            variables.0.insert(name.get_ref().to_string(), variable);
        }
        for (_, value) in document.iter().filter(|(key, _)| key.get_ref() != "vars") {
            variables.mark_public(value.get_ref());
        }
        // A variable can use only earlier ones.
        for (name, value) in declarations.iter().rev() {
            if variables.0[&**name.get_ref()].is_public {
                variables.mark_public(value.get_ref());
            }
        }
        for (name, _) in overrides.iter().filter(|(name, _)| variables.get(name).is_none()) {
            let hint = match &variables.names()[..] {
                [] => "declare it under [vars]".to_owned(),
                names => format!("the file declares {}", names.join(", ")),
            };
            errors.add(span.clone(), format!("cannot set unknown variable '{}'", shorten(name)), hint);
        }
        variables
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|variable| variable.text.as_str())
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn values(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|(name, variable)| (name.clone(), variable.text.clone())).collect()
    }

    pub(super) fn private_names(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, variable)| !variable.is_public).map(|(name, _)| name.clone()).collect()
    }

    /// Marks the variables that `value` uses outside the [`PRIVATE_KEYS`].
    fn mark_public(&mut self, value: &DeValue<'_>) {
        match value {
            DeValue::Table(table) => {
                for (_, value) in table.iter().filter(|(key, _)| !PRIVATE_KEYS.contains(&&**key.get_ref())) {
                    self.mark_public(value.get_ref());
                }
            }
            DeValue::Array(items) => {
                for item in items {
                    self.mark_public(item.get_ref());
                }
            }
            DeValue::String(text) => {
                for (_, placeholder) in references(text) {
                    // The name may have a modifier, as in `{file/.}`.
                    let name = placeholder.split(['/', '.', ':']).next().unwrap_or_default();
                    if let Some(variable) = self.0.get_mut(name) {
                        variable.is_public = true;
                    }
                }
            }
            _ => {}
        }
    }

    /// Parses text in which only `{NAME}` of a variable is a placeholder.
    fn parse(&self, text: &str) -> Template {
        let mut template = Template::default();
        let mut end = 0;
        for (start, name) in references(text) {
            if let Some(value) = self.get(name) {
                template.push_text(&text.as_bytes()[end..start]);
                template.push_placeholder(Placeholder::Constant(value.into()));
                end = start + name.len() + 2;
            }
        }
        template.push_text(&text.as_bytes()[end..]);
        template
    }

    /// Substitutes the variables throughout a table, except in templates.
    pub(super) fn substitute<'t>(&'t self, table: &mut DeTable<'t>, errors: &mut ErrorCollector) {
        for (key, value) in table.iter_mut() {
            if !self.0.is_empty() && !TEMPLATE_KEYS.contains(&&**key.get_ref()) && key.get_ref() != "vars" {
                self.substitute_value(key.get_ref(), value, errors);
            }
        }
    }

    fn substitute_value<'t>(&'t self, key: &str, value: &mut Spanned<DeValue<'t>>, errors: &mut ErrorCollector) {
        let span = value.span();
        match value.get_mut() {
            DeValue::Table(table) if NAME_TABLE_KEYS.contains(&key) => {
                for (_, value) in table.iter_mut() {
                    // A list of axis values takes each value as it is written.
                    self.substitute_value(if value.get_ref().is_array() { "name" } else { "" }, value, errors);
                }
            }
            DeValue::Table(table) => self.substitute(table, errors),
            DeValue::Array(items) => {
                for item in items.iter_mut() {
                    self.substitute_value(key, item, errors);
                }
            }
            DeValue::String(text) => match self.expand(key, text) {
                Ok(expanded) => *value.get_mut() = expanded,
                Err(hint) => errors.add(span, "cannot safely quote a variable in the setup script", hint),
            },
            _ => {}
        }
    }

    /// Expands a string. A variable that is the entire string keeps its type, so that `cpus = "{n}"` is a number.
    fn expand<'t>(&'t self, key: &str, text: &str) -> Result<DeValue<'t>, &'static str> {
        if let Some(variable) = text.strip_circumfix('{', '}').and_then(|name| self.0.get(name))
            && !variable.is_string
            && !TEXT_KEYS.contains(&key)
            && let Ok(typed @ (DeValue::Integer(_) | DeValue::Float(_) | DeValue::Boolean(_))) =
                DeValue::parse(&variable.text).map(Spanned::into_inner)
        {
            return Ok(typed);
        }
        let template = self.parse(text);
        let expanded = match key {
            "setup" => ShellTemplate::new(template).map_err(|error| error.reason)?.expand(&[], 1).text,
            "glob" | "shared_inputs" => template.expand_path(&[], 1),
            _ => template.expand_text(&[], 1),
        };
        Ok(DeValue::String(String::from_utf8_lossy_owned(expanded).into()))
    }
}

/// Returns the offset and the name of each `{NAME}`. `${NAME}` is shell syntax.
fn references(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.match_indices('{').filter(|(start, _)| !text[..*start].ends_with('$')).filter_map(|(start, _)| {
        let rest = &text[start + 1..];
        let (name, after_name) = rest.split_at(rest.find(['{', '}'])?);
        after_name.starts_with('}').then_some((start, name))
    })
}
