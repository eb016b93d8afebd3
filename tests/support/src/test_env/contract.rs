//! Validates titan's JSON output against the schema documented in `docs/reference/json.md`.
//!
//! In that document, each `### name` heading defines an object, and each `| key | type | description |` row below it
//! defines one key. A type is `string`, `integer`, `number`, `boolean`, `null`, `object NAME`, `list of TYPE`,
//! `map of TYPE`, `"A" "B"` (one of these strings), or several types joined by `or`. `TYPE?` means `TYPE or null`.
//!
//! Every key is required unless its description starts with "only if `KEY`:". An object that is not nested in any other
//! object is top-level. It implicitly has the keys `titan` (the schema version) and `type` (the last dot-separated
//! segment of the object's name).

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value};

/// The schemas of all documented JSON objects.
#[derive(Debug)]
pub struct JsonContract {
    /// The keys of each object, by object name.
    objects: BTreeMap<String, Vec<KeySpec>>,
}

/// The documented name and type of one key.
#[derive(Debug)]
struct KeySpec {
    name: String,
    /// The type as the document writes it, with `?` expanded to `or null`.
    value_type: String,
    /// If set, this key must be present exactly when the boolean key with this name is `true`.
    condition_key: Option<String>,
}

impl JsonContract {
    /// Reads and parses `docs/reference/json.md`.
    pub fn load() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/json.md");
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Self::parse(&text)
    }

    fn parse(text: &str) -> Self {
        let mut objects = BTreeMap::<String, Vec<KeySpec>>::new();
        let mut heading = "";
        for line in text.lines() {
            if line.starts_with('#') {
                heading = line.trim();
            } else if let (Some(cells), Some(name)) = (parse_table_row(line), heading.strip_prefix("### ")) {
                objects.entry(strip_backticks(name)).or_default().push(parse_key(&cells));
            }
        }
        assert!(!objects.is_empty(), "the document describes no object");
        let value_types = objects.values().flatten().flat_map(|key| key.value_type.split(" or "));
        let nested_object_names: Vec<String> =
            value_types.filter_map(|value_type| Some(value_type.split_once("object ")?.1.to_owned())).collect();
        for (name, keys) in objects.iter_mut().filter(|(name, _)| !nested_object_names.contains(name)) {
            let required_key = |key_name: &str, value_type: &str| KeySpec {
                name: key_name.into(),
                value_type: value_type.into(),
                condition_key: None,
            };
            let type_tag = name.rsplit('.').next().unwrap_or(name);
            keys.extend([required_key("titan", "integer"), required_key("type", &format!("\"{type_tag}\""))]);
        }
        Self { objects }
    }

    /// Returns the names of all documented objects.
    pub fn object_names(&self) -> impl Iterator<Item = &str> {
        self.objects.keys().map(String::as_str)
    }

    /// Asserts that a top-level object matches the schema selected by its `type` key.
    #[track_caller]
    pub fn assert_conforms(&self, value: &Value) {
        let type_tag = value["type"].as_str().unwrap_or_else(|| panic!("the object has no type: {value}"));
        assert_eq!(value["titan"], 1, "unexpected schema version: {value}");
        // Task events, map results and export rows all have the type `task`. Only map results have a `seq`, and only
        // export rows have a `label`.
        let name = match type_tag {
            "task" if value.get("seq").is_some() => "map.task",
            "task" if value.get("label").is_some() => "export.task",
            type_tag => type_tag,
        };
        let errors = self.validate_object(name, value, type_tag);
        assert!(errors.is_empty(), "{}\nin {value}", errors.join("\n"));
    }

    /// Returns the errors from validating `value` as the documented object `name`. `location` is the path of `value`,
    /// for error messages.
    fn validate_object(&self, name: &str, value: &Value, location: &str) -> Vec<String> {
        let Some(keys) = self.objects.get(name) else {
            return vec![format!("{location}: the document has no object '{name}'")];
        };
        let Value::Object(object) = value else { return vec![format!("{location}: {value} is not an object")] };
        let unknown_keys = object.keys().filter(|name| keys.iter().all(|key| key.name != **name));
        let mut errors: Vec<String> =
            unknown_keys.map(|key| format!("{location}.{key}: not in the document")).collect();
        errors.extend(keys.iter().flat_map(|key| self.validate_key(key, object, location)));
        errors
    }

    fn validate_key(&self, key: &KeySpec, object: &Map<String, Value>, location: &str) -> Vec<String> {
        let location = format!("{location}.{}", key.name);
        let is_required = key
            .condition_key
            .as_ref()
            .is_none_or(|condition_key| object.get(condition_key) == Some(&Value::Bool(true)));
        match object.get(&key.name) {
            None if is_required => vec![format!("{location}: missing")],
            None => Vec::new(),
            Some(_) if !is_required => vec![format!("{location}: must be absent")],
            Some(value) => self.validate_value(&key.value_type, value, &location),
        }
    }

    /// Returns the validation errors for `value`. The result is empty if any alternative of `value_type` matches.
    fn validate_value(&self, value_type: &str, value: &Value, location: &str) -> Vec<String> {
        let mut all_errors = Vec::new();
        for alternative in value_type.split(" or ") {
            let errors = self.validate_alternative(alternative.trim(), value, location);
            if errors.is_empty() {
                return Vec::new();
            }
            all_errors.extend(errors);
        }
        all_errors
    }

    fn validate_alternative(&self, value_type: &str, value: &Value, location: &str) -> Vec<String> {
        let is_match = match value_type {
            "string" => value.is_string(),
            "integer" => value.is_u64(),
            "number" => value.as_f64().is_some_and(|number| number >= 0.0),
            "boolean" => value.is_boolean(),
            "null" => value.is_null(),
            literals if literals.starts_with('"') => {
                literals.split_whitespace().any(|literal| Some(literal.trim_matches('"')) == value.as_str())
            }
            compound_type => return self.validate_compound(compound_type, value, location),
        };
        if is_match { Vec::new() } else { vec![format!("{location}: expected {value_type}, found {value}")] }
    }

    fn validate_compound(&self, value_type: &str, value: &Value, location: &str) -> Vec<String> {
        let (keyword, rest) = value_type.split_once(' ').unwrap_or((value_type, ""));
        match (keyword, value) {
            ("object", value) => self.validate_object(rest, value, location),
            ("list", Value::Array(items)) => {
                let item_type = rest.trim_start_matches("of ");
                items.iter().flat_map(|item| self.validate_value(item_type, item, &format!("{location}[]"))).collect()
            }
            ("map", Value::Object(items)) => {
                let item_type = rest.trim_start_matches("of ");
                items
                    .iter()
                    .flat_map(|(key, item)| self.validate_value(item_type, item, &format!("{location}.{key}")))
                    .collect()
            }
            ("list" | "map", value) => vec![format!("{location}: expected {value_type}, found {value}")],
            _ => panic!("{location}: cannot parse the documented type '{value_type}'"),
        }
    }
}

