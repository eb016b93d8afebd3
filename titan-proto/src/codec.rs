//! Message ↔ bytes. The only module that knows the encodings, bincode and postcard, so that each can be exchanged in one place.
//!
//! bincode 2 without a limit lets a length in the input abort the process, and it accepts input with bytes left over.
//! So every decoding here has a limit, and all input must be consumed.

use std::fmt::Display;

use bincode::config::{self, Configuration, Fixint, Limit, LittleEndian};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Longest encoded message, in bytes. The parameters of a kernel are the largest thing in any message.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Longest value in a file of titan's own, in bytes.
pub const MAX_LONG_BYTES: usize = 1 << 30;

/// Reason why a message can't be encoded, or bytes can't be decoded.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum CodecError {
    /// The message is longer than it may be.
    #[error("cannot encode a message within the limit of {max_bytes} bytes: {cause}")]
    Encode { max_bytes: usize, cause: String },
    /// The bytes aren't a message of this version.
    #[error("cannot decode a message of {bytes} bytes: {cause}")]
    Decode { bytes: usize, cause: String },
    /// More bytes follow a complete message.
    #[error("{extra} unexpected bytes after the end of a message")]
    Trailing { extra: usize },
}

const fn config<const MAX_BYTES: usize>() -> Configuration<LittleEndian, Fixint, Limit<MAX_BYTES>> {
    config::standard().with_little_endian().with_fixed_int_encoding().with_limit::<MAX_BYTES>()
}

/// Returns an encoded value if it has at most `max_bytes`. The encoders themselves know no limit.
fn bounded(max_bytes: usize, encoded: Result<Vec<u8>, impl Display>) -> Result<Vec<u8>, CodecError> {
    match encoded {
        Ok(bytes) if bytes.len() <= max_bytes => Ok(bytes),
        Ok(bytes) => Err(CodecError::Encode { max_bytes, cause: format!("the message is {} bytes long", bytes.len()) }),
        Err(error) => Err(CodecError::Encode { max_bytes, cause: error.to_string() }),
    }
}

/// Returns a decoded value if `bytes` has nothing after it.
fn whole<T>(bytes: &[u8], decoded: Result<(T, usize), impl Display>) -> Result<T, CodecError> {
    match decoded {
        Ok((value, used)) if used == bytes.len() => Ok(value),
        Ok((_, used)) => Err(CodecError::Trailing { extra: bytes.len() - used }),
        Err(error) => Err(CodecError::Decode { bytes: bytes.len(), cause: error.to_string() }),
    }
}

/// Encodes a message.
///
/// # Errors
/// The message is longer than [`MAX_MESSAGE_BYTES`].
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, CodecError> {
    bounded(MAX_MESSAGE_BYTES, bincode::serde::encode_to_vec(message, config::<MAX_MESSAGE_BYTES>()))
}

/// Decodes a message.
///
/// # Errors
/// The bytes are no such message, or more bytes follow it.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, bincode::serde::decode_from_slice(bytes, config::<MAX_MESSAGE_BYTES>()))
}

/// Encodes a value for a file of titan's own.
///
/// # Errors
/// The value is longer than [`MAX_LONG_BYTES`].
pub fn encode_long<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    bounded(MAX_LONG_BYTES, bincode::serde::encode_to_vec(value, config::<MAX_LONG_BYTES>()))
}

/// Decodes a value that [`encode_long`] has encoded. Only for bytes whose checksum was right, because lengths in them are believed.
///
/// # Errors
/// The bytes are no such value, or more bytes follow it.
pub fn decode_long<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, bincode::serde::decode_from_slice(bytes, config::<MAX_LONG_BYTES>()))
}

/// Decodes a value that [`encode_long`] has encoded, and allocates at most `MAX_BYTES` whatever lengths it claims.
///
/// # Errors
/// The bytes are no such value, or more bytes follow it.
pub fn decode_limited<T: DeserializeOwned, const MAX_BYTES: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, bincode::serde::decode_from_slice(bytes, config::<MAX_BYTES>()))
}

/// Encodes a value as [`encode`] does, but with numbers only as long as they need to be. This takes a third of the
/// bytes and more time. It is for values that are kept in great numbers.
///
/// # Errors
/// The value is longer than [`MAX_MESSAGE_BYTES`].
pub fn encode_compact<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    bounded(MAX_MESSAGE_BYTES, postcard::to_allocvec(value))
}

/// Decodes a value that [`encode_compact`] has encoded.
///
/// # Errors
/// The bytes are no such value, or more bytes follow it.
pub fn decode_compact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    whole(bytes, postcard::take_from_bytes(bytes).map(|(value, rest)| (value, bytes.len() - rest.len())))
}
