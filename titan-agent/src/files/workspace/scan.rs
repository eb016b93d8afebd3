//! Finds the changes that a task made to its workspace, and reverts them.

use std::collections::HashSet;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use titan_fs::{UMASK, as_path, cache};
use titan_proto::files::{FileEntry, FileEntryKind};

use super::watched_listing::WatchedListing;
use super::{IMPLIED_DIR_STAMP, TaskWorkspace};
use crate::files::changes::{BuildCacheRoots, ChangeCollector, FileChange, is_disposable};
use crate::files::stamp::{FileTime, MetadataStamp, hash_path, stamp_of};
use crate::files::walk::walk;

/// The changes that [`TaskWorkspace::scan`] found.
#[derive(Debug, Default)]
pub(crate) struct WorkspaceChanges {
    /// The files, directories and symlinks that the task created or modified, sorted by path.
    pub(crate) writes: Vec<FileChange>,
    /// The current state of a persistent worker's own files. They are not among the `writes`.
    pub(super) worker_files: Vec<FileChange>,
    /// The inputs that the task modified or deleted.
    pub(crate) invalidated_inputs: Vec<FileEntry>,
    pub(crate) cache_roots: BuildCacheRoots,
    /// The paths that are not intact shared inputs, which [`TaskWorkspace::reset`] deletes.
    paths_to_delete: Vec<Vec<u8>>,
    /// The implied directories that contain shared inputs and whose mode the task changed, each with the default mode
    /// to restore.
    modes_to_restore: Vec<(Vec<u8>, u32)>,
}

impl WorkspaceChanges {
    /// Returns the change at `rel_path`, or `None` if the task did not write that path.
    pub(crate) fn find_write(&self, rel_path: &[u8]) -> Option<&FileChange> {
        self.writes.binary_search_by(|change| change.path[..].cmp(rel_path)).ok().map(|index| &self.writes[index])
    }
}

impl TaskWorkspace {
    /// Returns true if the copy of `entry` is unchanged since `original_stamp` was recorded.
    fn is_intact(
        &self,
        entry: &FileEntry,
        original_stamp: MetadataStamp,
        metadata: &Metadata,
        min_inconclusive_ctime: Option<FileTime>,
    ) -> bool {
        let is_stamp_conclusive = min_inconclusive_ctime.is_none_or(|min_ctime| original_stamp.ctime < min_ctime);
        match &entry.kind {
            FileEntryKind::Directory => metadata.is_dir(),
            _ if stamp_of(metadata) != original_stamp => false,
            _ if is_stamp_conclusive => true,
            FileEntryKind::File { .. } => {
                hash_path(&self.path, &entry.path).is_ok_and(|blob| entry.blob() == Some(blob))
            }
            FileEntryKind::Symlink { target } => {
                fs::read_link(self.path.join(as_path(&entry.path))).is_ok_and(|actual| actual == as_path(target))
            }
        }
    }

    /// Lets the next scan reuse the previous one's listing, if a persistent worker has changed nothing since.
    /// `can_map_files_in` tells whether the worker may write to the files of a directory through a mapping.
    pub(crate) fn check_for_activity(&mut self, can_map_files_in: impl FnOnce(&Path) -> bool) {
        if let Some(listing) = &mut self.watched_listing {
            listing.confirm(|| fs::canonicalize(&self.path).map_or(true, |root| can_map_files_in(&root)));
        }
    }

