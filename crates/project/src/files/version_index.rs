//! Indexes the version that each task wrote of each local path. The index can be rebuilt from the journal.
//!
//! A task's *predecessors* are the tasks that it depends on, directly or indirectly, and its *successors* are those
//! that depend on it. All other tasks are *independent* of it.

use std::iter;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::resolve_path;
use titan_manager::journal::{
    CommittedContent, CommittedFile, FileAttributes, OutputCaveat, OutputNote, OutputNoteKind, RecoveredState,
};
use titan_platform::sync::lock;
use titan_proto::files::BlobId;
use titan_proto::id::{JobId, TaskId};
use titan_spec::order::TaskOrder;
use titan_spec::paths::{path_from_bytes, path_to_bytes};

const MIN_TASK_ID: TaskId = TaskId { job: JobId(0), index: 0 };
const MAX_TASK_ID: TaskId = TaskId { job: JobId(u32::MAX), index: u32::MAX };

/// A local path. It is reference-counted, because several maps use it as a key.
pub(super) type PathKey = Arc<[u8]>;

/// A shared handle to the [`VersionIndex`] of a batch.
#[derive(Debug, Clone, Default)]
pub struct CommittedVersions(Arc<Mutex<VersionIndex>>);

/// The file versions that the tasks of a batch have committed, by path and by task.
#[derive(Debug, Default)]
pub struct VersionIndex {
    /// The dependencies between tasks.
    pub(super) order: TaskOrder,
    by_path: SortedMap<(PathKey, TaskId), OutputVersion>,
    by_task: SortedMap<TaskId, Vec<PathKey>>,
    attributes: SortedMap<(TaskId, PathKey), FileAttributes>,
    /// The hash of every content that has been committed at each path, with the task that wrote it. The task is `None`
    /// for *unowned* content, which any task may replace: an unchanged input, or the output of a task that runs again.
    content_history: SortedSet<(PathKey, BlobId, Option<TaskId>)>,
    /// The notes about outputs that were saved under another name, or could not be written to the project.
    pub(super) renamed_or_blocked_notes: SortedMap<(TaskId, PathKey), OutputNoteKind>,
    /// The warnings about each path, with the last task that caused each one.
    pub(super) caveats: SortedMap<(OutputCaveat, PathKey), TaskId>,
    /// Paths at which the outputs of two tasks have conflicted.
    contested_paths: SortedSet<PathKey>,
    inodes: InodeIndex,
}

/// The version of a path that one task wrote.
#[derive(Debug, Clone)]
pub struct OutputVersion {
    pub(super) task: TaskId,
    /// The length of the prefix that the local path has in addition to the path in the task directory.
    pub(super) prefix_len: u32,
    pub content: CommittedContent,
    pub location: VersionLocation,
    pub(super) attributes: Option<FileAttributes>,
}

/// Where a version was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VersionLocation {
    /// In the project, at its own path.
    AtPath,
    /// In the project, at this other path, because of a conflict.
    SavedAs(PathKey),
    /// Not in the project, because an existing file obstructs its path.
    Blocked,
    /// Not in the project, because it belongs to a cache directory, which is only passed to successors.
    Cached,
}

/// Who wrote a local file, relative to a given task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAuthor {
    /// The task may replace the file freely: it wrote the file itself, or the file is an unchanged input or the old
    /// output of a task that runs again.
    ThisTaskOrUnowned,
    Predecessor(TaskId),
    Independent(TaskId),
    User,
}

/// Maps device and inode numbers to committed paths. New paths wait in `unindexed_paths` until the next lookup.
#[derive(Debug, Default)]
struct InodeIndex {
    paths: SortedMap<(u64, u64), PathKey>,
    unindexed_paths: Vec<PathKey>,
}

impl CommittedVersions {
    /// Rebuilds the index from the commits in the journal.
    pub fn restore(order: TaskOrder, recovered: &RecoveredState) -> Self {
        let mut versions = VersionIndex { order, ..VersionIndex::default() };
        let withdrawn_files = recovered.withdrawn_files.iter();
        versions
            .content_history
            .extend(withdrawn_files.filter_map(|file| Some((file.path[..].into(), file.content.blob()?, None))));
        for note in recovered.output_notes.values().flatten() {
            versions.add_note(note);
        }
        recovered.committed_files().for_each(|(task, files)| versions.add_files(task, files));
        Self(Arc::new(Mutex::new(versions)))
    }

