//! Sends what a task has changed in caches such as `target/` or `node_modules/`, for its successors.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use titan_collections::SortedMap;
use titan_proto::files::{Content, Entry};

use super::archive::{self, Obstacle, Records};
use super::changes::{Change, Role};
use super::kept::MIN_BYTES;
use super::place::path;
use super::workspace::Changes;

/// Maximum size of all caches that an agent sends. Every task of a large array may build its own.
const MAX_BYTES: u64 = 2 << 30;

/// The changes in one cache. They are sent completely or not at all.
#[derive(Debug, Default)]
pub(crate) struct CacheChanges<'c> {
    written: Vec<&'c Change>,
    deleted: Vec<&'c Entry>,
}

/// Reason why the changes in a cache cannot be sent.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("cannot send {path}: {source}")]
    File { path: PathBuf, source: Obstacle },
    #[error("a host sends at most {} GiB of caches; name the files that they need in 'outputs'", MAX_BYTES >> 30)]
    TooLarge,
}

/// Returns the changes that can be sent, by cache, and adds their size to `sent_bytes`.
pub(crate) fn select<'c>(
    root: &Path,
    changes: &'c Changes,
    sent_bytes: &AtomicU64,
    warn: impl Fn(String),
) -> SortedMap<&'c [u8], CacheChanges<'c>> {
    let mut caches: SortedMap<&[u8], CacheChanges<'_>> = SortedMap::new();
    for change in changes.written.iter().filter(|change| change.role == Role::Cache) {
        if let Some(cache) = changes.caches.containing(&change.place) {
            caches.entry(cache).or_default().written.push(change);
        }
    }
    for input in changes.removed.iter().filter(|input| changes.at(&input.place).is_none()) {
        if let Some(cache) = changes.caches.containing(&input.place) {
            caches.entry(cache).or_default().deleted.push(input);
        }
    }
    caches.retain(|cache, changes| {
        let Err(reason) = changes.reserve(root, sent_bytes) else { return true };
        warn(format!("later tasks do not get the changes in {}: {reason}", path(cache).display()));
        false
    });
    caches
}

impl CacheChanges<'_> {
    fn reserve(&self, root: &Path, sent_bytes: &AtomicU64) -> Result<(), SendError> {
        for change in &self.written {
            let file = root.join(path(&change.place));
            let unreadable = || (!file.is_symlink()).then(|| File::open(&file))?.err().map(Obstacle::Unreadable);
            if let Some(source) = archive::obstacle(root, &change.place).or_else(unreadable) {
                return Err(SendError::File { path: path(&change.place).to_owned(), source });
            }
        }
        let bytes: u64 = self.written.iter().map(|change| change.bytes.max(MIN_BYTES)).sum();
        let add = |sent: u64| sent.checked_add(bytes).filter(|total| *total <= MAX_BYTES);
        sent_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).map(drop).map_err(|_| SendError::TooLarge)
    }

    pub(crate) fn pack(&self, root: &Path, cache: &[u8], records: Records<'_>) -> io::Result<()> {
        archive::pack_annotation(&Entry::cache_mark(cache), records)?;
        self.deleted.iter().try_for_each(|&input| archive::pack_annotation(&input.clone().into_removal(), records))?;
        self.written.iter().try_for_each(|change| archive::pack(root, &change.place, Content::Follows, None, records))
    }
}
