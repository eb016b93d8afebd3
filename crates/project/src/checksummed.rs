//! Files that hold one encoded value and its CRC-32.

use std::path::Path;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;
use titan_proto::codec;

/// Writes `value` to a file, prefixed with its CRC-32.
pub(crate) fn write_checksummed(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = codec::encode_large(value).map_err(io::Error::other)?;
    titan_fs::replace_shared_file(path, &[&crc32fast::hash(&bytes).to_le_bytes()[..], &bytes].concat())
}

/// Reads a file written by [`write_checksummed`]. Returns `None` if it is missing or damaged.
pub(crate) fn read_checksummed<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = fs::read(path).ok()?;
    let (_, payload) =
        bytes.split_first_chunk().filter(|(crc, payload)| crc32fast::hash(payload).to_le_bytes() == **crc)?;
    codec::decode_large(payload).ok()
}
