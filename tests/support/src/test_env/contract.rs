//! Checks titan's JSON against its contract: reads `docs/reference/json.md`, and compares objects with what it says.
//!
//! Each heading `### name` begins an object; each row `| key | type | description |` of the table below it is
//! one of its keys. A type is `string`, `integer`, `number`, `boolean`, `null`, `object NAME`, `list of TYPE`,
//! `map of TYPE`, `"A" "B"` (one of these texts), or several with `or` between. `TYPE?` means `TYPE or null`.
//!
//! Every key is required, unless its description starts with "only if `KEY`:". An object that no other object
//! contains is top-level: it also has `titan`, and a `type` that is the last segment of its name. Each key under
//! `## Legacy keys` must accompany its current key and match it.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value};

/// All objects that the document describes.
#[derive(Debug)]
pub struct Contract {
    objects: BTreeMap<String, Vec<Key>>,
    legacy: Vec<LegacyKey>,
}

/// A key of an object.
#[derive(Debug)]
struct Key {
    name: String,
    kind: String,
    /// Name of a boolean key: this key is there if and only if that one is true.
    only_when: Option<String>,
}

/// An old name that is emitted together with the current one.
#[derive(Debug)]
struct LegacyKey {
    object: String,
    name: String,
    current: String,
    /// Legacy values that differ, by current value.
    values: BTreeMap<String, Value>,
}

impl LegacyKey {
    fn problem(&self, object: &Map<String, Value>, at: &str) -> Option<String> {
        let renamed = |value: &Value| self.values.get(value.as_str()?);
        let expected = object.get(&self.current).map(|value| renamed(value).unwrap_or(value));
        let found = object.get(&self.name);
        (found != expected).then(|| format!("{at}.{}: expected {expected:?}, found {found:?}", self.name))
    }
}

impl Contract {
    /// Reads the document.
    pub fn read() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/json.md");
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Self::parse(&text)
    }

    fn parse(text: &str) -> Self {
        let mut objects = BTreeMap::<String, Vec<Key>>::new();
        let mut legacy = Vec::new();
        let mut heading = "";
        for line in text.lines() {
            if line.starts_with('#') {
                heading = line.trim();
            } else if let Some(cells) = cells(line) {
                if let Some(name) = heading.strip_prefix("### ") {
                    objects.entry(plain(name)).or_default().push(key(&cells));
                } else if heading == "## Legacy keys" {
                    legacy.push(legacy_key(&cells));
                }
            }
        }
        assert!(!objects.is_empty(), "the document describes no object");
        let kinds = objects.values().flatten().flat_map(|key| key.kind.split(" or "));
        let nested: Vec<String> = kinds.filter_map(|kind| Some(kind.split_once("object ")?.1.to_owned())).collect();
        for (name, keys) in objects.iter_mut().filter(|(name, _)| !nested.contains(name)) {
            let required = |name: &str, kind: &str| Key { name: name.into(), kind: kind.into(), only_when: None };
            let kind = name.rsplit('.').next().unwrap_or(name);
            keys.extend([required("titan", "integer"), required("type", &format!("\"{kind}\""))]);
        }
        for LegacyKey { object, name, current, .. } in &legacy {
            let is_described = objects.get(object).is_some_and(|keys| keys.iter().any(|key| key.name == *current));
            assert!(is_described, "legacy key '{name}': the document has no {object}.{current}");
        }
        Self { objects, legacy }
    }

    /// Names of all objects that the document describes.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.objects.keys().map(String::as_str)
    }

    /// Compares an object from a line of titan's output with the description that its `type` names.
    #[track_caller]
    pub fn check(&self, value: &Value) {
        let kind = value["type"].as_str().unwrap_or_else(|| panic!("an object without type: {value}"));
        assert_eq!(value["titan"], 1, "the version: {value}");
        // Events, results of a map and rows of an export all have the type `task`. Those of a map have a `seq`, those of an export a
        // `label`.
        let name = match kind {
            "task" if value.get("seq").is_some() => "map.task",
            "task" if value.get("label").is_some() => "export.task",
            kind => kind,
        };
        let problems = self.problems_of_object(name, value, kind);
        assert!(problems.is_empty(), "{}\nin {value}", problems.join("\n"));
    }

    fn problems_of_object(&self, name: &str, value: &Value, at: &str) -> Vec<String> {
        let Some(keys) = self.objects.get(name) else {
            return vec![format!("{at}: the document has no object '{name}'")];
        };
        let Value::Object(object) = value else { return vec![format!("{at}: {value} is no object")] };
        let legacy = || self.legacy.iter().filter(|key| key.object == name);
        let known = || keys.iter().map(|key| &key.name).chain(legacy().map(|key| &key.name));
        let unknown = object.keys().filter(|key| !known().any(|known| known == *key));
        let mut problems: Vec<String> = unknown.map(|key| format!("{at}.{key}: not in the document")).collect();
        problems.extend(keys.iter().flat_map(|key| self.problems_of_key(key, object, at)));
        problems.extend(legacy().filter_map(|key| key.problem(object, at)));
        problems
    }

    fn problems_of_key(&self, key: &Key, object: &Map<String, Value>, at: &str) -> Vec<String> {
        let at = format!("{at}.{}", key.name);
        let is_due = key.only_when.as_ref().is_none_or(|other| object.get(other) == Some(&Value::Bool(true)));
        match object.get(&key.name) {
            None if is_due => vec![format!("{at}: missing")],
            None => Vec::new(),
            Some(_) if !is_due => vec![format!("{at}: has no place here")],
            Some(value) => self.problems_of_value(&key.kind, value, &at),
        }
    }

    /// Lists what is wrong with a value for a type. Empty if one of the type's alternatives fits.
    fn problems_of_value(&self, kind: &str, value: &Value, at: &str) -> Vec<String> {
        let mut all = Vec::new();
        for alternative in kind.split(" or ") {
            let problems = self.problems_of_alternative(alternative.trim(), value, at);
            if problems.is_empty() {
                return Vec::new();
            }
            all.extend(problems);
        }
        all
    }

    fn problems_of_alternative(&self, kind: &str, value: &Value, at: &str) -> Vec<String> {
        let fits = match kind {
            "string" => value.is_string(),
            "integer" => value.is_u64(),
            "number" => value.as_f64().is_some_and(|number| number >= 0.0),
            "boolean" => value.is_boolean(),
            "null" => value.is_null(),
            texts if texts.starts_with('"') => {
                texts.split_whitespace().any(|text| Some(text.trim_matches('"')) == value.as_str())
            }
            nested => return self.problems_of_nested(nested, value, at),
        };
        if fits { Vec::new() } else { vec![format!("{at}: {value} is no {kind}")] }
    }

    fn problems_of_nested(&self, kind: &str, value: &Value, at: &str) -> Vec<String> {
        let (word, rest) = kind.split_once(' ').unwrap_or((kind, ""));
        match (word, value) {
            ("object", value) => self.problems_of_object(rest, value, at),
            ("list", Value::Array(items)) => {
                let of = rest.trim_start_matches("of ");
                items.iter().flat_map(|item| self.problems_of_value(of, item, &format!("{at}[]"))).collect()
            }
            ("map", Value::Object(items)) => {
                let of = rest.trim_start_matches("of ");
                items.iter().flat_map(|(key, item)| self.problems_of_value(of, item, &format!("{at}.{key}"))).collect()
            }
            ("list" | "map", value) => vec![format!("{at}: {value} is no {kind}")],
            _ => panic!("{at}: the document's type '{kind}' can't be read"),
        }
    }
}

