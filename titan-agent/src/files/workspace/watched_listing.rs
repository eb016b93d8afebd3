//! Spares a persistent worker's short tasks the scan of a large workspace, as long as they change nothing in it.
//!
//! The kernel reports every change, except a write to a file that is mapped into memory. It does report when that file
//! is opened and closed.

use std::fs::Metadata;
use std::path::Path;

use titan_fs::as_path;
use titan_platform::DirectoryActivity;
use titan_platform::watch::DirectoryWatcher;

use crate::files::walk::walk;

/// These limit the kernel's memory for the watches, and the agent's for the listing.
const MAX_DIRS: usize = 2_000;
const MAX_ENTRIES: usize = 100_000;

/// The result of the latest walk through a directory tree, and a watcher for later changes.
#[derive(Debug)]
pub(super) struct WatchedListing {
    watcher: DirectoryWatcher,
    /// `None` once the tree may have changed.
    entries: Option<Vec<(Vec<u8>, Metadata)>>,
    /// Whether the worker may have had a file mapped at the previous check.
    may_be_mapped: bool,
    /// Whether a file was opened since that check.
    was_opened: bool,
    /// Whether `entries` has just been confirmed, for the next walk only.
    is_confirmed: bool,
}

impl WatchedListing {
    pub(super) fn new() -> Option<Self> {
        let watcher = DirectoryWatcher::new()?;
        Some(Self { watcher, entries: None, may_be_mapped: true, was_opened: false, is_confirmed: false })
    }

    /// Checks whether the next walk can reuse the listing. `can_map_files` tells whether the worker has a file of the
    /// tree mapped for writing, or could map one without opening it.
    pub(super) fn confirm(&mut self, can_map_files: impl FnOnce() -> bool) {
        self.read_events();
        let may_have_written = self.may_be_mapped;
        let was_opened = std::mem::take(&mut self.was_opened);
        if was_opened || self.may_be_mapped {
            // The check is of no use while the tasks keep changing files.
            self.may_be_mapped = self.entries.is_none() || can_map_files();
            // A file may have been closed during the check.
            self.read_events();
        }
        self.is_confirmed = self.entries.is_some() && !may_have_written && !self.may_be_mapped;
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    fn read_events(&mut self) {
        let activity = self.watcher.take_activity();
        self.was_opened |= activity != DirectoryActivity::None;
        if activity == DirectoryActivity::Changed {
            self.entries = None;
        }
    }

    /// Like [`walk`]. Returns `None` if the tree cannot be watched.
    pub(super) fn walk(mut self, root: &Path, mut visit: impl FnMut(&[u8], &Metadata)) -> Option<Self> {
        if std::mem::take(&mut self.is_confirmed) {
            for (rel_path, metadata) in self.entries.iter().flatten() {
                visit(rel_path, metadata);
            }
            return Some(self);
        }
        self.read_events();
        let mut entries = Vec::new();
        let mut dir_count = 1;
        let mut is_watched = self.watcher.add(root);
        walk(root, |rel_path, metadata| {
            visit(rel_path, metadata);
            dir_count += usize::from(metadata.is_dir());
            is_watched &= dir_count <= MAX_DIRS && entries.len() < MAX_ENTRIES;
            // A directory is visited before it is read, so no change falls between the listing and the watch.
            if is_watched && metadata.is_dir() {
                is_watched = self.watcher.add(&root.join(as_path(rel_path)));
            }
            if is_watched {
                entries.push((rel_path.to_vec(), metadata.clone()));
            }
        });
        is_watched.then_some(Self { entries: Some(entries), ..self })
    }
}
