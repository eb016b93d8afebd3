//! Helpers for detecting changes to a file: a snapshot of its metadata, and a content hash for when the metadata is
//! inconclusive.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_blobs::store;
use titan_fs::as_path;
use titan_proto::files::BlobId;

/// Seconds and nanoseconds on the file system's clock.
pub(super) type FileTime = [i64; 2];

/// A snapshot of the metadata that changes when a file is modified.
///
/// Stamps are stored on disk with cached task directories, in a format that depends on the order of the fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct MetadataStamp {
    pub(super) inode: u64,
    pub(super) size_bytes: u64,
    pub(super) mtime: FileTime,
    pub(super) ctime: FileTime,
}

pub(crate) fn stamp_of(metadata: &Metadata) -> MetadataStamp {
    MetadataStamp {
        inode: metadata.ino(),
        size_bytes: metadata.len(),
        mtime: [metadata.mtime(), metadata.mtime_nsec()],
        ctime: [metadata.ctime(), metadata.ctime_nsec()],
    }
}

pub(super) fn hash_path(root: &Path, rel_path: &[u8]) -> io::Result<BlobId> {
    store::hash_file(&File::open(root.join(as_path(rel_path)))?)
}
