//! Remembers the hashes of a project's files between batches, so that unchanged files are not read again.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_collections::SortedMap;
use titan_platform::timestamps;
use titan_proto::files::BlobId;

use super::{read_checked, write_checked};
use crate::files::listing::Stamp;
use crate::state::now_ms;

/// Subdirectory of the local cache, with one file per project.
const DIRECTORY: &str = "hashes";
/// A file that changed less than this long before it was read may change again without a new timestamp.
const FINE_RESOLUTION_NS: i64 = 20_000_000;
const COARSE_RESOLUTION_NS: i64 = 2_000_000_000;

pub(super) struct HashCache {
    name: String,
    known: SortedMap<Stamp, BlobId>,
    opened_ns: i64,
}

impl HashCache {
    pub(super) fn open(root: &Path) -> Self {
        let name = format!("{:08x}", crc32fast::hash(root.as_os_str().as_bytes()));
        let known = titan_agent::cache::existing().find_map(|cache| read_checked(&cache.join(DIRECTORY).join(&name)));
        let known = known.filter(|_| !timestamps::are_unreliable(root));
        Self { name, known: known.unwrap_or_default(), opened_ns: now_ms().cast_signed().saturating_mul(1_000_000) }
    }

    pub(super) fn get(&self, stamp: Stamp) -> Option<BlobId> {
        self.known.get(&stamp).copied()
    }

    /// Replaces the remembered hashes. A failure only costs time in the next batch.
    pub(super) fn save(&self, hashes: impl Iterator<Item = (Stamp, BlobId)>) {
        let is_settled = |(stamp, _): &(Stamp, BlobId)| {
            let resolution = if stamp.changed_ns % 1_000_000 == 0 { COARSE_RESOLUTION_NS } else { FINE_RESOLUTION_NS };
            stamp.changed_ns < self.opened_ns - resolution
        };
        let hashes: SortedMap<Stamp, BlobId> = hashes.filter(is_settled).collect();
        if !hashes.is_empty() && hashes != self.known {
            let _ =
                titan_agent::cache::subdirectory(DIRECTORY).and_then(|it| write_checked(&it.join(&self.name), &hashes));
        }
    }
}
