//! Generates a value of any type that serde can deserialize.
//!
//! Unlike bolero's `TypeGenerator`, this needs no derive on the types under test, so new message types are covered
//! automatically.

use std::cell::Cell;

use serde::de::value::{Error as ValueError, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IntoDeserializer, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

use crate::draw;

/// Exclusive upper bound on the length of most sequences.
const SHORT_LENGTH_LIMIT: usize = 4;
/// Exclusive upper bound on the length of the occasional long sequence.
const LONG_LENGTH_LIMIT: usize = 200;
/// A sequence inside this many others is empty, so that the values of recursive types are finite.
const MAX_SEQUENCE_DEPTH: usize = 5;

thread_local! {
    static SEQUENCE_DEPTH: Cell<usize> = const { Cell::new(0) };
}

/// Maximum number of attempts to generate a value that passes the type's validation.
const MAX_ATTEMPTS: usize = 10_000;

/// Generates a random value of type `T`.
///
/// # Panics
/// Panics if `T` rejects every generated value.
pub fn value<T: DeserializeOwned>() -> T {
    SEQUENCE_DEPTH.set(0);
    // Derived `Deserialize` impls accept any value of the right shape, but some field types validate their input. For
    // example, a `Duration` can overflow.
    let mut attempts = (0..MAX_ATTEMPTS).map(|_| T::deserialize(RandomDeserializer));
    attempts.find_map(Result::ok).expect("the type should accept at least one generated value")
}

/// A deserializer that produces random data in whatever shape the type requests.
struct RandomDeserializer;

fn random_length() -> usize {
    draw::below(if draw::one_in(50) { LONG_LENGTH_LIMIT } else { SHORT_LENGTH_LIMIT })
}

fn random_text() -> String {
    (0..random_length()).map(|_| draw::pick(&['a', '/', '.', '\0', '\u{1b}', '\u{e4}', '\u{1f600}'])).collect()
}

/// Defines a `Deserializer` method for each numeric type.
macro_rules! deserialize_numbers {
    ($($method:ident $visit:ident $number_type:ty,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
            visitor.$visit(draw::number() as $number_type)
        }
    )*};
}

impl<'de> Deserializer<'de> for RandomDeserializer {
    type Error = ValueError;

    deserialize_numbers! {
        deserialize_i8 visit_i8 i8,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
        deserialize_u8 visit_u8 u8,
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64,
        deserialize_f32 visit_f32 f32,
        deserialize_f64 visit_f64 f64,
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ValueError> {
        // Types that rely on a self-describing format do not request a shape, so no value can be generated for them.
        Err(ValueError::custom("a type that doesn't say what it is"))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_bool(draw::one_in(2))
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_char(draw::pick(&['a', '\0', '\u{1f600}']))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_string(random_text())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_byte_buf(draw::bytes(LONG_LENGTH_LIMIT))
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        if draw::one_in(2) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        let depth = SEQUENCE_DEPTH.replace(SEQUENCE_DEPTH.get() + 1);
        let result =
            visitor.visit_seq(RandomItems { remaining: if depth < MAX_SEQUENCE_DEPTH { random_length() } else { 0 } });
        SEQUENCE_DEPTH.set(depth);
        result
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_seq(RandomItems { remaining: len })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ValueError> {
        visitor.visit_map(RandomItems { remaining: random_length() })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        visitor.visit_enum(RandomVariant(draw::below(variants.len()) as u32))
    }

    forward_to_deserialize_any! { identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Provides a fixed number of random sequence elements or map entries.
struct RandomItems {
    remaining: usize,
}

impl<'de> SeqAccess<'de> for RandomItems {
    type Error = ValueError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, ValueError> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(RandomDeserializer).map(Some)
    }
}

impl<'de> MapAccess<'de> for RandomItems {
    type Error = ValueError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, ValueError> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ValueError> {
        seed.deserialize(RandomDeserializer)
    }
}

/// Selects the enum variant with this index, and provides random data for its fields.
struct RandomVariant(u32);

impl<'de> EnumAccess<'de> for RandomVariant {
    type Error = ValueError;
    type Variant = RandomDeserializer;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, RandomDeserializer), ValueError> {
        let index: U32Deserializer<ValueError> = self.0.into_deserializer();
        Ok((seed.deserialize(index)?, RandomDeserializer))
    }
}

impl<'de> VariantAccess<'de> for RandomDeserializer {
    type Error = ValueError;

    fn unit_variant(self) -> Result<(), ValueError> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, ValueError> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, ValueError> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ValueError> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    enum SampleEnum {
        Unit,
        Newtype(u8),
        Tuple(bool, Option<String>),
        Struct { list: Vec<[u8; 2]>, text: String },
    }

    #[test]
    fn generates_every_variant() {
        let variants: HashSet<_> = (0..1_000).map(|_| discriminant(&value::<SampleEnum>())).collect();
        assert_eq!(variants.len(), 4);
    }
}
