//! Detects changes to a file: by its metadata or, where that proves nothing, by its content.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_proto::files::BlobId;

use super::blobs;
use super::place::path;

/// Seconds and nanoseconds on the file system's clock.
pub(super) type FileTime = [i64; 2];

/// Metadata that changes with a file. The manifests of parked projects store the fields in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub(super) inode: u64,
    pub(super) bytes: u64,
    pub(super) modified: FileTime,
    /// The status change time.
    pub(super) changed: FileTime,
}

pub(crate) fn stamp(metadata: &Metadata) -> Stamp {
    Stamp {
        inode: metadata.ino(),
        bytes: metadata.len(),
        modified: [metadata.mtime(), metadata.mtime_nsec()],
        changed: [metadata.ctime(), metadata.ctime_nsec()],
    }
}

pub(super) fn hash_of(root: &Path, place: &[u8]) -> io::Result<BlobId> {
    blobs::hash_of(&File::open(root.join(path(place)))?)
}
