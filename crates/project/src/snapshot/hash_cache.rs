//! Caches the hashes of a project's files between batches, so that unchanged files are not read again.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

use titan_collections::SortedMap;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::{read_checked, write_checked};
use crate::files::listing::FileStamp;

/// Subdirectory of the local cache, with one file per project.
const CACHE_SUBDIR: &str = "hashes";

pub(super) struct HashCache {
    file_name: String,
    previous_hashes: SortedMap<FileStamp, BlobId>,
    /// The hashes to save for the next batch.
    current_hashes: Mutex<SortedMap<FileStamp, BlobId>>,
}

impl HashCache {
    pub(super) fn open(root: &Path) -> Self {
        let file_name = format!("{:08x}", crc32fast::hash(root.as_os_str().as_bytes()));
        let previous = titan_agent::cache::existing_dirs()
            .find_map(|cache| read_checked(&cache.join(CACHE_SUBDIR).join(&file_name)));
        // Stamps cannot be trusted on a file system with unreliable timestamps, but release 0.3.0 saved hashes there
        // too.
        let previous = previous.filter(|_| !titan_platform::timestamps::are_unreliable(root));
        Self { file_name, previous_hashes: previous.unwrap_or_default(), current_hashes: Mutex::default() }
    }

    pub(super) fn contains(&self, stamp: FileStamp) -> bool {
        self.previous_hashes.contains_key(&stamp)
    }

    /// Returns the cached hash of a file, or computes it with `hash`.
    pub(super) fn get_or_compute<E>(
        &self,
        path: &Path,
        stamp: FileStamp,
        hash: impl FnOnce() -> Result<BlobId, E>,
    ) -> Result<BlobId, E> {
        let cached = self.previous_hashes.get(&stamp).copied();
        let is_reusable = cached.is_some() || stamp.detects_writes(path);
        let blob = cached.map_or_else(hash, Ok)?;
        lock(&self.current_hashes).extend(is_reusable.then_some((stamp, blob)));
        Ok(blob)
    }

    /// Overwrites the cache file. Errors are ignored, because they only slow down the next batch.
    pub(super) fn save(self) {
        let hashes = std::mem::take(&mut *lock(&self.current_hashes));
        if !hashes.is_empty() && hashes != self.previous_hashes {
            let _ = titan_agent::cache::create_subdirectory(CACHE_SUBDIR)
                .and_then(|directory| write_checked(&directory.join(&self.file_name), &hashes));
        }
    }
}
