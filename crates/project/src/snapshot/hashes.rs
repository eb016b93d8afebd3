//! Remembers the hashes of a project's files between batches, so that unchanged files are not read again.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

use titan_collections::SortedMap;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::{read_checked, write_checked};
use crate::files::listing::Stamp;

/// Subdirectory of the local cache, with one file per project.
const DIRECTORY: &str = "hashes";

pub(super) struct HashCache {
    name: String,
    known: SortedMap<Stamp, BlobId>,
    /// The hashes to remember for the next batch.
    used: Mutex<SortedMap<Stamp, BlobId>>,
}

impl HashCache {
    pub(super) fn open(root: &Path) -> Self {
        let name = format!("{:08x}", crc32fast::hash(root.as_os_str().as_bytes()));
        let known = titan_agent::cache::existing().find_map(|cache| read_checked(&cache.join(DIRECTORY).join(&name)));
        // Release 0.3.0 has saved such hashes too.
        let known = known.filter(|_| !titan_platform::timestamps::are_unreliable(root));
        Self { name, known: known.unwrap_or_default(), used: Mutex::default() }
    }

    pub(super) fn contains(&self, stamp: Stamp) -> bool {
        self.known.contains_key(&stamp)
    }

    /// Returns the remembered hash of a file, or else calls `hash`.
    pub(super) fn get_or<E>(
        &self,
        path: &Path,
        stamp: Stamp,
        hash: impl FnOnce() -> Result<BlobId, E>,
    ) -> Result<BlobId, E> {
        let known = self.known.get(&stamp).copied();
        let is_reusable = known.is_some() || stamp.reveals_writes(path);
        let blob = known.map_or_else(hash, Ok)?;
        lock(&self.used).extend(is_reusable.then_some((stamp, blob)));
        Ok(blob)
    }

    /// Replaces the remembered hashes. A failure only costs time in the next batch.
    pub(super) fn save(self) {
        let hashes = std::mem::take(&mut *lock(&self.used));
        if !hashes.is_empty() && hashes != self.known {
            let _ =
                titan_agent::cache::subdirectory(DIRECTORY).and_then(|it| write_checked(&it.join(&self.name), &hashes));
        }
    }
}
