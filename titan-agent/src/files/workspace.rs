//! Tracks which files in a task directory are unmodified inputs, so that the directory can be reused.
//!
//! After a task exits, one metadata scan finds the files that it created, modified or deleted. Reverting only those
//! changes prepares the directory for the next task. A job's shared inputs are therefore copied once per concurrent
//! task instead of once per task. The alternatives do not work: hard links would let a task corrupt the blob store, and
//! overlay mounts need privileges.
//!
//! The scan compares each input with its *stamp*, a snapshot of the metadata that the copy had before the task ran.
//!
//! Metadata is inconclusive in two cases, in which the scan compares hashes instead:
//!
//! - The file system does not update timestamps for writes through `mmap`.
//! - The file was copied in the same clock tick in which the task started.

mod copies;
mod scan;
mod watched_listing;
mod worker_files;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use titan_blobs::archive::join_path;
use titan_fs::{UMASK, as_path, cache};
use titan_platform::timestamps;
use titan_proto::command::CHECKPOINT_ARCHIVE_PATH;
use titan_proto::files::{ContentSource, FileEntry, FileEntryKind, parent_dirs};

use super::materialize::{self, MaterializeError};
use super::spare_copies::{ContentKey, SpareCopies};
use super::stamp::{FileTime, MetadataStamp, hash_path, stamp_of};
use super::start_marker;
pub(crate) use scan::WorkspaceChanges;
use watched_listing::WatchedListing;
pub(crate) use worker_files::OpenPaths;
use worker_files::WorkerFile;

/// Maximum total size of the inputs that are hashed because they were copied in the current clock tick. Above this
/// size, waiting for the next tick is faster.
const MAX_HASHED_BYTES: u64 = 1 << 20;
/// Maximum time to wait for the next tick of the file system's clock.
const MAX_TICK_WAIT_MS: u32 = 20;

/// The placeholder stamp of an *implied* directory: one that is not an input itself, but was created to hold an input
/// or an output.
const IMPLIED_DIR_STAMP: MetadataStamp = MetadataStamp { inode: 0, size_bytes: 0, mtime: [0; 2], ctime: [0; 2] };

/// A task directory, and the state of the inputs that were copied into it.
#[derive(Debug)]
pub(crate) struct TaskWorkspace {
    pub(crate) path: PathBuf,
    /// The inputs that all tasks of the job share, sorted by path.
    pub(super) shared_inputs: Arc<Vec<FileEntry>>,
    /// The stamp of each shared input's copy, or `None` if the copy is missing or must be restored.
    pub(super) shared_stamps: Vec<Option<MetadataStamp>>,
    /// The inputs that are specific to the current task, and its implied directories, by path.
    task_inputs: HashMap<Vec<u8>, (FileEntry, MetadataStamp)>,
    pub(crate) spares: Arc<SpareCopies>,
    /// The content of each task input whose copy can become a spare one, by path.
    content_keys: HashMap<Vec<u8>, ContentKey>,
    /// The inputs that were copied for the current task although another task has read them, with the time that took.
    repeated_copies: Vec<(Vec<u8>, Duration)>,
    /// The copies of the previous task's inputs that the next task of a persistent worker can use, by path.
    reusable_inputs: HashMap<Vec<u8>, (FileEntry, MetadataStamp)>,
    /// The files that belong to a persistent worker instead of its current task, by path.
    worker_files: HashMap<Vec<u8>, WorkerFile>,
    /// The roots of the build caches that the current task inherited from its dependencies.
    inherited_caches: Vec<Vec<u8>>,
    /// The clock tick in which the running task started, or the earliest possible time if timestamps are unreliable. A
    /// file whose ctime is at or after this time can be modified without changing its stamp, so the scan must hash it.
    /// `None` while no task runs.
    min_inconclusive_ctime: Option<FileTime>,
    /// `None` unless a persistent worker uses the directory.
    watched_listing: Option<WatchedListing>,
}

