//! Caches the hashes of a project's files between batches, so that unchanged files are not read again.
//!
//! A file is identified by its [`FileStamp`]: its inode, size and status change time.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::listing::FileStamp;
use crate::checksummed::{read_checksummed, write_checksummed};

/// Subdirectory of the local cache, with one file for each synced project and each batch file.
const CACHE_SUBDIR: &str = "hashes";

#[derive(Debug)]
pub(crate) struct HashCache {
    /// The name of the cache file in [`CACHE_SUBDIR`].
    file_name: String,
    /// The hashes that the previous batch saved, sorted by stamp.
    loaded_hashes: Vec<(FileStamp, BlobId)>,
    /// The hashes that this batch has used, which replace `loaded_hashes` in the cache file.
    hashes_to_save: Mutex<Vec<(FileStamp, BlobId)>>,
}

impl HashCache {
    /// `owner` is the path of the project or the batch file that the hashes are for.
    pub(crate) fn open(owner: &Path, project_root: &Path) -> Self {
        let file_name = format!("{:08x}", crc32fast::hash(owner.as_os_str().as_bytes()));
        let loaded_hashes = titan_fs::cache::existing_dirs()
            .find_map(|cache_dir| read_checksummed(&cache_dir.join(CACHE_SUBDIR).join(&file_name)));
        // On a file system with unreliable timestamps, a file can change without a new stamp. Titan no longer saves
        // hashes for such a project, but release 0.3.0 did, so discard any that were loaded.
        let loaded_hashes = match loaded_hashes {
            Some(hashes) if !titan_platform::timestamps::are_unreliable(project_root) => hashes,
            _ => Default::default(),
        };
        Self { file_name, loaded_hashes, hashes_to_save: Mutex::default() }
    }

    pub(crate) fn loaded_hash(&self, stamp: FileStamp) -> Option<BlobId> {
        let index = self.loaded_hashes.binary_search_by_key(&stamp, |(stamp, _)| *stamp).ok()?;
        Some(self.loaded_hashes[index].1)
    }

    /// Returns the loaded hash of a file, or else calls `compute_hash`. The hash is saved for the next batch, unless
    /// the file could still be written without a change to its stamp.
    pub(crate) fn get_or_compute<E>(
        &self,
        path: &Path,
        stamp: FileStamp,
        compute_hash: impl FnOnce() -> Result<BlobId, E>,
    ) -> Result<BlobId, E> {
        let loaded_hash = self.loaded_hash(stamp);
        let should_save = loaded_hash.is_some() || stamp.will_change_on_write(path);
        let blob = loaded_hash.map_or_else(compute_hash, Ok)?;
        lock(&self.hashes_to_save).extend(should_save.then_some((stamp, blob)));
        Ok(blob)
    }

    /// Overwrites the cache file. Errors are ignored, because they only slow down the next batch.
    pub(crate) fn save(self) {
        self.replace(std::mem::take(&mut *lock(&self.hashes_to_save)));
    }

    /// Like [`Self::save`], for hashes that were collected elsewhere. A write must be certain to change their stamps.
    pub(crate) fn replace(&self, mut hashes: Vec<(FileStamp, BlobId)>) {
        hashes.sort_unstable();
        hashes.dedup();
        if !hashes.is_empty() && hashes != self.loaded_hashes {
            let _ = titan_fs::cache::create_subdirectory(CACHE_SUBDIR)
                .and_then(|directory| write_checksummed(&directory.join(&self.file_name), &hashes));
        }
    }
}
