//! Content hashes of files and symlinks.

use std::fs::File;
use std::io;
use std::path::Path;

use titan_manager::journal::CommittedContent;
use titan_proto::files::BlobId;

/// Hashes the current contents of the file at `path`.
pub fn hash_file(path: &Path) -> io::Result<BlobId> {
    hash_open_file(&File::open(path)?).map(|(hash, _)| hash)
}

/// Returns the value that identifies a symlink's content in the journal: a hash of its target path.
pub fn symlink_content(target: &[u8]) -> CommittedContent {
    CommittedContent::Symlink(BlobId::of_parts([b"symlink\0", target]))
}

/// Returns the hash of a file's contents and its length in bytes.
pub fn hash_open_file(file: &File) -> io::Result<(BlobId, u64)> {
    BlobId::of_reader(&mut &*file, file.metadata()?.len())
}