impl TaskWorkspace {
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self::from_parts(path, Arc::default(), Vec::new()))
    }

    pub(crate) fn from_parts(
        path: PathBuf,
        shared_inputs: Arc<Vec<FileEntry>>,
        shared_stamps: Vec<Option<MetadataStamp>>,
    ) -> Self {
        Self {
            path,
            shared_inputs,
            shared_stamps,
            task_inputs: HashMap::new(),
            spares: Arc::default(),
            content_keys: HashMap::new(),
            repeated_copies: Vec::new(),
            reusable_inputs: HashMap::new(),
            worker_files: HashMap::new(),
            inherited_caches: Vec::new(),
            min_inconclusive_ctime: None,
            watched_listing: None,
        }
    }

    pub(crate) fn rename(&mut self, path: PathBuf) -> io::Result<()> {
        fs::rename(&self.path, &path)?;
        self.path = path;
        Ok(())
    }

    pub(crate) fn has_inputs(&self) -> bool {
        !self.shared_inputs.is_empty() || !self.task_inputs.is_empty()
    }

    /// Returns true if the directory has had a file that its task did not write: an input, or a persistent worker's.
    pub(crate) fn has_files_of_others(&self) -> bool {
        let has_input_file = self.task_inputs.values().any(|(input, _)| input.kind != FileEntryKind::Directory);
        has_input_file || !self.shared_inputs.is_empty() || !self.worker_files.is_empty()
    }

    /// Updates the directory to contain exactly these shared inputs. Copies only the inputs that are missing or
    /// different, and that none of the `task_inputs` would replace.
    pub(crate) fn sync_shared_inputs(
        &mut self,
        shared_inputs: &Arc<Vec<FileEntry>>,
        task_inputs: &[FileEntry],
        store_dirs: &[PathBuf],
    ) -> Result<(), MaterializeError> {
        if !Arc::ptr_eq(&self.shared_inputs, shared_inputs) {
            self.replace_shared_inputs(shared_inputs);
        }
        let mut touched_dirs = BTreeSet::new();
        let mut last_parent = &b""[..];
        let mut file_indices = Vec::new();
        let own_files = task_inputs.iter().filter(|input| input.kind != FileEntryKind::Directory);
        let replaced_paths: HashSet<&[u8]> = own_files.map(|input| &input.path[..]).collect();
        for (index, entry) in shared_inputs.iter().enumerate() {
            if self.shared_stamps[index].is_some() || self.must_stay(entry) {
                continue;
            }
            let parent = parent_dirs(&entry.path).next_back().unwrap_or_default();
            if parent != std::mem::replace(&mut last_parent, parent) {
                self.create_writable_dir(parent, &mut touched_dirs).map_err(MaterializeError::io_at(&entry.path))?;
            }
            match entry.kind {
                FileEntryKind::File { .. } if replaced_paths.contains(&entry.path[..]) => {}
                FileEntryKind::File { .. } => file_indices.push(index),
                _ => {
                    self.shared_stamps[index] =
                        Some(stamp_of(&materialize::create_entry(&self.path, entry, store_dirs)?));
                }
            }
            touched_dirs.extend((entry.kind == FileEntryKind::Directory).then_some(index));
        }
        self.copy_shared_files(&file_indices, store_dirs)?;
        self.restore_touched_dirs(touched_dirs)
    }

    /// Restores the modes and modification times of shared directories. Call this after populating them, because they
    /// may be read-only.
    fn restore_touched_dirs(&mut self, touched_dirs: BTreeSet<usize>) -> Result<(), MaterializeError> {
        for index in touched_dirs.into_iter().rev() {
            let entry = &self.shared_inputs[index];
            self.shared_stamps[index] =
                Some(restore_dir_metadata(&self.path, entry).map_err(MaterializeError::io_at(&entry.path))?);
        }
        Ok(())
    }

    /// Creates `dir` and makes it and its ancestors writable. Adds the indices of those that are shared inputs to
    /// `touched_dirs`.
    fn create_writable_dir(&self, dir: &[u8], touched_dirs: &mut BTreeSet<usize>) -> io::Result<()> {
        for index in parent_dirs(dir).chain([dir]).filter_map(|rel_path| self.shared_index(rel_path)) {
            let entry = &self.shared_inputs[index];
            if entry.kind != FileEntryKind::Directory {
                continue;
            }
            let is_first_touch = touched_dirs.insert(index);
            if is_first_touch && entry.mode & 0o700 != 0o700 {
                materialize::create_dirs(&self.path, &entry.path)?;
                fs::set_permissions(self.path.join(as_path(&entry.path)), Permissions::from_mode(0o700))?;
            }
        }
        materialize::create_dirs(&self.path, dir)
    }

    /// Switches to a different set of shared inputs, and deletes the copies that no longer match.
    fn replace_shared_inputs(&mut self, shared_inputs: &Arc<Vec<FileEntry>>) {
        let old_inputs = std::mem::replace(&mut self.shared_inputs, Arc::clone(shared_inputs));
        let old_stamps = std::mem::replace(&mut self.shared_stamps, vec![None; shared_inputs.len()]);
        let mut cursor = 0;
        for (entry, stamp) in old_inputs.iter().zip(old_stamps) {
            match self.next_shared_index(&entry.path, &mut cursor) {
                Some(index) if have_identical_copies(entry, &shared_inputs[index]) => self.shared_stamps[index] = stamp,
                Some(index)
                    if entry.kind == FileEntryKind::Directory
                        && shared_inputs[index].kind == FileEntryKind::Directory => {}
                _ => cache::force_remove(&self.path.join(as_path(&entry.path))),
            }
        }
        // Rescan, because deleting a directory also deleted the copies inside it, and some remaining directories may no
        // longer be needed.
        if !old_inputs.is_empty() {
            let changes = self.scan();
            self.reset(&changes);
        }
    }

    /// Adds the inputs that are specific to a task, and creates the directories for its outputs.
    pub(crate) fn add_task_inputs(
        &mut self,
        inputs: &[FileEntry],
        output_dirs: &[Vec<u8>],
        store_dirs: &[PathBuf],
    ) -> Result<(), MaterializeError> {
        let mut touched_dirs = BTreeSet::new();
        let mut last_parent = Vec::new();
        for rel_path in inputs.iter().filter_map(FileEntry::removed_path) {
            self.remove_shared_copy(rel_path, &mut touched_dirs).map_err(MaterializeError::io_at(rel_path))?;
        }
        self.inherited_caches = inputs.iter().filter_map(FileEntry::annotated_cache).map(<[u8]>::to_vec).collect();
        let entries_to_create = inputs.iter().filter(|entry| !entry.is_annotation());
        for entry in entries_to_create.clone() {
            let entry = FileEntry { path: self.resolve_parent(&entry.path), ..entry.clone() };
            let parent = parent_dirs(&entry.path).next_back().unwrap_or_default();
            if parent != last_parent {
                self.add_implied_dirs(parent, &mut touched_dirs)?;
                last_parent = parent.to_vec();
            }
            if let Some((previous_entry, stamp)) = self.reusable_inputs.remove(&entry.path)
                && previous_entry == entry
            {
                self.record_task_input(entry, stamp);
                continue;
            }
            if self.must_stay(&entry) {
                continue;
            }
            let metadata = self.place_task_input(&entry, store_dirs)?;
            // Skip a directory entry whose path already exists as a symlink to another directory.
            if entry.kind != FileEntryKind::Directory || metadata.is_dir() {
                self.record_task_input(entry, stamp_of(&metadata));
            }
        }
        for dir in output_dirs {
            self.add_implied_dirs(&self.resolve_dir(dir), &mut touched_dirs)?;
        }
        // A dependency of this task may have deleted a shared directory, or replaced it with a file.
        touched_dirs.retain(|index| self.shared_stamps[*index].is_some());
        self.restore_touched_dirs(touched_dirs)?;
        for entry in entries_to_create.rev().filter(|entry| entry.kind == FileEntryKind::Directory) {
            let new_stamp = restore_dir_metadata(&self.path, entry).map_err(MaterializeError::io_at(&entry.path))?;
            if let Some((_, stamp)) = self.task_inputs.get_mut(&entry.path) {
                *stamp = new_stamp;
            }
        }
        Ok(())
    }

    /// Deletes the copy of a shared input that a dependency of the current task deleted.
    fn remove_shared_copy(&mut self, rel_path: &[u8], touched_dirs: &mut BTreeSet<usize>) -> io::Result<()> {
        if self.invalidate_shared(rel_path) {
            self.create_writable_dir(parent_dirs(rel_path).next_back().unwrap_or_default(), touched_dirs)?;
            cache::force_remove(&self.path.join(as_path(rel_path)));
        }
        Ok(())
    }

    /// Marks the shared inputs at and below `rel_path` as missing. Returns false if none were present.
    fn invalidate_shared(&mut self, rel_path: &[u8]) -> bool {
        let indices = self.shared_index(rel_path).into_iter().chain(self.descendant_indices(rel_path));
        indices.filter_map(|index| self.shared_stamps[index].take()).count() > 0
    }

    fn record_task_input(&mut self, entry: FileEntry, stamp: MetadataStamp) {
        if entry.kind != FileEntryKind::Directory || !self.is_shared_dir(&entry.path) {
            self.invalidate_shared(&entry.path);
        }
        self.task_inputs.insert(entry.path.clone(), (entry, stamp));
    }

    /// Creates `dir` and its ancestors, and records those that are not inputs as implied directories.
    fn add_implied_dirs(&mut self, dir: &[u8], touched_dirs: &mut BTreeSet<usize>) -> Result<(), MaterializeError> {
        self.create_writable_dir(dir, touched_dirs).map_err(MaterializeError::io_at(dir))?;
        for rel_path in parent_dirs(dir).chain([dir]).filter(|rel_path| !rel_path.is_empty()) {
            let is_shared = self.shared_index(rel_path).is_some_and(|index| self.shared_stamps[index].is_some());
            let is_input = is_shared || self.task_inputs.contains_key(rel_path);
            if !is_input || self.find_input(rel_path).is_some_and(|input| input.kind != FileEntryKind::Directory) {
                let mode =
                    self.path.join(as_path(rel_path)).metadata().map_err(MaterializeError::io_at(rel_path))?.mode()
                        & 0o7777;
                self.record_task_input(
                    FileEntry { mode, ..FileEntry::directory(rel_path.to_vec()) },
                    IMPLIED_DIR_STAMP,
                );
            }
        }
        Ok(())
    }

    /// Resolves symlinks in the parent of `rel_path`. The result is the path under which a scan reports the file.
    pub(crate) fn resolve_parent(&self, rel_path: &[u8]) -> Vec<u8> {
        match parent_dirs(rel_path).next_back() {
            Some(parent) => join_path(&self.resolve_dir(parent), &rel_path[parent.len() + 1..]),
            None => rel_path.to_vec(),
        }
    }

    /// Resolves the symlinks in `dir`. Returns `dir` unchanged if they do not lead to a directory in the workspace.
    fn resolve_dir(&self, dir: &[u8]) -> Vec<u8> {
        let is_link = |ancestor: &&[u8]| !ancestor.is_empty() && self.path.join(as_path(ancestor)).is_symlink();
        let resolved = parent_dirs(dir).chain([dir]).rfind(is_link).and_then(|link| {
            let target = fs::canonicalize(self.path.join(as_path(link))).ok().filter(|target| target.is_dir())?;
            let target = target.strip_prefix(fs::canonicalize(&self.path).ok()?).ok()?.as_os_str().as_bytes();
            Some(dir.get(link.len() + 1..).map_or_else(|| target.to_vec(), |suffix| join_path(target, suffix)))
        });
        resolved.unwrap_or_else(|| dir.to_vec())
    }

    /// Prepares for the task to start, so that a scan detects every later change. Also creates the file `marker`, from
    /// which another process can find the changes if the agent is killed (see [`start_marker`]).
    pub(crate) fn start_tracking(&mut self, marker: &Path) -> io::Result<()> {
        // If the task had a checkpoint archive, it has already been unpacked and deleted.
        self.task_inputs.remove(CHECKPOINT_ARCHIVE_PATH);
        // The file system's clock is read by recreating the marker and taking its ctime.
        let read_clock = || Ok::<_, io::Error>(stamp_of(&File::create(marker)?.metadata()?).ctime);
        let mut start_time = read_clock()?;
        let trusts_timestamps = marker.parent().is_some_and(timestamps::are_updated_by_mmap);
        if trusts_timestamps {
            // Wait for the next clock tick if too much data was copied in the current one.
            for _ in 0..MAX_TICK_WAIT_MS {
                let stamps =
                    self.shared_stamps.iter().flatten().chain(self.task_inputs.values().map(|(_, stamp)| stamp));
                if stamps.filter(|stamp| stamp.ctime >= start_time).map(|stamp| stamp.size_bytes).sum::<u64>()
                    <= MAX_HASHED_BYTES
                {
                    break;
                }
                thread::sleep(Duration::from_millis(1));
                start_time = read_clock()?;
            }
        } else {
            // Treat every stamp as inconclusive.
            start_time = [i64::MIN; 2];
        }
        for (entry, stamp) in self.task_inputs.values_mut() {
            // Adding entries may have changed a directory's metadata, so record its current state.
            if entry.kind == FileEntryKind::Directory
                && let Ok(metadata) = self.path.join(as_path(&entry.path)).symlink_metadata()
            {
                entry.mode = metadata.mode() & 0o7777;
                if *stamp != IMPLIED_DIR_STAMP {
                    *stamp = stamp_of(&metadata);
                }
            }
            // Hash the copy if its timestamps may miss a write. Also hash it if the timestamps of the user's original
            // file may miss one, because the manager then needs the hash to detect edits to the original.
            if let FileEntryKind::File { content, .. } = &mut entry.kind
                && let ContentSource::LocalFile(original) = content
                && (stamp.ctime >= start_time || timestamps::can_miss_writes(as_path(original)))
            {
                *content = ContentSource::Blob(hash_path(&self.path, &entry.path)?);
            }
        }
        if !trusts_timestamps {
            let shared_inputs = self.shared_inputs.iter().filter(|entry| !self.task_inputs.contains_key(&entry.path));
            start_marker::write_hashes(marker, shared_inputs.chain(self.task_inputs.values().map(|(entry, _)| entry)))?;
        }
        self.min_inconclusive_ctime = Some(start_time);
        Ok(())
    }

    /// Returns true if the input belongs to a build cache that a dependency wrote. Such a file does not exist in the
    /// user's project.
    pub(crate) fn is_from_inherited_cache(&self, rel_path: &[u8]) -> bool {
        let is_cache = |ancestor: &[u8]| self.inherited_caches.iter().any(|cache| cache == ancestor);
        parent_dirs(rel_path).chain([rel_path]).any(is_cache) && self.task_inputs.contains_key(rel_path)
    }

    pub(crate) fn find_input(&self, rel_path: &[u8]) -> Option<&FileEntry> {
        self.task_inputs
            .get(rel_path)
            .map(|(entry, _)| entry)
            .or_else(|| Some(&self.shared_inputs[self.shared_index(rel_path)?]))
    }

    /// Returns true if the agent created the directory only to hold an input or an output.
    pub(crate) fn is_implied_dir(&self, rel_path: &[u8]) -> bool {
        self.task_inputs.get(rel_path).is_some_and(|(_, stamp)| *stamp == IMPLIED_DIR_STAMP)
    }

    /// Returns the permission bits that the task removed from and added to `dir`, in that order.
    pub(crate) fn changed_permissions(&self, dir: &[u8]) -> (u32, u32) {
        let input = self.find_input(dir).filter(|entry| entry.kind == FileEntryKind::Directory);
        let old_mode = input.map_or(!*UMASK, |entry| entry.mode) & 0o777;
        let metadata = self.path.join(as_path(dir)).symlink_metadata().ok().filter(Metadata::is_dir);
        let new_mode = metadata.map_or(old_mode, |metadata| metadata.mode() & 0o777);
        // Ignore added bits on a new directory, because a default ACL can grant more than the umask allows.
        (old_mode & !new_mode, if input.is_some() { new_mode & !old_mode } else { 0 })
    }

    /// Returns the input at `rel_path` if it is a symlink.
    pub(crate) fn symlink_input(&self, rel_path: &[u8]) -> Option<&FileEntry> {
        self.find_input(rel_path).filter(|entry| matches!(entry.kind, FileEntryKind::Symlink { .. }))
    }

    fn shared_index(&self, rel_path: &[u8]) -> Option<usize> {
        self.shared_inputs.binary_search_by(|entry| entry.path[..].cmp(rel_path)).ok()
    }

    /// Like [`Self::shared_index`], but avoids the search for consecutive paths. `cursor` is the index to try first.
    fn next_shared_index(&self, rel_path: &[u8], cursor: &mut usize) -> Option<usize> {
        let is_at_cursor = self.shared_inputs.get(*cursor).is_some_and(|entry| entry.path == rel_path);
        let index = if is_at_cursor { *cursor } else { self.shared_index(rel_path)? };
        *cursor = index + 1;
        Some(index)
    }

    /// Returns the indices of the shared inputs below the directory `rel_path`.
    fn descendant_indices(&self, rel_path: &[u8]) -> std::ops::Range<usize> {
        let [start, end] = [b'/', b'/' + 1].map(|byte_after_path| {
            // The descendants are the paths from `<rel_path>/` up to `<rel_path>0`, because `0` is the byte after `/`.
            let bound = [rel_path, &[byte_after_path]].concat();
            self.shared_inputs.partition_point(|entry| entry.path < bound)
        });
        start..end
    }

    /// Returns true if `rel_path` is a shared input directory or an ancestor of a shared input.
    fn is_shared_dir(&self, rel_path: &[u8]) -> bool {
        match self.shared_index(rel_path) {
            Some(index) => self.shared_inputs[index].kind == FileEntryKind::Directory,
            None => !self.descendant_indices(rel_path).is_empty(),
        }
    }
}

fn restore_dir_metadata(root: &Path, entry: &FileEntry) -> io::Result<MetadataStamp> {
    let dir = File::open(root.join(as_path(&entry.path)))?;
    materialize::set_metadata(&dir, entry)?;
    Ok(stamp_of(&dir.metadata()?))
}

/// Returns true if the copies of two entries would be identical.
fn have_identical_copies(a: &FileEntry, b: &FileEntry) -> bool {
    let is_same_content = match a.kind {
        FileEntryKind::File { .. } => a.blob().is_some() && a.blob() == b.blob(),
        _ => a.kind == b.kind,
    };
    is_same_content && (a.mode, a.mtime_ns) == (b.mode, b.mtime_ns)
}

#[cfg(test)]
mod tests;