    pub fn lock(&self) -> MutexGuard<'_, VersionIndex> {
        lock(&self.0)
    }
}

impl OutputVersion {
    pub(super) fn is_cached(&self) -> bool {
        self.location == VersionLocation::Cached
    }

    pub(super) fn is_in_project(&self) -> bool {
        matches!(self.location, VersionLocation::AtPath | VersionLocation::SavedAs(_))
    }

    /// Returns the local path at which this version of `path` was committed, which differs from `path` after a
    /// conflict.
    pub fn committed_path<'a>(&'a self, path: &'a [u8]) -> &'a [u8] {
        if let VersionLocation::SavedAs(saved_as) = &self.location { saved_as } else { path }
    }
}

impl VersionIndex {
    /// Adds a note about an output, before the output itself is added with `add_files`. Returns `false` if the note is
    /// redundant, and need not be journaled.
    pub fn add_note(&mut self, OutputNote { task, path, kind }: &OutputNote) -> bool {
        let path = PathKey::from(&path[..]);
        match *kind {
            OutputNoteKind::Caveat(caveat) => {
                return self.caveats.insert((caveat, path), *task).is_none_or(|previous| previous.job != task.job);
            }
            OutputNoteKind::Attributes(attributes) => {
                return self.attributes.insert((*task, path), attributes) != Some(attributes);
            }
            OutputNoteKind::Cached(content) => {
                return self.insert_version(path, *task, 0, content, VersionLocation::Cached);
            }
            OutputNoteKind::Renamed { other_task, .. } => {
                self.contested_paths.extend(other_task.map(|_| PathKey::clone(&path)));
            }
            OutputNoteKind::Blocked { prefix_len, content, .. } => {
                self.insert_version(PathKey::clone(&path), *task, prefix_len, content, VersionLocation::Blocked);
            }
        }
        self.renamed_or_blocked_notes.insert((*task, path), kind.clone()).is_none()
    }

    pub(crate) fn add_files(&mut self, task: TaskId, files: &[CommittedFile]) {
        let notes = self
            .renamed_or_blocked_notes
            .range((task, PathKey::default())..)
            .take_while(|((note_task, _), _)| *note_task == task);
        // Maps the path under which each conflicting file was saved to its original path.
        let original_paths: SortedMap<Vec<u8>, PathKey> = notes
            .filter_map(|((_, path), note)| match note {
                OutputNoteKind::Renamed { saved_as, .. } => Some((saved_as.clone(), PathKey::clone(path))),
                _ => None,
            })
            .collect();
        for &CommittedFile { ref path, prefix_len, content } in files {
            let committed_path = PathKey::from(&path[..]);
            if let Some(blob) = content.blob() {
                let author = Some(task).filter(|_| !content.is_unchanged());
                self.content_history.insert((PathKey::clone(&committed_path), blob, author));
                self.inodes.unindexed_paths.push(PathKey::clone(&committed_path));
            }
            let (path, location) = match original_paths.get(path) {
                Some(original_path) => (PathKey::clone(original_path), VersionLocation::SavedAs(committed_path)),
                None => (committed_path, VersionLocation::AtPath),
            };
            self.insert_version(path, task, prefix_len, content, location);
        }
    }

    /// Adds or replaces a task's version of a path. Returns `false` if the task already had one.
    fn insert_version(
        &mut self,
        path: PathKey,
        task: TaskId,
        prefix_len: u32,
        content: CommittedContent,
        location: VersionLocation,
    ) -> bool {
        let attributes = self.attributes.get(&(task, PathKey::clone(&path))).copied();
        let version = OutputVersion { task, prefix_len, content, location, attributes };
        let is_new = self.by_path.insert((PathKey::clone(&path), task), version).is_none();
        self.by_task.entry(task).or_default().extend(is_new.then_some(path));
        is_new
    }

