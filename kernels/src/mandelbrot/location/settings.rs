//! The names and values in a `.kfr`, `.kfp` or TOML file.

use toml::de::{DeTable, DeValue};

/// Names and values, in the order of the file.
#[derive(Debug, Default)]
pub(in crate::mandelbrot) struct Settings(Vec<(String, String)>);

impl Settings {
    /// Reads lines such as `Re: -1.25`.
    pub(in crate::mandelbrot) fn of_lines(text: &str) -> Self {
        let settings = text.split(['\r', '\n']).filter_map(|line| line.split_once(':'));
        Self(settings.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect())
    }

    /// Reads the values of all tables, with dotted names such as `location.real`.
    pub(super) fn of_toml(text: &str) -> Result<Self, toml::de::Error> {
        let table = DeTable::parse(text)?;
        let mut settings = Self::default();
        table.get_ref().iter().for_each(|(name, value)| settings.add(name.get_ref(), value.get_ref()));
        Ok(settings)
    }

    fn add(&mut self, name: &str, value: &DeValue<'_>) {
        let text = match value {
            DeValue::Table(table) => {
                return table
                    .iter()
                    .for_each(|(key, value)| self.add(&format!("{name}.{}", key.get_ref()), value.get_ref()));
            }
            // Each formula of a list has the same names.
            DeValue::Array(items) => return items.iter().for_each(|item| self.add(name, item.get_ref())),
            DeValue::String(text) => text.trim().to_owned(),
            DeValue::Integer(number) => number.to_string(),
            DeValue::Float(number) => number.to_string(),
            DeValue::Boolean(value) => value.to_string(),
            DeValue::Datetime(time) => time.to_string(),
        };
        self.0.push((name.to_owned(), text));
    }

    /// Returns all values of a setting.
    pub(super) fn all<'s>(&'s self, name: &str) -> impl Iterator<Item = &'s str> {
        self.0.iter().filter(move |(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a setting.
    pub(in crate::mandelbrot) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }
}