/// Splits a table row into cells. Returns `None` for other lines, including a table's header and separator.
fn parse_table_row(line: &str) -> Option<Vec<&str>> {
    line.starts_with("| `").then(|| line.trim_matches('|').split('|').map(str::trim).collect())
}

/// Parses a row of an object's table.
fn parse_key(cells: &[&str]) -> KeySpec {
    let [name, value_type, description] = cells else { panic!("expected key, type and description: {cells:?}") };
    let condition = description.strip_prefix("only if ").map(|rest| rest.split_once(':').expect(description).0);
    KeySpec {
        name: strip_backticks(name),
        value_type: strip_backticks(value_type).replace('?', " or null"),
        condition_key: condition.map(strip_backticks),
    }
}

fn strip_backticks(text: &str) -> String {
    text.replace('`', "")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::JsonContract;

    const DOCUMENT: &str = "### `box`\n\n| Key | Type | Description |\n|---|---|---|\n\
        | `open` | boolean | |\n\
        | `inside` | list of object thing? | only if `open`: the contents |\n\
        ### `thing`\n| `kind` | \"a\" \"b\" | |\n";

    fn validate_box(value: &serde_json::Value) -> Vec<String> {
        JsonContract::parse(DOCUMENT).validate_object("box", value, "box")
    }

    #[test]
    fn validates_objects_against_document() {
        let complete_box = json!({"titan": 1, "type": "box", "open": true, "inside": [{"kind": "b"}]});
        assert!(validate_box(&complete_box).is_empty(), "{:?}", validate_box(&complete_box));
        assert!(validate_box(&json!({"titan": 1, "type": "box", "open": false})).is_empty());
        assert!(validate_box(&json!({"titan": 1, "type": "box", "open": true, "inside": null})).is_empty());
        for invalid_box in [
            json!({"titan": 1, "type": "box", "open": true}),
            json!({"titan": 1, "type": "box", "open": false, "inside": null}),
            json!({"titan": 1, "type": "box", "open": true, "inside": [{"kind": "c"}]}),
            json!({"titan": 1, "type": "box", "open": true, "inside": [{"kind": "a", "more": 1}]}),
            json!({"titan": -1, "type": "box", "open": false}),
            json!({"type": "box", "open": false}),
            json!({"titan": 1, "type": "thing", "open": false}),
            json!({"titan": 1, "type": "box", "open": null}),
            json!({"titan": 1, "type": "box", "open": true, "inside": [{"titan": 1, "kind": "a"}]}),
        ] {
            assert!(!validate_box(&invalid_box).is_empty(), "{invalid_box}");
        }
    }
}