    /// Finds the changes that were made after the inputs were added, and marks the shared inputs that must be copied
    /// again.
    pub(crate) fn scan(&mut self) -> WorkspaceChanges {
        let mut collector = ChangeCollector::new(&self.path, self.inherited_caches.clone());
        let mut paths_to_delete = Vec::new();
        let mut intact_stamps = vec![None; self.shared_inputs.len()];
        let mut intact_task_input_paths = HashSet::new();
        let mut invalidated_inputs = Vec::new();
        let mut modes_to_restore = Vec::new();
        let mut cursor = 0;
        let watched_listing = self.watched_listing.take();
        // The previous scan has compared the hashes, and nothing has happened since.
        let is_unchanged = watched_listing.as_ref().is_some_and(WatchedListing::is_confirmed);
        let min_inconclusive_ctime = if is_unchanged { None } else { self.min_inconclusive_ctime };
        let visit = |rel_path: &[u8], metadata: &Metadata| {
            let index = self.next_shared_index(rel_path, &mut cursor);
            let intact_task_input = self.task_inputs.get(rel_path).filter(|(entry, original_stamp)| {
                self.is_intact(entry, *original_stamp, metadata, min_inconclusive_ctime)
            });
            intact_task_input_paths.extend(intact_task_input.map(|(entry, _)| &entry.path));
            let intact_shared_index = index.filter(|index| {
                self.shared_stamps[*index].is_some_and(|original_stamp| {
                    self.is_intact(&self.shared_inputs[*index], original_stamp, metadata, min_inconclusive_ctime)
                })
            });
            let has_new_mode = |input: &FileEntry| metadata.is_dir() && (input.mode ^ metadata.mode()) & 0o777 != 0;
            let has_new_mtime = |original_stamp: MetadataStamp| {
                metadata.is_dir()
                    && original_stamp != IMPLIED_DIR_STAMP
                    && original_stamp.mtime != stamp_of(metadata).mtime
            };
            let intact_input =
                intact_task_input.map(|(entry, original_stamp)| (entry, *original_stamp)).or_else(|| {
                    let index = intact_shared_index?;
                    Some((&self.shared_inputs[index], self.shared_stamps[index]?))
                });
            // An input directory is intact as long as it exists, but a new mode or mtime still counts as a change.
            if let Some((dir_input, original_stamp)) = intact_input
                && (has_new_mode(dir_input) || has_new_mtime(original_stamp))
                && !is_disposable(rel_path)
            {
                collector.add_modified_input(rel_path, metadata);
                invalidated_inputs.push(dir_input.clone());
            }
            if let Some(index) = intact_shared_index {
                // A mode change within one clock tick does not alter the stamp. Use a stamp that never matches, so that
                // the mode is restored.
                intact_stamps[index] = Some(if has_new_mode(&self.shared_inputs[index]) {
                    MetadataStamp::default()
                } else {
                    stamp_of(metadata)
                });
                return;
            }
            let is_shared_dir = metadata.is_dir() && self.is_shared_dir(rel_path);
            paths_to_delete.extend((!is_shared_dir).then(|| rel_path.to_vec()));
            if is_shared_dir && index.is_none() {
                // An implied directory that contains shared inputs. It stays, so it needs its default mode back.
                let default_mode = (metadata.mode() | 0o777) & !*UMASK;
                modes_to_restore.extend((metadata.mode() != default_mode).then(|| (rel_path.to_vec(), default_mode)));
            } else if intact_task_input.is_none() {
                collector.add(rel_path, metadata);
            }
        };
        let watched_listing = if let Some(listing) = watched_listing {
            listing.walk(&self.path, visit)
        } else {
            walk(&self.path, visit);
            None
        };
        for database in collector.add_logged_databases() {
            intact_task_input_paths.remove(&database);
            if let Some(index) = self.shared_index(&database) {
                intact_stamps[index] = None;
            }
            paths_to_delete.push(database);
        }
        let task_inputs = self.task_inputs.values().map(|(entry, _)| entry);
        invalidated_inputs.extend(task_inputs.filter(|entry| !intact_task_input_paths.contains(&entry.path)).cloned());
        for ((entry, original_stamp), current_stamp) in
            self.shared_inputs.iter().zip(&mut self.shared_stamps).zip(intact_stamps)
        {
            invalidated_inputs.extend((original_stamp.is_some() && current_stamp.is_none()).then(|| entry.clone()));
            // Clear the stamp if it differs, so that `sync_shared_inputs` copies the file again or restores the
            // directory's metadata.
            original_stamp.take_if(|original_stamp| Some(*original_stamp) != current_stamp);
        }
        self.watched_listing = watched_listing;
        let (mut writes, cache_roots) = collector.finish();
        let worker_files = self.extract_worker_files(&mut writes);
        WorkspaceChanges { writes, worker_files, invalidated_inputs, cache_roots, paths_to_delete, modes_to_restore }
    }

    /// Deletes everything except the intact shared inputs. Returns false if the cleanup failed, in which case the
    /// workspace must not be reused.
    pub(crate) fn reset(&mut self, changes: &WorkspaceChanges) -> bool {
        self.task_inputs.clear();
        self.reusable_inputs.clear();
        self.worker_files.clear();
        self.min_inconclusive_ctime = None;
        self.watched_listing = None;
        self.revert(changes)
    }

    /// Deletes what is neither an intact shared input, nor still recorded as a task's input or a worker's file. Returns
    /// false if that failed.
    pub(super) fn revert(&self, changes: &WorkspaceChanges) -> bool {
        let set_mode = |rel_path: &[u8], mode| {
            fs::set_permissions(self.path.join(as_path(rel_path)), Permissions::from_mode(mode)).is_ok()
        };
        // Even setting the same mode would count as a change in the watched listing.
        let has_original_mode = self.path.metadata().is_ok_and(|root| root.mode() & 0o7777 == 0o700);
        let are_modes_restored = (has_original_mode || set_mode(b"", 0o700))
            && changes.modes_to_restore.iter().all(|(rel_path, mode)| set_mode(rel_path, *mode));
        let mut are_all_removed = true;
        for rel_path in &changes.paths_to_delete {
            if !self.task_inputs.contains_key(rel_path) && !self.is_worker_file(rel_path) {
                are_all_removed &= self.remove(rel_path);
            }
        }
        are_all_removed && are_modes_restored
    }

    /// Deletes a file or a directory tree. Returns false if it still exists.
    pub(super) fn remove(&self, rel_path: &[u8]) -> bool {
        let path = self.path.join(as_path(rel_path));
        cache::force_remove(&path);
        fs::symlink_metadata(&path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }
}