/// Splits a table row into cells. Returns None for other lines, including a table's header and separator.
fn cells(line: &str) -> Option<Vec<&str>> {
    line.starts_with("| `").then(|| line.trim_matches('|').split('|').map(str::trim).collect())
}

/// Reads a row of an object's table.
fn key(cells: &[&str]) -> Key {
    let [name, kind, description] = cells else { panic!("expected key, type and description: {cells:?}") };
    let condition = description.strip_prefix("only if ").map(|rest| rest.split_once(':').expect(description).0);
    Key { name: plain(name), kind: plain(kind).replace('?', " or null"), only_when: condition.map(plain) }
}

/// Reads a row of the table of legacy keys.
fn legacy_key(cells: &[&str]) -> LegacyKey {
    let [object, name, current, values] = cells else { panic!("expected four columns: {cells:?}") };
    let pairs = values.split_terminator(", ").map(|pair| pair.split_once(" for ").expect(values));
    let values = pairs.map(|(legacy, current)| (current.to_owned(), Value::from(legacy))).collect();
    LegacyKey { object: plain(object), name: plain(name), current: plain(current), values }
}

fn plain(text: &str) -> String {
    text.replace('`', "")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Contract;

    const DOCUMENT: &str = "### `box`\n\n| Key | Type | Description |\n|---|---|---|\n\
        | `open` | boolean | |\n\
        | `inside` | list of object thing? | only if `open`: the contents |\n\
        ### `thing`\n| `kind` | \"a\" \"b\" | |\n";

    fn problems(value: &serde_json::Value) -> Vec<String> {
        Contract::parse(DOCUMENT).problems_of_object("box", value, "box")
    }

    #[test]
    fn an_object_is_as_the_document_says_or_it_is_told_why_not() {
        let full = json!({"titan": 1, "type": "box", "open": true, "inside": [{"kind": "b"}]});
        assert!(problems(&full).is_empty(), "{:?}", problems(&full));
        assert!(problems(&json!({"titan": 1, "type": "box", "open": false})).is_empty());
        assert!(problems(&json!({"titan": 1, "type": "box", "open": true, "inside": null})).is_empty());
        for wrong in [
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
            assert!(!problems(&wrong).is_empty(), "{wrong}");
        }
    }

    #[test]
    fn a_legacy_key_is_required_and_matches_its_current_key() {
        let contract = Contract::parse(&format!("{DOCUMENT}## Legacy keys\n| `thing` | `sort` | `kind` | x for a |\n"));
        let is_valid = |value| contract.problems_of_object("thing", &value, "thing").is_empty();
        assert!(is_valid(json!({"kind": "a", "sort": "x"})));
        assert!(is_valid(json!({"kind": "b", "sort": "b"})));
        assert!(!is_valid(json!({"kind": "a"})));
        assert!(!is_valid(json!({"sort": "x"})));
        assert!(!is_valid(json!({"kind": "a", "sort": "a"})));
        assert!(!is_valid(json!({"kind": "b", "sort": "x"})));
    }
}
