//! Serializes and deserializes messages. Only this module uses bincode and postcard, so either can be replaced in one
//! place.
//!
//! By default, bincode 2 trusts length prefixes, so a corrupt one can abort the process with a huge allocation. It also
//! ignores trailing bytes. The decoders in this module therefore set a size limit and require all input to be consumed.

use std::fmt::Display;

use bincode::config::{self, Configuration, Fixint, Limit, LittleEndian};
use postcard::{DecodeError, DeserializerError};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum length of an encoded message. Kernel parameters are the largest part of any message.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Maximum length of a value that is encoded with [`encode_large`].
pub const MAX_LARGE_VALUE_BYTES: usize = 1 << 30;
/// The messages that every task causes fit in this many bytes, so encoding them needs only one allocation.
const INITIAL_MESSAGE_CAPACITY_BYTES: usize = 128;

/// An error from encoding or decoding a message.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum CodecError {
    /// The message exceeds the size limit.
    #[error("cannot encode a message within the limit of {max_bytes} bytes: {cause}")]
    Encode { max_bytes: usize, cause: String },
    /// The input is not a valid message in this protocol version.
    #[error("cannot decode a message of {input_len} bytes: {cause}")]
    Decode { input_len: usize, cause: String },
    /// The input continues after a complete message.
    #[error("{extra_bytes} unexpected bytes after the end of a message")]
    TrailingBytes { extra_bytes: usize },
}

const fn bincode_config<const MAX_BYTES: usize>() -> Configuration<LittleEndian, Fixint, Limit<MAX_BYTES>> {
    config::standard().with_little_endian().with_fixed_int_encoding().with_limit::<MAX_BYTES>()
}

/// Rejects an encoded value that exceeds `max_bytes`. The encoders do not enforce a limit themselves.
fn enforce_size_limit(max_bytes: usize, encoded: Result<Vec<u8>, impl Display>) -> Result<Vec<u8>, CodecError> {
    match encoded {
        Ok(bytes) if bytes.len() <= max_bytes => Ok(bytes),
        Ok(bytes) => Err(CodecError::Encode { max_bytes, cause: format!("the message is {} bytes long", bytes.len()) }),
        Err(error) => Err(CodecError::Encode { max_bytes, cause: error.to_string() }),
    }
}

/// Rejects a decoded value if the decoder did not consume all of `bytes`.
///
/// `decoded` holds the value and the number of bytes that the decoder consumed.
fn reject_trailing_bytes<T>(bytes: &[u8], decoded: Result<(T, usize), impl Display>) -> Result<T, CodecError> {
    match decoded {
        Ok((value, consumed_bytes)) if consumed_bytes == bytes.len() => Ok(value),
        Ok((_, consumed_bytes)) => Err(CodecError::TrailingBytes { extra_bytes: bytes.len() - consumed_bytes }),
        Err(error) => Err(CodecError::Decode { input_len: bytes.len(), cause: error.to_string() }),
    }
}

/// Encodes a message.
///
/// # Errors
/// Fails if the encoded message exceeds [`MAX_MESSAGE_BYTES`].
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::with_capacity(INITIAL_MESSAGE_CAPACITY_BYTES);
    let result = bincode::serde::encode_into_std_write(message, &mut bytes, bincode_config::<MAX_MESSAGE_BYTES>());
    enforce_size_limit(MAX_MESSAGE_BYTES, result.map(|_| bytes))
}

/// Decodes a message.
///
/// # Errors
/// Fails if the input is malformed or has trailing bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    reject_trailing_bytes(bytes, bincode::serde::decode_from_slice(bytes, bincode_config::<MAX_MESSAGE_BYTES>()))
}

/// Encodes a value that may exceed the message size limit, such as the content of an internal file.
///
/// # Errors
/// Fails if the encoded value exceeds [`MAX_LARGE_VALUE_BYTES`].
pub fn encode_large<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    enforce_size_limit(
        MAX_LARGE_VALUE_BYTES,
        bincode::serde::encode_to_vec(value, bincode_config::<MAX_LARGE_VALUE_BYTES>()),
    )
}

/// Decodes the output of [`encode_large`].
///
/// Verify the input's checksum first: a corrupt length prefix can allocate up to [`MAX_LARGE_VALUE_BYTES`].
///
/// # Errors
/// Fails if the input is malformed or has trailing bytes.
pub fn decode_large<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    reject_trailing_bytes(bytes, bincode::serde::decode_from_slice(bytes, bincode_config::<MAX_LARGE_VALUE_BYTES>()))
}

/// Decodes the output of [`encode_large`], allocating at most `MAX_BYTES` regardless of its length prefixes.
///
/// # Errors
/// Fails if the input is malformed or has trailing bytes.
pub fn decode_limited<T: DeserializeOwned, const MAX_BYTES: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    reject_trailing_bytes(bytes, bincode::serde::decode_from_slice(bytes, bincode_config::<MAX_BYTES>()))
}

/// Encodes a value with variable-length integers.
///
/// This is slower than [`encode`], but the output is about a third of the size. Use it for values of which many
/// instances are stored.
///
/// # Errors
/// Fails if the encoded value exceeds [`MAX_MESSAGE_BYTES`].
pub fn encode_compact<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    enforce_size_limit(MAX_MESSAGE_BYTES, postcard::to_vec(value))
}

/// Decodes the output of [`encode_compact`].
///
/// # Errors
/// Fails if the input is malformed or has trailing bytes.
pub fn decode_compact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let decoded = match postcard::take_from_bytes(bytes) {
        Ok((value, rest)) => Ok((value, bytes.len() - rest.len())),
        // postcard displays its errors as the names of their variants, such as "Pop".
        Err(DeserializerError::Decode(DecodeError::Pop(_))) => Err("unexpected end of input"),
        Err(_) => Err("invalid value"),
    };
    reject_trailing_bytes(bytes, decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compact_decoding_error_names_its_cause() {
        let error = |bytes: &[u8]| decode_compact::<(u32, bool)>(bytes).unwrap_err().to_string();
        assert_eq!(error(&[0xac, 0x02]), "cannot decode a message of 2 bytes: unexpected end of input");
        assert_eq!(error(&[0xac, 0x02, 7]), "cannot decode a message of 3 bytes: invalid value");
    }
}
