//! Caches the hashes of a project's files between batches, so that unchanged files are not read again.
//!
//! A file is identified by its [`FileStamp`]: its inode, size and status change time.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

use titan_collections::SortedMap;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::{read_checksummed, write_checksummed};
use crate::files::listing::FileStamp;

/// Subdirectory of the local cache, with one file per project.
const CACHE_SUBDIR: &str = "hashes";

pub(super) struct HashCache {
    file_name: String,
    /// The hashes that the previous batch saved.
    previous_hashes: SortedMap<FileStamp, BlobId>,
    /// The hashes to save for the next batch.
    current_hashes: Mutex<SortedMap<FileStamp, BlobId>>,
}

impl HashCache {
    pub(super) fn open(project_root: &Path) -> Self {
        let file_name = format!("{:08x}", crc32fast::hash(project_root.as_os_str().as_bytes()));
        let previous_hashes = titan_agent::cache::existing_dirs()
            .find_map(|cache_dir| read_checksummed(&cache_dir.join(CACHE_SUBDIR).join(&file_name)));
        // Ignore the cache on a file system with unreliable timestamps. Only release 0.3.0 saved hashes for such files.
        let previous_hashes = previous_hashes.filter(|_| !titan_platform::timestamps::are_unreliable(project_root));
        Self { file_name, previous_hashes: previous_hashes.unwrap_or_default(), current_hashes: Mutex::default() }
    }

    pub(super) fn contains(&self, stamp: FileStamp) -> bool {
        self.previous_hashes.contains_key(&stamp)
    }

    /// Returns the cached hash of a file, or calls `compute_hash`.
    pub(super) fn get_or_compute<E>(
        &self,
        path: &Path,
        stamp: FileStamp,
        compute_hash: impl FnOnce() -> Result<BlobId, E>,
    ) -> Result<BlobId, E> {
        let cached_hash = self.previous_hashes.get(&stamp).copied();
        let is_cacheable = cached_hash.is_some() || stamp.detects_writes(path);
        let blob = cached_hash.map_or_else(compute_hash, Ok)?;
        lock(&self.current_hashes).extend(is_cacheable.then_some((stamp, blob)));
        Ok(blob)
    }

    /// Overwrites the cache file. Errors are ignored, because they only slow down the next batch.
    pub(super) fn save(self) {
        let hashes = std::mem::take(&mut *lock(&self.current_hashes));
        if !hashes.is_empty() && hashes != self.previous_hashes {
            let _ = titan_agent::cache::create_subdirectory(CACHE_SUBDIR)
                .and_then(|directory| write_checksummed(&directory.join(&self.file_name), &hashes));
        }
    }
}
