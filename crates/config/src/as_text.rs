//! Serde adapter for byte strings and paths that are stored as JSON. Use it with `#[serde(with = "as_text")]`.
//!
//! Valid UTF-8 is serialized as a string, and anything else as `{"base64": "…"}`. Binary formats store the raw bytes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeOwned, Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use titan_proto::files::LocalPath;

/// Key of the JSON object that holds non-UTF-8 bytes.
const BASE64_KEY: &str = "base64";

/// Serializes `value` in its text representation.
pub fn serialize<T: AsText, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_text().serialize(serializer)
}

/// Deserializes a value from its text representation.
pub fn deserialize<'de, T: AsText, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::Text::deserialize(deserializer).map(T::from_text)
}

/// A type that contains byte strings, such as a path or a list of arguments.
pub trait AsText {
    /// The serializable form of this type, in which each byte string is replaced by [`TextBytes`].
    type Text: Serialize + DeserializeOwned;

    /// Converts the value to its serializable form.
    fn to_text(&self) -> Self::Text;

    /// Converts the serializable form back to a value.
    fn from_text(text: Self::Text) -> Self;
}

/// A byte string that human-readable formats store as a string or as base64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextBytes(pub Vec<u8>);

impl AsText for Vec<u8> {
    type Text = TextBytes;

    fn to_text(&self) -> TextBytes {
        TextBytes(self.clone())
    }

    fn from_text(text: TextBytes) -> Self {
        text.0
    }
}

impl AsText for PathBuf {
    type Text = TextBytes;

    fn to_text(&self) -> TextBytes {
        TextBytes(self.as_os_str().as_bytes().to_vec())
    }

    fn from_text(text: TextBytes) -> Self {
        Self::from(OsString::from_vec(text.0))
    }
}

impl AsText for LocalPath {
    type Text = TextBytes;

    fn to_text(&self) -> TextBytes {
        TextBytes(self.to_vec())
    }

    fn from_text(text: TextBytes) -> Self {
        Self::new(text.0)
    }
}

impl<T: AsText> AsText for Vec<T> {
    type Text = Vec<T::Text>;

    fn to_text(&self) -> Self::Text {
        self.iter().map(T::to_text).collect()
    }

    fn from_text(text: Self::Text) -> Self {
        text.into_iter().map(T::from_text).collect()
    }
}

impl<T: AsText + Ord> AsText for BTreeSet<T> {
    type Text = Vec<T::Text>;

    fn to_text(&self) -> Self::Text {
        self.iter().map(T::to_text).collect()
    }

    fn from_text(text: Self::Text) -> Self {
        text.into_iter().map(T::from_text).collect()
    }
}

impl<T: AsText> AsText for Option<T> {
    type Text = Option<T::Text>;

    fn to_text(&self) -> Self::Text {
        self.as_ref().map(T::to_text)
    }

    fn from_text(text: Self::Text) -> Self {
        text.map(T::from_text)
    }
}

impl Serialize for TextBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(&self.0);
        }
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => {
                let mut map = serializer.serialize_map(Some(1))?;
                map.serialize_entry(BASE64_KEY, &STANDARD.encode(&self.0))?;
                map.end()
            }
        }
    }
}

impl<'de> Deserialize<'de> for TextBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(TextVisitor)
        } else {
            deserializer.deserialize_byte_buf(TextVisitor)
        }
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = TextBytes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, or an object with a 'base64' key")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<TextBytes, E> {
        Ok(TextBytes(text.as_bytes().to_vec()))
    }

    fn visit_string<E: Error>(self, text: String) -> Result<TextBytes, E> {
        Ok(TextBytes(text.into_bytes()))
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<TextBytes, E> {
        Ok(TextBytes(bytes.to_vec()))
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<TextBytes, E> {
        Ok(TextBytes(bytes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<TextBytes, A::Error> {
        let (key, encoded): (String, String) = map.next_entry()?.ok_or_else(|| A::Error::missing_field(BASE64_KEY))?;
        match STANDARD.decode(encoded) {
            Ok(bytes) if key == BASE64_KEY => Ok(TextBytes(bytes)),
            _ => Err(A::Error::custom("invalid base64")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OptionalArgs(#[serde(with = "crate::as_text")] Vec<Option<Vec<u8>>>);

    #[test]
    fn utf8_is_serialized_as_string_and_other_bytes_as_base64() {
        let args = OptionalArgs(vec![Some(b"a b".to_vec()), None, Some(vec![0xff, b'a'])]);
        let json = serde_json::to_string(&args).unwrap();
        assert_eq!(json, r#"["a b",null,{"base64":"/2E="}]"#);
        assert_eq!(serde_json::from_str::<OptionalArgs>(&json).unwrap(), args);
        assert!(serde_json::from_str::<OptionalArgs>(r#"[{"base64":"?"}]"#).is_err());
    }
}
