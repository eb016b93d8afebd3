//! Formats JSON Lines output. Every object is tagged with the schema version and its type.

use serde_json::{Map, Value};

/// Version of the schema in `docs/reference/json.md`. Within a version, keys may be added but never removed or changed.
const SCHEMA_VERSION: u32 = 1;

/// Adds the schema version and the type to `body`, and serializes it as a single line.
pub fn format_line(object_type: &str, body: Value) -> String {
    let mut object = Map::new();
    object.insert("titan".to_owned(), SCHEMA_VERSION.into());
    object.insert("type".to_owned(), object_type.into());
    if let Value::Object(body) = body {
        object.extend(body);
    }
    Value::Object(object).to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn line_includes_schema_version_and_type() {
        assert_eq!(super::format_line("x", serde_json::json!({"a": 1})), r#"{"a":1,"titan":1,"type":"x"}"#);
    }
}
