//! Parses the settings of a location or palette file, which is either TOML or has one `Name: value` pair per line.

use toml::de::{DeTable, DeValue};

/// The settings of a location or palette file, in file order. Names are case-insensitive and may repeat.
#[derive(Debug, Default)]
pub(in crate::mandelbrot) struct FileSettings(Vec<(String, String)>);

impl FileSettings {
    /// Parses lines such as `Re: -1.25`.
    pub(in crate::mandelbrot) fn from_lines(text: &str) -> Self {
        let settings = text.split(['\r', '\n']).filter_map(|line| line.split_once(':'));
        Self(settings.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect())
    }

    /// Parses TOML, flattening nested tables into dotted names such as `location.real`.
    pub(super) fn from_toml(text: &str) -> Result<Self, toml::de::Error> {
        let table = DeTable::parse(text)?;
        let mut settings = Self::default();
        for (name, value) in table.get_ref() {
            settings.add_flattened(name.get_ref(), value.get_ref());
        }
        Ok(settings)
    }

    /// Adds `value` under `name`. A table or array adds one setting for each value that it contains.
    fn add_flattened(&mut self, name: &str, value: &DeValue<'_>) {
        let text = match value {
            DeValue::Table(table) => {
                for (key, value) in table {
                    self.add_flattened(&format!("{name}.{}", key.get_ref()), value.get_ref());
                }
                return;
            }
            // Array items, such as the entries of a formula list, all share the array's name.
            DeValue::Array(items) => {
                for item in items {
                    self.add_flattened(name, item.get_ref());
                }
                return;
            }
            DeValue::String(text) => text.trim().to_owned(),
            DeValue::Integer(number) => number.to_string(),
            DeValue::Float(number) => number.to_string(),
            DeValue::Boolean(value) => value.to_string(),
            DeValue::Datetime(time) => time.to_string(),
        };
        self.0.push((name.to_owned(), text));
    }

    /// Returns all values of a setting.
    pub(super) fn get_all<'s>(&'s self, name: &str) -> impl Iterator<Item = &'s str> {
        self.0.iter().filter(move |(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a setting.
    pub(in crate::mandelbrot) fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name).next()
    }
}
