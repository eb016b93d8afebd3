//! Bytes as text, for values that are stored as JSON: a string where they are UTF-8, and base64 otherwise. A field uses this with
//! `#[serde(with = "as_text")]`.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{DeserializeOwned, Error, MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Key of the object that stands for bytes that aren't UTF-8.
const BASE64: &str = "base64";

/// Writes a value that holds bytes.
pub fn serialize<T: AsText, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_text().serialize(serializer)
}

/// Reads a value that holds bytes.
pub fn deserialize<'de, T: AsText, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::Text::deserialize(deserializer).map(T::of_text)
}

/// A value that holds bytes, such as a path or a list of words.
pub trait AsText {
    /// The value, with [`Text`] in place of bytes.
    type Text: Serialize + DeserializeOwned;

    /// Converts it for writing.
    fn to_text(&self) -> Self::Text;

    /// Converts it back.
    fn of_text(text: Self::Text) -> Self;
}

/// Bytes that are written as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Text(pub Vec<u8>);

impl AsText for Vec<u8> {
    type Text = Text;

    fn to_text(&self) -> Text {
        Text(self.clone())
    }

    fn of_text(text: Text) -> Self {
        text.0
    }
}

impl AsText for PathBuf {
    type Text = Text;

    fn to_text(&self) -> Text {
        Text(self.as_os_str().as_bytes().to_vec())
    }

    fn of_text(text: Text) -> Self {
        Self::from(OsString::from_vec(text.0))
    }
}

impl<T: AsText> AsText for Vec<T> {
    type Text = Vec<T::Text>;

    fn to_text(&self) -> Self::Text {
        self.iter().map(T::to_text).collect()
    }

    fn of_text(text: Self::Text) -> Self {
        text.into_iter().map(T::of_text).collect()
    }
}

impl<T: AsText> AsText for Option<T> {
    type Text = Option<T::Text>;

    fn to_text(&self) -> Self::Text {
        self.as_ref().map(T::to_text)
    }

    fn of_text(text: Self::Text) -> Self {
        text.map(T::of_text)
    }
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return serializer.serialize_bytes(&self.0);
        }
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => {
                let mut object = serializer.serialize_map(Some(1))?;
                object.serialize_entry(BASE64, &STANDARD.encode(&self.0))?;
                object.end()
            }
        }
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_any(TextVisitor),
            false => deserializer.deserialize_byte_buf(TextVisitor),
        }
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = Text;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, or an object with a 'base64' key")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Text, E> {
        Ok(Text(text.as_bytes().to_vec()))
    }

    fn visit_string<E: Error>(self, text: String) -> Result<Text, E> {
        Ok(Text(text.into_bytes()))
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Text, E> {
        Ok(Text(bytes.to_vec()))
    }

    fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Text, E> {
        Ok(Text(bytes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Text, A::Error> {
        let (key, text): (String, String) = object.next_entry()?.ok_or_else(|| A::Error::missing_field(BASE64))?;
        match STANDARD.decode(text) {
            Ok(bytes) if key == BASE64 => Ok(Text(bytes)),
            _ => Err(A::Error::custom("invalid base64")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Words(#[serde(with = "crate::as_text")] Vec<Option<Vec<u8>>>);

    #[test]
    fn bytes_are_text_where_they_can_be() {
        let words = Words(vec![Some(b"a b".to_vec()), None, Some(vec![0xff, b'a'])]);
        let text = serde_json::to_string(&words).unwrap();
        assert_eq!(text, r#"["a b",null,{"base64":"/2E="}]"#);
        assert_eq!(serde_json::from_str::<Words>(&text).unwrap(), words);
        assert!(serde_json::from_str::<Words>(r#"[{"base64":"?"}]"#).is_err());
    }
}
