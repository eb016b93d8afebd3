//! Content hashes of files and symlinks.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use sha2::{Digest, Sha256};
use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// Hashes the current contents of the file at `path`.
pub fn hash_file(path: &Path) -> io::Result<BlobId> {
    hash_open_file(&File::open(path)?).map(|(hash, _)| hash)
}

/// Returns the SHA-256 of `bytes` as 64 hexadecimal digits.
pub fn sha256_hex(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the value that identifies a symlink's content in the journal: a hash of its target path.
pub fn symlink_content(target: &[u8]) -> CommittedContent {
    CommittedContent::Symlink(BlobId(Sha256::new().chain_update(b"symlink\0").chain_update(target).finalize().into()))
}

/// Returns the hash of a file's contents and its length in bytes.
pub fn hash_open_file(file: &File) -> io::Result<(BlobId, u64)> {
    hash_reader(file, file.metadata()?.len())
}

/// Like [`hash_open_file`], but for any reader. `size_hint_bytes` only sizes the read buffer.
pub fn hash_reader(mut reader: impl Read, size_hint_bytes: u64) -> io::Result<(BlobId, u64)> {
    let buffer_bytes = size_hint_bytes.clamp(1 << 10, READ_BUFFER_BYTES as u64);
    let mut hasher = Sha256::new();
    let mut total_bytes = 0;
    let mut buffer = vec![0; buffer_bytes as usize];
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok((BlobId(hasher.finalize().into()), total_bytes)),
            Ok(length) => {
                total_bytes += length as u64;
                hasher.update(&buffer[..length]);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
