//! Sends the changes that a task made to build caches, such as `target/` or `node_modules/`, to the manager. The
//! manager passes them on to dependent tasks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use titan_blobs::archive::{self, ArchiveEntryError, RecordSink};
use titan_fs::as_path;
use titan_proto::files::{ContentSource, FileEntry};

use super::changes::{ChangeRole, FileChange};
use super::retained::MIN_ACCOUNTED_BYTES;
use super::workspace::WorkspaceChanges;

/// Maximum total size of the build caches that an agent sends. The limit is needed because every task of a large job
/// may build its own cache.
const MAX_SENT_BYTES: u64 = 2 << 30;

/// The changes to one build cache. Either all of them are sent or none.
#[derive(Debug, Default)]
pub(crate) struct BuildCacheChanges<'c> {
    writes: Vec<&'c FileChange>,
    deleted_inputs: Vec<&'c FileEntry>,
}

/// The reason why the changes to a build cache cannot be sent.
#[derive(Debug, thiserror::Error)]
enum BuildCacheError {
    #[error("cannot send {path}: {source}")]
    Entry { path: PathBuf, source: ArchiveEntryError },
    #[error("a host sends at most {} GiB of caches; name the files that they need in 'outputs'", MAX_SENT_BYTES >> 30)]
    TooLarge,
}

/// Groups the build cache changes by the root directory of their cache, and adds their size to `sent_bytes`, the
/// agent's running total. Omits any cache that cannot be sent, and calls `warn` for it.
pub(crate) fn select_sendable<'c>(
    task_dir: &Path,
    changes: &'c WorkspaceChanges,
    sent_bytes: &AtomicU64,
    warn: impl Fn(String),
) -> BTreeMap<&'c [u8], BuildCacheChanges<'c>> {
    let mut caches: BTreeMap<&[u8], BuildCacheChanges<'_>> = BTreeMap::new();
    for change in changes.writes.iter().filter(|change| change.role == ChangeRole::Cache) {
        if let Some(cache_root) = changes.cache_roots.root_of(&change.path) {
            caches.entry(cache_root).or_default().writes.push(change);
        }
    }
    // An invalidated input was either modified or deleted. If the task did not write its path, it was deleted.
    for input in changes.invalidated_inputs.iter().filter(|input| changes.find_write(&input.path).is_none()) {
        if let Some(cache_root) = changes.cache_roots.root_of(&input.path) {
            caches.entry(cache_root).or_default().deleted_inputs.push(input);
        }
    }
    caches.retain(|cache_root, cache_changes| {
        let Err(error) = cache_changes.validate_and_reserve(task_dir, sent_bytes) else { return true };
        warn(format!("later tasks do not get the changes in {}: {error}", as_path(cache_root).display()));
        false
    });
    caches
}

impl BuildCacheChanges<'_> {
    /// Checks that every changed file can be packed, and adds their size to `sent_bytes` if it stays within the limit.
    fn validate_and_reserve(&self, task_dir: &Path, sent_bytes: &AtomicU64) -> Result<(), BuildCacheError> {
        for change in &self.writes {
            let abs_path = task_dir.join(as_path(&change.path));
            let find_open_error = || {
                if abs_path.is_symlink() {
                    return None;
                }
                File::open(&abs_path).err().map(ArchiveEntryError::Unreadable)
            };
            if let Some(source) = archive::find_entry_error(task_dir, &change.path).or_else(find_open_error) {
                return Err(BuildCacheError::Entry { path: as_path(&change.path).to_owned(), source });
            }
        }
        let size_bytes: u64 = self.writes.iter().map(|change| change.size_bytes.max(MIN_ACCOUNTED_BYTES)).sum();
        let add_within_limit =
            |current_bytes: u64| current_bytes.checked_add(size_bytes).filter(|total| *total <= MAX_SENT_BYTES);
        sent_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add_within_limit)
            .map(drop)
            .map_err(|_| BuildCacheError::TooLarge)
    }

    pub(crate) fn written_paths(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.writes.iter().map(|change| &change.path)
    }

    /// Writes the changes to `sink` as archive records: a marker for the cache, the deletions, then the written paths.
    pub(crate) fn pack(&self, task_dir: &Path, cache_root: &[u8], sink: RecordSink<'_>) -> io::Result<()> {
        archive::pack_annotation(&FileEntry::cache_annotation(cache_root), sink)?;
        for &input in &self.deleted_inputs {
            archive::pack_annotation(&input.clone().into_removal(), sink)?;
        }
        for change in &self.writes {
            archive::pack_entry(task_dir, &change.path, ContentSource::Inline, None, sink)?;
        }
        Ok(())
    }
}
