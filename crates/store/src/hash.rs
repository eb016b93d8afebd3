//! Content hashes of files and symlinks.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use sha2::{Digest, Sha256};
use titan_manager::journal::PlacedContent;
use titan_proto::files::BlobId;

/// Bytes read at once.
const READ_BYTES: usize = 256 << 10;

/// Returns the hash of a file's present content.
pub fn hash_of(path: &Path) -> io::Result<BlobId> {
    digest(&File::open(path)?).map(|(blob, _)| blob)
}

/// Returns the 64 hexadecimal digits of a SHA-256.
pub fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns what a symlink with this target counts as.
pub fn symlink_content(target: &[u8]) -> PlacedContent {
    PlacedContent::Symlink(BlobId(Sha256::new().chain_update(b"symlink\0").chain_update(target).finalize().into()))
}

/// Returns the hash of a file's content, and its length in bytes.
pub fn digest(file: &File) -> io::Result<(BlobId, u64)> {
    digest_of(file, file.metadata()?.len())
}

pub fn digest_of(mut file: impl Read, expected_bytes: u64) -> io::Result<(BlobId, u64)> {
    let buffer_bytes = expected_bytes.clamp(1 << 10, READ_BYTES as u64);
    let mut hash = Sha256::new();
    let mut bytes = 0;
    let mut buffer = vec![0; buffer_bytes as usize];
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok((BlobId(hash.finalize().into()), bytes)),
            Ok(length) => {
                bytes += length as u64;
                hash.update(&buffer[..length]);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
