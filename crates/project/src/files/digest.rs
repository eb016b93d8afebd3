//! What `--reuse` compares of a file.

use serde::{Deserialize, Serialize};
use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;

/// A directory, or the content of a file or symlink.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileDigest {
    Directory,
    File { hash: u64, is_executable: bool },
}

impl FileDigest {
    pub(crate) fn new(content: CommittedContent, mode: u32) -> Self {
        let is_executable = mode & 0o111 != 0 && !content.is_symlink();
        content.blob().map_or(Self::Directory, |blob| Self::File { hash: short_hash(blob), is_executable })
    }

    pub(crate) fn content_hash(self) -> Option<u64> {
        match self {
            Self::Directory => None,
            Self::File { hash, .. } => Some(hash),
        }
    }

    /// Returns the value that stands for the file in a signature.
    pub(crate) fn to_part(self) -> u64 {
        match self {
            Self::Directory => 0,
            Self::File { hash, is_executable } => hash.wrapping_add(is_executable.into()),
        }
    }
}

pub fn short_hash(hash: BlobId) -> u64 {
    u64::from_le_bytes(*hash.0.first_chunk().expect("a hash has at least 8 bytes"))
}

/// Returns `true` if a path is, or is in, a directory in which Python caches compiled modules.
pub(crate) fn is_in_python_cache(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name == b"__pycache__")
}
