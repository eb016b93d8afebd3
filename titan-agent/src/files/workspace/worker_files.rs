//! Passes a workspace from one task of a persistent worker to the next, while the worker keeps running in it.
//!
//! A *worker file* belongs to the worker instead of a task. It stays in place, and is never a later task's output:
//!
//! - A file that the worker wrote before it read its first task stays until the worker exits. So does an input that it
//!   opened only for writing, such as a log.
//! - A file that is open at the end of a task stays until the end of a task at which it is closed.
//!
//! The ancestors of these files are worker files too, unless they contain shared inputs and therefore stay anyway.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, Metadata, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use titan_blobs::database::database_of_log;
use titan_fs::{UMASK, as_path};
use titan_platform::{FileAccess, OpenFile};
use titan_proto::files::{FileEntry, FileEntryKind, parent_dirs};

use super::watched_listing::WatchedListing;
use super::{TaskWorkspace, WorkspaceChanges};
use crate::files::changes::{ChangeRole, FileChange};
use crate::files::retained::AttemptKey;
use crate::files::stamp::{MetadataStamp, stamp_of};

#[derive(Debug, Default)]
pub(super) struct WorkerFile {
    is_from_start: bool,
    /// The stamp of the version that exists elsewhere too, as an input or as an output that was sent.
    saved_stamp: Option<MetadataStamp>,
    /// The attempt in which the file first differed from that version. It is retained among that attempt's files.
    author: Option<AttemptKey>,
}

/// The paths in a workspace or in its `..` that a worker has open, and their ancestors.
#[derive(Debug, Default)]
pub(crate) struct OpenPaths(HashMap<Vec<u8>, FileAccess>);

/// What the end of an attempt means for the worker files.
#[derive(Debug, Default)]
pub(crate) struct WorkerFileUpdate {
    /// The files that the attempt has become the author of. They are retained once they are released.
    pub(crate) authored: Vec<FileChange>,
    /// The files that the worker no longer needs and that must be retained, by author.
    pub(crate) released: BTreeMap<AttemptKey, Vec<FileChange>>,
}

impl OpenPaths {
    pub(crate) fn new(workspace: &TaskWorkspace, files: &[OpenFile]) -> Self {
        let mut paths: HashMap<Vec<u8>, FileAccess> = HashMap::new();
        let Ok(root) = fs::canonicalize(&workspace.path) else { return Self::default() };
        for file in files {
            let in_parent = || Some(Path::new("..").join(file.path.strip_prefix(root.parent()?).ok()?));
            let Some(rel_path) = file.path.strip_prefix(&root).ok().map(Path::to_owned).or_else(in_parent) else {
                continue;
            };
            let rel_path = rel_path.as_os_str().as_bytes();
            let access = paths.entry(rel_path.to_vec()).or_default();
            *access = file.access.max(*access);
            for parent in parent_dirs(rel_path) {
                paths.entry(parent.to_vec()).or_default();
            }
        }
        // The workspace itself is usually the working directory.
        paths.remove(&b""[..]);
        Self(paths)
    }

    pub(crate) fn contains(&self, rel_path: &[u8]) -> bool {
        self.0.contains_key(rel_path)
    }

    pub(crate) fn writable(&self) -> impl Iterator<Item = &[u8]> {
        self.0.keys().map(Vec::as_slice).filter(|rel_path| self.is_writable(rel_path))
    }

    pub(crate) fn is_writable(&self, rel_path: &[u8]) -> bool {
        self.0.get(rel_path).is_some_and(|access| *access != FileAccess::Read)
    }
}

impl TaskWorkspace {
    pub(crate) fn is_worker_file(&self, rel_path: &[u8]) -> bool {
        self.worker_files.contains_key(rel_path)
    }

    /// Returns true if creating an input would replace a worker file or a reusable copy.
    pub(super) fn must_stay(&self, input: &FileEntry) -> bool {
        input.kind != FileEntryKind::Directory
            && (self.is_worker_file(&input.path) || self.reusable_inputs.contains_key(&input.path))
    }

    /// Returns true if anything would be deleted or moved after the task, unless the worker has it open.
    pub(crate) fn depends_on_open_files(&self, changes: &WorkspaceChanges) -> bool {
        !changes.writes.is_empty()
            || !self.task_inputs.is_empty()
            || self.worker_files.values().any(|file| !file.is_from_start)
    }

