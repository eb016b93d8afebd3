//! SHA-256, by which Titan identifies file contents, tasks and executables.

use std::fmt;
use std::io::{self, Read};

use ring::digest::{Context, SHA256};

use crate::files::BlobId;

const MIN_READ_BUFFER_BYTES: u64 = 1 << 10;
const MAX_READ_BUFFER_BYTES: u64 = 256 << 10;

/// Returns the SHA-256 of `bytes` as 64 hexadecimal digits.
pub fn sha256_hex(bytes: &[u8]) -> String {
    BlobId::of(bytes).to_string()
}

/// Computes a [`BlobId`] incrementally.
#[derive(Clone)]
pub struct BlobHasher(Context);

impl BlobHasher {
    /// Appends `bytes` to the hashed content.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    /// Returns the hash of the content.
    pub fn finish(self) -> BlobId {
        BlobId(self.0.finish().as_ref().try_into().expect("a SHA-256 hash has 32 bytes"))
    }
}

impl Default for BlobHasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for BlobHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlobHasher").finish_non_exhaustive()
    }
}

impl BlobId {
    /// Hashes `content`.
    pub fn of(content: impl AsRef<[u8]>) -> Self {
        Self::of_parts([content.as_ref()])
    }

    /// Hashes the concatenation of `parts`.
    pub fn of_parts(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let mut hasher = BlobHasher::default();
        for part in parts {
            hasher.update(part);
        }
        hasher.finish()
    }

    /// Hashes the rest of `reader`, and also returns its length. `size_hint_bytes` only sizes the read buffer.
    ///
    /// # Errors
    /// Fails if reading fails.
    pub fn of_reader(reader: &mut dyn Read, size_hint_bytes: u64) -> io::Result<(Self, u64)> {
        let mut buffer = vec![0; size_hint_bytes.clamp(MIN_READ_BUFFER_BYTES, MAX_READ_BUFFER_BYTES) as usize];
        let mut hasher = BlobHasher::default();
        let mut total_bytes = 0;
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => return Ok((hasher.finish(), total_bytes)),
                Ok(length) => {
                    total_bytes += length as u64;
                    hasher.update(&buffer[..length]);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl AsRef<[u8]> for BlobId {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_match_fips_180_examples() {
        assert_eq!(BlobId::of("abc").to_string(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
        assert_eq!(BlobId::of_parts(["a", "", "bc"]), BlobId::of("abc"));
        let (hash, length) = BlobId::of_reader(&mut io::repeat(b'a').take(1_000_000), 0).unwrap();
        assert_eq!(hash.to_string(), "cdc76e5c9914fb9281a1c7e284d73e67f1809a48a497200e046d39ccc7112cd0");
        assert_eq!(length, 1_000_000);
    }

    proptest::proptest! {
        #[test]
        fn hashes_are_ordered_like_their_bytes([a, mut b] in proptest::prelude::any::<[[u8; 32]; 2]>(), common_len in 0..=32_usize) {
            b[..common_len].copy_from_slice(&a[..common_len]);
            proptest::prop_assert_eq!(BlobId(a).cmp(&BlobId(b)), a.cmp(&b));
        }
    }
}
