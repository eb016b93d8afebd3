//! Formats JSON Lines output. Every object is tagged with the schema version and its type.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Map, Value, json};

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

/// Like [`format_line`], but appends the line to `lines` without building a [`Value`] first.
///
/// # Panics
/// `body` does not serialize as an object.
pub fn push_line(lines: &mut Vec<u8>, object_type: &str, body: &impl Serialize) {
    #[derive(Serialize)]
    struct TaggedObject<'a, T> {
        titan: u32,
        r#type: &'a str,
        #[serde(flatten)]
        body: &'a T,
    }
    let object = TaggedObject { titan: SCHEMA_VERSION, r#type: object_type, body };
    serde_json::to_writer(&mut *lines, &object).expect("the body is an object");
    lines.push(b'\n');
}

/// Converts bytes to a JSON string if they are UTF-8, and to a `{"base64": …}` object otherwise.
pub fn bytes_to_json(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).map_or_else(|_| json!({ "base64": STANDARD.encode(bytes) }), Value::from)
}

/// Formats a Unix time as an RFC 3339 timestamp. Returns `None` if the time is out of range.
pub fn format_timestamp(unix_ms: u64) -> Option<String> {
    UNIX_EPOCH
        .checked_add(Duration::from_millis(unix_ms))
        .map(|time| humantime::format_rfc3339_millis(time).to_string())
}

#[cfg(test)]
mod tests {
    #[test]
    fn line_includes_schema_version_and_type() {
        assert_eq!(super::format_line("x", serde_json::json!({"a": 1})), r#"{"a":1,"titan":1,"type":"x"}"#);
    }
}