    /// Returns the paths of the files from the worker's start that would be outputs if a task had written them.
    pub(crate) fn withheld_paths<'c>(&self, changes: &'c WorkspaceChanges) -> impl Iterator<Item = &'c [u8]> {
        let is_withheld = |change: &&FileChange| {
            let file = &self.worker_files[&change.path];
            file.is_from_start
                && !change.is_dir
                && change.role == ChangeRole::Output
                && file.saved_stamp != Some(change.stamp)
        };
        changes.worker_files.iter().filter(is_withheld).map(|change| &change.path[..])
    }

    /// Takes the worker's files out of the changes that a scan has found.
    pub(super) fn extract_worker_files(&mut self, writes: &mut Vec<FileChange>) -> Vec<FileChange> {
        if self.worker_files.is_empty() {
            return Vec::new();
        }
        // The transaction log of an input has the task's changes to that database, whoever created the log.
        for change in writes.iter().filter(|change| change.size_bytes > 0) {
            if database_of_log(&change.path)
                .is_some_and(|database| self.find_input(database).is_some() && !self.is_worker_file(database))
            {
                self.worker_files.remove(&change.path);
            }
        }
        // A change to a directory that is an input stays the task's, like the matching entry in `invalidated_inputs`.
        let is_workers = |change: &mut FileChange| {
            self.is_worker_file(&change.path) && !(change.is_dir && self.task_inputs.contains_key(&change.path))
        };
        writes.extract_if(.., is_workers).collect()
    }

    /// Returns the paths of the worker files that exist nowhere else.
    pub(crate) fn unsent_worker_paths(&self) -> BTreeSet<Vec<u8>> {
        self.worker_files.iter().filter(|(_, file)| file.author.is_some()).map(|(path, _)| path.clone()).collect()
    }

    /// Makes the changes so far the worker's own. Call this when it waits for its first task.
    pub(crate) fn adopt_start_files(&mut self, open_paths: &OpenPaths) {
        self.watched_listing = WatchedListing::new();
        let had_stamps: Vec<bool> = self.shared_stamps.iter().map(Option::is_some).collect();
        let changes = self.scan();
        // The scan has cleared the stamps of the directories that have changed. Those changes are not the task's.
        for (index, entry) in self.shared_inputs.iter().enumerate() {
            if had_stamps[index] && self.shared_stamps[index].is_none() && entry.kind == FileEntryKind::Directory {
                self.shared_stamps[index] = self.metadata(&entry.path).filter(Metadata::is_dir).as_ref().map(stamp_of);
            }
        }
        for (rel_path, access) in &open_paths.0 {
            if *access == FileAccess::Write
                && self.find_input(rel_path).is_some()
                && let Some(metadata) = self.metadata(rel_path)
            {
                self.adopt_start_file(rel_path, Some(stamp_of(&metadata)));
            }
        }
        for change in &changes.writes {
            self.adopt_start_file(&change.path, None);
        }
    }

    fn adopt_start_file(&mut self, rel_path: &[u8], saved_stamp: Option<MetadataStamp>) {
        for path in parent_dirs(rel_path).chain([rel_path]) {
            self.adopt(path, WorkerFile { is_from_start: true, saved_stamp, author: None });
        }
    }

    /// Adds a worker file. Unless it is a directory, it no longer counts as an input.
    fn adopt(&mut self, rel_path: &[u8], file: WorkerFile) {
        if self.is_shared_dir(rel_path) {
            return;
        }
        if self.find_input(rel_path).is_some_and(|input| input.kind != FileEntryKind::Directory) {
            self.task_inputs.remove(rel_path);
            self.invalidate_shared(rel_path);
        }
        self.worker_files.insert(rel_path.to_vec(), file);
    }

    /// Updates the worker files at the end of an attempt, and takes those that must stay out of its writes.
    ///
    /// `open_paths` is `None` if the worker has exited. `sent_paths` are the attempt's outputs.
    pub(crate) fn update_worker_files(
        &mut self,
        attempt_key: AttemptKey,
        changes: &mut WorkspaceChanges,
        open_paths: Option<&OpenPaths>,
        sent_paths: &BTreeSet<Vec<u8>>,
    ) -> WorkerFileUpdate {
        let is_open = |rel_path: &[u8]| open_paths.is_some_and(|open_paths| open_paths.contains(rel_path));
        let mut present_files = std::mem::take(&mut changes.worker_files);
        // An input is restored even if it is open.
        let must_stay = |change: &mut FileChange| is_open(&change.path) && self.find_input(&change.path).is_none();
        let opened_files: Vec<FileChange> = changes.writes.extract_if(.., must_stay).collect();
        for change in opened_files {
            let saved_stamp = sent_paths.contains(&change.path).then_some(change.stamp);
            self.adopt(&change.path, WorkerFile { saved_stamp, ..WorkerFile::default() });
            present_files.push(change);
        }

        let mut update = WorkerFileUpdate::default();
        let mut previous_files = std::mem::take(&mut self.worker_files);
        let is_needed =
            |rel_path: &[u8], file: &WorkerFile| (file.is_from_start && open_paths.is_some()) || is_open(rel_path);
        for change in present_files {
            let Some(mut file) = previous_files.remove(&change.path) else { continue };
            if file.author.is_none() && !change.is_dir && file.saved_stamp != Some(change.stamp) {
                file.author = Some(attempt_key);
                update.authored.push(change.clone());
            }
            if is_needed(&change.path, &file) {
                self.worker_files.insert(change.path, file);
            } else if let Some(author) = file.author {
                update.released.entry(author).or_default().push(change);
            }
        }
        // The remaining ones were deleted, or are directories that the scan has taken for inputs.
        previous_files.retain(|rel_path, file| is_needed(rel_path, file) && self.task_inputs.contains_key(rel_path));
        self.worker_files.extend(previous_files);
        update
    }

    /// Reverts a task's changes, but leaves its intact inputs for [`Self::prepare_next_task`]. Returns false if the
    /// cleanup failed.
    pub(crate) fn finish_task(&mut self, changes: &WorkspaceChanges) -> bool {
        for input in &changes.invalidated_inputs {
            let is_still_dir = input.kind == FileEntryKind::Directory
                && self.metadata(&input.path).is_some_and(|metadata| metadata.is_dir());
            if !is_still_dir {
                self.task_inputs.remove(&input.path);
            }
        }
        self.revert(changes)
    }

    /// Deletes the previous task's inputs, except those that the next task has too, or that the worker has open.
    /// `required_dirs` are the directories for the next task's outputs.
    ///
    /// Returns false if the next task cannot run in this workspace, for example because an input would replace a file
    /// that the worker has written.
    pub(crate) fn prepare_next_task(
        &mut self,
        previous_inputs: &[FileEntry],
        inputs: &[FileEntry],
        required_dirs: &[Vec<u8>],
        open_paths: &OpenPaths,
    ) -> bool {
        let previous_inputs: HashMap<&[u8], &FileEntry> =
            previous_inputs.iter().map(|input| (&input.path[..], input)).collect();
        let mut repeated_files = HashMap::new();
        let mut needed_dirs: HashSet<&[u8]> = HashSet::new();
        for dir in required_dirs {
            needed_dirs.extend(parent_dirs(dir).chain([&dir[..]]));
        }
        let mut file_paths = HashSet::new();
        for input in inputs.iter().filter(|input| !input.is_annotation()) {
            let rel_path = &input.path[..];
            needed_dirs.extend(parent_dirs(rel_path));
            if input.kind == FileEntryKind::Directory {
                needed_dirs.insert(rel_path);
                continue;
            }
            file_paths.insert(rel_path);
            let is_repeated = previous_inputs.get(rel_path) == Some(&input);
            match self.worker_files.get(rel_path) {
                // The worker has made this input its own.
                Some(file) if file.is_from_start && is_repeated => {}
                Some(file) if file.is_from_start || file.author.is_some() => return false,
                Some(_) => {
                    self.worker_files.remove(rel_path);
                }
                None if is_repeated => {
                    repeated_files.insert(rel_path, input);
                }
                None => {}
            }
        }

        // In sorted order, a directory becomes writable before its contents are deleted.
        let old_copies: BTreeMap<_, _> = self.task_inputs.drain().collect();
        for (rel_path, (entry, stamp)) in old_copies {
            let Some(metadata) = self.metadata(&rel_path) else { continue };
            if let Some(input) = repeated_files.get(&rel_path[..])
                && stamp_of(&metadata) == stamp
            {
                self.reusable_inputs.insert(rel_path, ((*input).clone(), stamp));
                continue;
            }
            if open_paths.contains(&rel_path) && !file_paths.contains(&rel_path[..]) && !self.is_worker_file(&rel_path)
            {
                self.adopt(&rel_path, WorkerFile { saved_stamp: Some(stamp), ..WorkerFile::default() });
            }
            let is_dir = entry.kind == FileEntryKind::Directory && metadata.is_dir();
            let is_needed_dir = is_dir && (needed_dirs.contains(&rel_path[..]) || self.is_shared_dir(&rel_path));
            if !is_needed_dir && !self.is_worker_file(&rel_path) {
                if !self.remove(&rel_path) {
                    return false;
                }
            } else if is_dir {
                let default_permissions = Permissions::from_mode(0o777 & !*UMASK);
                if fs::set_permissions(self.path.join(as_path(&rel_path)), default_permissions).is_err() {
                    return false;
                }
            }
            // Have the metadata of the affected shared directories restored.
            for dir in parent_dirs(&rel_path).next_back().into_iter().chain([&rel_path[..]]) {
                if let Some(index) = self.shared_index(dir) {
                    self.shared_stamps[index] = None;
                }
            }
        }
        true
    }

    fn metadata(&self, rel_path: &[u8]) -> Option<Metadata> {
        self.path.join(as_path(rel_path)).symlink_metadata().ok()
    }
}