    /// Removes the versions of a task that is about to run again. Its files become unowned.
    pub fn withdraw(&mut self, task: TaskId) {
        for path in self.by_task.remove(&task).unwrap_or_default() {
            if let Some(version) = self.by_path.remove(&(PathKey::clone(&path), task))
                && let (Some(blob), committed_path) =
                    (version.content.blob(), PathKey::from(version.committed_path(&path)))
                && self.content_history.remove(&(PathKey::clone(&committed_path), blob, Some(task)))
            {
                self.content_history.insert((committed_path, blob, None));
            }
            self.attributes.remove(&(task, PathKey::clone(&path)));
            self.renamed_or_blocked_notes.remove(&(task, path));
        }
    }

    /// Returns the versions that `tasks` have written, in task order.
    pub(crate) fn for_tasks(&self, tasks: RangeInclusive<TaskId>) -> impl Iterator<Item = (&PathKey, &OutputVersion)> {
        let paths = self.by_task.range(tasks).flat_map(|(task, paths)| paths.iter().map(|path| (path, *task)));
        paths.map(|(path, task)| (path, &self.by_path[&(PathKey::clone(path), task)]))
    }

    pub fn for_job(&self, job: JobId) -> impl Iterator<Item = (&PathKey, &OutputVersion)> {
        self.for_tasks(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX })
    }

    pub(super) fn for_path(
        &self,
        path: &PathKey,
        tasks: &RangeInclusive<TaskId>,
    ) -> impl Iterator<Item = (TaskId, &OutputVersion)> + use<'_> {
        let range = (PathKey::clone(path), *tasks.start())..=(PathKey::clone(path), *tasks.end());
        self.by_path.range(range).map(|((_, task), version)| (*task, version))
    }

    /// Returns the paths that start with `prefix` and have at least one version.
    pub(super) fn paths_with_prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a PathKey> {
        let next_path = |start: (PathKey, TaskId)| self.by_path.range(start..).next().map(|((path, _), _)| path);
        iter::successors(next_path((prefix.into(), MIN_TASK_ID)), move |path| {
            next_path((PathKey::clone(path), MAX_TASK_ID))
        })
        .take_while(|path| path.starts_with(prefix))
    }

    /// Returns the jobs that have versions of a path, in order.
    fn jobs_at<'a>(&'a self, path: &'a PathKey) -> impl Iterator<Item = JobId> {
        let next_job = |job: u32| {
            self.for_path(path, &(TaskId { job: JobId(job), index: 0 }..=MAX_TASK_ID)).next().map(|entry| entry.0.job)
        };
        iter::successors(next_job(0), move |job| next_job(job.0 + 1))
    }

    /// Returns the predecessors of `task`, as one range for each job that has versions of `path`.
    pub(super) fn predecessors_at<'a>(
        &'a self,
        task: TaskId,
        path: &'a PathKey,
    ) -> impl Iterator<Item = RangeInclusive<TaskId>> {
        self.jobs_at(path)
            .take_while(move |job| *job < task.job)
            .filter_map(move |job| self.order.related_tasks(task, job))
    }

    /// Returns the author of each content that has been committed at `path`, or `None` for unowned content.
    fn authors_at(&self, path: &[u8]) -> impl Iterator<Item = Option<TaskId>> {
        let entries = self.content_history.range((path.into(), BlobId::default(), None)..);
        entries.take_while(move |(entry_path, ..)| **entry_path == *path).map(|(.., task)| *task)
    }

    /// Returns `true` if the batch has committed a file at `path`, even an unchanged input.
    pub(crate) fn was_committed(&self, path: &[u8]) -> bool {
        self.authors_at(path).next().is_some()
    }

    /// Returns `true` if a task has written the file at `path`.
    pub(super) fn is_written(&self, path: &[u8]) -> bool {
        self.authors_at(path).any(|task| task.is_some())
    }

    /// Returns `true` if a successor of `task` has written `path`.
    pub(super) fn is_written_by_successor(&self, task: TaskId, path: &PathKey) -> bool {
        let successor_ranges =
            self.jobs_at(path).filter(|job| *job > task.job).filter_map(|job| self.order.related_tasks(task, job));
        let mut contents =
            successor_ranges.flat_map(|tasks| self.for_path(path, &tasks)).map(|(_, version)| version.content);
        contents.any(|content| content != CommittedContent::Deleted && !content.is_unchanged())
    }

    /// Returns who wrote `content`, the current content of `path`, relative to `task`.
    pub(crate) fn find_author(
        &mut self,
        task: TaskId,
        root: &Path,
        path: &Path,
        content: CommittedContent,
    ) -> FileAuthor {
        // A task may have committed the same file under another path.
        let alias = (!self.is_written(path_to_bytes(path))).then(|| self.inodes.find_alias(root, path)).flatten();
        let path = alias.unwrap_or_else(|| path_to_bytes(path).into());
        let author_of = |blob: BlobId| {
            let key = |task: Option<TaskId>| (PathKey::clone(&path), blob, task);
            let first_author = |tasks: RangeInclusive<TaskId>| {
                self.content_history.range(key(Some(*tasks.start()))..=key(Some(*tasks.end()))).next()?.2
            };
            let mut authors = self
                .content_history
                .range(key(Some(MIN_TASK_ID))..=key(Some(MAX_TASK_ID)))
                .filter_map(|(.., author)| *author);
            let is_independent = |other: &TaskId| {
                self.order.related_tasks(task, other.job).is_none_or(|related_tasks| !related_tasks.contains(other))
            };
            (first_author(task..=task).map(|_| FileAuthor::ThisTaskOrUnowned))
                // Check independent tasks first: if one only ran `chmod` or `touch`, its version has the same content
                // as a predecessor's.
                .or_else(|| authors.find(is_independent).map(FileAuthor::Independent))
                .or_else(|| self.predecessors_at(task, &path).find_map(first_author).map(FileAuthor::Predecessor))
                .or_else(|| first_author(MIN_TASK_ID..=MAX_TASK_ID).map(FileAuthor::Independent))
                .or_else(|| self.content_history.contains(&key(None)).then_some(FileAuthor::ThisTaskOrUnowned))
        };
        // Old journals record a symlink without its target, so such a record matches any symlink.
        let contents = [content].into_iter().chain(content.is_symlink().then_some(CommittedContent::LegacySymlink));
        contents.filter_map(CommittedContent::blob).find_map(author_of).unwrap_or(FileAuthor::User)
    }

    /// Returns the note about `task`'s output at `path`, if an earlier commit of the same result renamed or blocked it.
    pub(crate) fn renamed_or_blocked_note(&self, task: TaskId, path: &Path) -> Option<&OutputNoteKind> {
        self.renamed_or_blocked_notes.get(&(task, path_to_bytes(path).into()))
    }

    /// Returns `true` if two tasks have conflicted at `path`.
    pub fn is_contested(&self, path: &Path) -> bool {
        self.contested_paths.contains(path_to_bytes(path))
    }

    /// Returns the files and symlinks that tasks have committed to the project, deduplicated and sorted by job and
    /// path.
    pub fn committed_paths(&self) -> Vec<PathBuf> {
        let mut seen = SortedSet::new();
        let project_versions =
            self.by_path.iter().filter(|(_, version)| version.content.blob().is_some() && version.is_in_project());
        let paths_by_job: SortedSet<(JobId, &[u8])> =
            project_versions.map(|((path, task), version)| (task.job, version.committed_path(path))).collect();
        paths_by_job
            .into_iter()
            .filter(|(_, path)| seen.insert(*path))
            .map(|(_, path)| path_from_bytes(path).to_owned())
            .collect()
    }
}

impl InodeIndex {
    /// Returns the committed path that refers to the same file as `path`. Files with several hard links are ignored.
    ///
    /// The two paths can differ because of a symlinked directory, or by letter case on a case-insensitive file system.
    fn find_alias(&mut self, root: &Path, path: &Path) -> Option<PathKey> {
        let inode_at = |path: &[u8]| {
            let metadata = resolve_path(root, path_from_bytes(path)).symlink_metadata().ok()?;
            (metadata.nlink() == 1).then(|| (metadata.dev(), metadata.ino()))
        };
        let inode = inode_at(path_to_bytes(path))?;
        self.paths.extend(self.unindexed_paths.drain(..).filter_map(|path| Some((inode_at(&path)?, path))));
        // Check the indexed path again, because inode numbers are reused after a file is replaced.
        self.paths.get(&inode).filter(|alias| inode_at(alias) == Some(inode)).cloned()
    }
}
