//! Records which task wrote which version of each local path. The index can be rebuilt from the journal.
//!
//! To *commit* an output is to move it into the project and record it in the journal. The *author* of a committed file
//! is the task that wrote its content. A file has no author if it is an input that its task sent back unchanged, or if
//! its task has been reset to run again. Any task may replace a file that has no author.
//!
//! A task's *predecessors* are the tasks that it depends on, directly or indirectly, and its *successors* are those
//! that depend on it. All other tasks are *independent* of it.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use titan_manager::journal::{
    CommittedContent, CommittedFile, FileAttributes, InputVersion, OutputCaveat, OutputNote, OutputNoteKind,
    RecoveredState,
};
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, LocalPath, LocalPattern, TaskPath};
use titan_proto::id::{JobId, TaskId};
use titan_spec::order::{TaskOrder, TaskSet};

use super::inode_index::InodeIndex;

const MIN_TASK_ID: TaskId = TaskId { job: JobId(0), index: 0 };
const MAX_TASK_ID: TaskId = TaskId { job: JobId(u32::MAX), index: u32::MAX };

/// A shared handle to the [`VersionIndex`] of a batch.
#[derive(Debug, Clone, Default)]
pub struct SharedVersionIndex(Arc<Mutex<VersionIndex>>);

/// The file versions that the tasks of a batch have committed, by path and by task.
#[derive(Debug, Default)]
pub struct VersionIndex {
    /// The dependencies between tasks.
    pub order: TaskOrder,
    /// Each task's version of each path. The key is the original path, even if the file was saved under another name.
    versions_by_path: BTreeMap<(LocalPath, TaskId), OutputVersion>,
    /// The paths of which each task has a version.
    paths_by_task: BTreeMap<TaskId, Vec<LocalPath>>,
    /// The mode and modification time with which each task wrote each path.
    attributes_by_task: BTreeMap<(TaskId, LocalPath), FileAttributes>,
    /// The path, content hash and author of every file or symlink that has been committed, including replaced ones.
    content_history: BTreeSet<(LocalPath, BlobId, Option<TaskId>)>,
    /// The journal's notes about outputs that were saved under another name, or could not be written to the project.
    pub(crate) renamed_or_blocked_notes: BTreeMap<(TaskId, LocalPath), OutputNoteKind>,
    absent_outputs: BTreeSet<(TaskId, LocalPath)>,
    /// The tasks that have committed each pattern as [`CommittedContent::Omitted`].
    omitting_tasks: BTreeMap<LocalPattern, BTreeSet<TaskId>>,
    /// The keys of `omitting_tasks`, in the order of their first commits.
    pub(crate) omitted_patterns: Vec<LocalPattern>,
    /// The warnings for the user about each path, with the last task that caused each one.
    pub(crate) caveats: BTreeMap<(OutputCaveat, LocalPath), TaskId>,
    /// The versions that tasks have deleted from their task directories.
    pub(crate) deletions: BTreeMap<(LocalPath, TaskId), InputVersion>,
    /// Paths at which the outputs of two tasks have conflicted.
    task_conflict_paths: BTreeSet<LocalPath>,
    inode_index: InodeIndex,
}

/// The version of a path that one task wrote.
#[derive(Debug, Clone)]
pub struct OutputVersion {
    pub task: TaskId,
    /// Number of leading bytes to strip from the local path to get the path in the task directory. For example, it is 6
    /// if the task's `x/y` was committed as `/data/x/y`.
    pub(crate) prefix_len: u32,
    pub content: CommittedContent,
    pub location: VersionLocation,
    pub(crate) attributes: Option<FileAttributes>,
}

/// Where a version is, relative to the project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VersionLocation {
    /// In the project, at the path that the task wrote.
    AtOriginalPath,
    /// In the project, but under another name because of a conflict: `out/log.k3f9-2.txt` instead of `out/log.txt`, for
    /// example.
    AtAlternatePath(LocalPath),
    /// Not in the project, because an existing file obstructs its path.
    Blocked,
    /// Not in the project, because the file belongs to a cache directory such as `target/`. Those directories are only
    /// passed on to successors.
    InCacheDirectory,
    /// Not in the project, because the file has been removed, or is a temporary output that was never downloaded.
    Absent,
}

/// Who wrote a local file, from the point of view of a task that is about to replace it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAuthor {
    /// The task itself wrote the file, or the file has no author. Either way, the task may replace it.
    ThisTaskOrNoAuthor,
    Predecessor(TaskId),
    Independent(TaskId),
    /// The file's content matches no commit of the batch.
    User,
}

impl SharedVersionIndex {
    /// Rebuilds the index from the commits in the journal.
    pub fn restore(order: TaskOrder, recovered: &RecoveredState) -> Self {
        let mut index = VersionIndex { order, ..VersionIndex::default() };
        // The tasks that committed these files were later run or committed again, so the files have no author.
        let withdrawn_files = recovered.withdrawn_files.iter();
        index
            .content_history
            .extend(withdrawn_files.filter_map(|file| Some((file.path.clone(), file.content.blob()?, None))));
        for note in recovered.output_notes.values().flatten() {
            index.add_note(note);
        }
        for (task, files) in recovered.committed_files() {
            index.add_files(task, files);
        }
        Self(Arc::new(Mutex::new(index)))
    }

    pub fn lock(&self) -> MutexGuard<'_, VersionIndex> {
        lock(&self.0)
    }
}

impl OutputVersion {
    pub(crate) fn is_in_cache_directory(&self) -> bool {
        self.location == VersionLocation::InCacheDirectory
    }

    /// Returns `true` for an absent file, which cannot be read.
    pub fn is_absent_file(&self) -> bool {
        self.location == VersionLocation::Absent && !self.content.is_directory()
    }

    /// Returns the path at which the task wrote this version of the local `path`.
    pub(crate) fn task_path(&self, path: &LocalPath) -> TaskPath {
        path.task_path(self.prefix_len as usize)
    }

    pub fn is_in_project(&self) -> bool {
        matches!(self.location, VersionLocation::AtOriginalPath | VersionLocation::AtAlternatePath(_))
    }

    /// Returns the local path at which this version was committed: its alternate path if it has one, and otherwise
    /// `original_path`.
    pub fn committed_path<'a>(&'a self, original_path: &'a LocalPath) -> &'a LocalPath {
        if let VersionLocation::AtAlternatePath(alternate_path) = &self.location {
            alternate_path
        } else {
            original_path
        }
    }
}

impl VersionIndex {
    /// Adds a note about an output. Must be called before [`Self::add_files`] adds the output itself.
    ///
    /// Returns `false` if the note is redundant, and need not be journaled.
    pub fn add_note(&mut self, OutputNote { task, path, kind }: &OutputNote) -> bool {
        let path = path.clone();
        match *kind {
            OutputNoteKind::CreatedDirectory => return true,
            OutputNoteKind::DeletedInput(version) => return self.deletions.insert((path, *task), version).is_none(),
            OutputNoteKind::Caveat(caveat) => {
                // Journal a warning again only if it now comes from another job.
                return self.caveats.insert((caveat, path), *task).is_none_or(|previous| previous.job != task.job);
            }
            OutputNoteKind::Attributes(attributes) => {
                return self.attributes_by_task.insert((*task, path), attributes) != Some(attributes);
            }
            OutputNoteKind::Absent => {
                if let Some(version) = self.versions_by_path.get_mut(&(path.clone(), *task)) {
                    version.location = VersionLocation::Absent;
                }
                return self.absent_outputs.insert((*task, path));
            }
            OutputNoteKind::Cached(content) => {
                return self.insert_version(
                    path,
                    *task,
                    /* prefix_len */ 0,
                    content,
                    VersionLocation::InCacheDirectory,
                );
            }
            OutputNoteKind::Renamed { other_task, .. } => {
                self.task_conflict_paths.extend(other_task.map(|_| path.clone()));
            }
            OutputNoteKind::Blocked { prefix_len, content, .. } => {
                self.insert_version(path.clone(), *task, prefix_len, content, VersionLocation::Blocked);
            }
        }
        self.renamed_or_blocked_notes.insert((*task, path), kind.clone()).is_none()
    }

    /// Adds the outputs that `task` has committed.
    pub fn add_files(&mut self, task: TaskId, files: &[CommittedFile]) {
        let notes = self
            .renamed_or_blocked_notes
            .range((task, LocalPath::default())..)
            .take_while(|((note_task, _), _)| *note_task == task);
        // For each output that was saved under another name, map the alternate path to the original path.
        let original_paths: BTreeMap<LocalPath, LocalPath> = notes
            .filter_map(|((_, path), note)| match note {
                OutputNoteKind::Renamed { saved_as, .. } => Some((saved_as.clone(), path.clone())),
                _ => None,
            })
            .collect();
        for &CommittedFile { ref path, prefix_len, content } in files {
            if content == CommittedContent::Omitted {
                let pattern = LocalPattern::from_glob(path);
                if !self.omitting_tasks.contains_key(&pattern) {
                    self.omitted_patterns.push(pattern.clone());
                }
                self.omitting_tasks.entry(pattern).or_default().insert(task);
                continue;
            }
            let committed_path = path.clone();
            if let Some(blob) = content.blob() {
                let author = if content.is_unchanged() { None } else { Some(task) };
                self.content_history.insert((committed_path.clone(), blob, author));
                self.inode_index.add(committed_path.clone());
            }
            let (path, location) = match original_paths.get(path) {
                Some(original_path) => (original_path.clone(), VersionLocation::AtAlternatePath(committed_path)),
                None => (committed_path, VersionLocation::AtOriginalPath),
            };
            self.insert_version(path, task, prefix_len, content, location);
        }
    }

    /// Adds or replaces a task's version of a path. Returns `false` if the task already had one.
    fn insert_version(
        &mut self,
        path: LocalPath,
        task: TaskId,
        prefix_len: u32,
        content: CommittedContent,
        location: VersionLocation,
    ) -> bool {
        let attributes = self.attributes_by_task.get(&(task, path.clone())).copied();
        let is_absent = self.absent_outputs.contains(&(task, path.clone()));
        let location = if is_absent { VersionLocation::Absent } else { location };
        let version = OutputVersion { task, prefix_len, content, location, attributes };
        let is_new = self.versions_by_path.insert((path.clone(), task), version).is_none();
        self.paths_by_task.entry(task).or_default().extend(is_new.then_some(path));
        is_new
    }

    /// Removes the versions of a task that is about to run again. Its files stay in the project, but no longer have an
    /// author.
    pub fn withdraw(&mut self, task: TaskId) {
        self.deletions.retain(|(_, deleting_task), _| *deleting_task != task);
        for path in self.paths_by_task.remove(&task).unwrap_or_default() {
            let Some(version) = self.versions_by_path.remove(&(path.clone(), task)) else { continue };
            let Some(blob) = version.content.blob() else { continue };
            let committed_path = version.committed_path(&path).clone();
            let was_author = self.content_history.remove(&(committed_path.clone(), blob, Some(task)));
            if was_author {
                self.content_history.insert((committed_path, blob, None));
            }
            self.attributes_by_task.remove(&(task, path.clone()));
            self.absent_outputs.remove(&(task, path.clone()));
            self.renamed_or_blocked_notes.remove(&(task, path));
        }
    }

    /// Returns the versions that `tasks` have committed, each with its path, in task order.
    pub(crate) fn versions_of_tasks(
        &self,
        tasks: RangeInclusive<TaskId>,
    ) -> impl Iterator<Item = (&LocalPath, &OutputVersion)> {
        let paths = self.paths_by_task.range(tasks).flat_map(|(task, paths)| paths.iter().map(|path| (path, *task)));
        paths.map(|(path, task)| (path, &self.versions_by_path[&(path.clone(), task)]))
    }

    /// Returns the content hashes of the regular files that `task` has written.
    pub fn blobs_written_by(&self, task: TaskId) -> impl Iterator<Item = BlobId> {
        self.versions_of_tasks(task..=task).filter_map(|(_, version)| match version.content {
            CommittedContent::File(blob) => Some(blob),
            _ => None,
        })
    }

    /// Returns the hash of a version, if it is a regular file of a temporary job.
    pub(crate) fn temporary_blob(&self, version: &OutputVersion) -> Option<BlobId> {
        let CommittedContent::File(blob) = version.content else { return None };
        self.order.is_temporary(version.task.job).then_some(blob)
    }

    pub fn has_deletions(&self) -> bool {
        !self.deletions.is_empty()
    }

    pub fn has_absent_outputs(&self) -> bool {
        !self.absent_outputs.is_empty()
    }

    pub fn is_absent(&self, task: TaskId, path: &LocalPath) -> bool {
        self.has_absent_outputs() && self.absent_outputs.contains(&(task, path.clone()))
    }

    /// Returns the tasks of `job` whose outputs are not all in the project. A task may occur several times.
    pub fn tasks_with_absent_outputs(&self, job: JobId) -> impl Iterator<Item = TaskId> {
        let outputs = self.absent_outputs.range((TaskId { job, index: 0 }, LocalPath::default())..);
        outputs.map(|(task, _)| *task).take_while(move |task| task.job == job)
    }

    pub(crate) fn tasks_with_absent_outputs_in(&self, tasks: &TaskSet) -> impl Iterator<Item = TaskId> {
        tasks.intersect(|first| Some(self.absent_outputs.range((first, LocalPath::default())..).next()?.0))
    }

    pub fn versions_of_job(&self, job: JobId) -> impl Iterator<Item = (&LocalPath, &OutputVersion)> {
        self.versions_of_tasks(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX })
    }

    /// Like [`Self::versions_of_tasks`], for tasks that need not be adjacent.
    pub(crate) fn versions_of_set(
        &self,
        tasks: &TaskSet,
    ) -> impl Iterator<Item = (&LocalPath, &OutputVersion)> + use<'_> {
        let tasks = tasks.intersect(|task| self.paths_by_task.range(task..).next().map(|(task, _)| *task));
        tasks.flat_map(|task| self.versions_of_tasks(task..=task))
    }

    /// Returns the versions of `path` that `tasks` have committed, in task order.
    pub(crate) fn versions_at_path<'a, 'p>(
        &'a self,
        path: &'p LocalPath,
        tasks: &TaskSet,
    ) -> impl Iterator<Item = &'a OutputVersion> + use<'a, 'p> {
        let tasks =
            tasks.intersect(|task| self.versions_in_range(path, &(task..=MAX_TASK_ID)).next().map(|(task, _)| task));
        tasks.map(|task| &self.versions_by_path[&(path.clone(), task)])
    }

    /// Returns the tasks that have written `path`, or have deleted it.
    pub(crate) fn writers(&self, path: &LocalPath) -> impl Iterator<Item = TaskId> + use<'_> {
        let versions = self.versions_in_range(path, &(MIN_TASK_ID..=MAX_TASK_ID));
        versions.filter(|(_, version)| !version.content.is_unchanged()).map(|(task, _)| task)
    }

    pub(crate) fn has_version_of_another_task(&self, task: TaskId, path: &LocalPath) -> bool {
        self.versions_in_range(path, &(MIN_TASK_ID..=MAX_TASK_ID)).any(|(other, _)| other != task)
    }

    /// Returns `true` if a predecessor of `task` has a version of `path`, or of a file inside it.
    pub(crate) fn has_predecessor_version_in(&self, task: TaskId, path: &LocalPath) -> bool {
        let has_version = |path: &LocalPath| {
            self.predecessors_at(task, path).any(|tasks| self.versions_at_path(path, &tasks).next().is_some())
        };
        has_version(path) || self.paths_with_prefix(&[path, &b"/"[..]].concat()).any(has_version)
    }

    /// Returns the jobs in which a predecessor of `task` has committed `pattern` as omitted.
    pub(crate) fn omitting_predecessors(&self, task: TaskId, pattern: &LocalPattern) -> impl Iterator<Item = JobId> {
        let omitting = &self.omitting_tasks[pattern];
        let has_omitted =
            move |tasks: &TaskSet| tasks.intersect(|first| omitting.range(first..).next().copied()).next().is_some();
        let predecessors =
            self.order.ancestors(task.job).keys().filter_map(move |job| self.order.related_tasks(task, *job));
        predecessors.filter(has_omitted).map(|tasks| tasks.job)
    }

    fn versions_in_range(
        &self,
        path: &LocalPath,
        tasks: &RangeInclusive<TaskId>,
    ) -> impl Iterator<Item = (TaskId, &OutputVersion)> + use<'_> {
        let range = (path.clone(), *tasks.start())..=(path.clone(), *tasks.end());
        self.versions_by_path.range(range).map(|((_, task), version)| (*task, version))
    }

    /// Returns each path that starts with `prefix` and has at least one version, without duplicates.
    pub(crate) fn paths_with_prefix<'a>(&'a self, prefix: &[u8]) -> impl Iterator<Item = &'a LocalPath> {
        let first_path_from =
            |start: (LocalPath, TaskId)| self.versions_by_path.range(start..).next().map(|((path, _), _)| path);
        iter::successors(first_path_from((LocalPath::lower_bound(prefix), MIN_TASK_ID)), move |path| {
            first_path_from((LocalPath::clone(path), MAX_TASK_ID))
        })
        .take_while(|path| path.starts_with(prefix))
    }

    /// Returns the jobs whose tasks have committed a version of `path`, in ascending order.
    pub(crate) fn jobs_with_versions_at<'a>(&'a self, path: &'a LocalPath) -> impl Iterator<Item = JobId> {
        let first_job_from = |min_job_id: u32| {
            let tasks = TaskId { job: JobId(min_job_id), index: 0 }..=MAX_TASK_ID;
            self.versions_in_range(path, &tasks).next().map(|(task, _)| task.job)
        };
        iter::successors(first_job_from(0), move |job| first_job_from(job.0 + 1))
    }

    /// Returns the predecessors of `task` as one set per job. Jobs without a version of `path` are
    /// skipped.
    pub(crate) fn predecessors_at<'a>(&'a self, task: TaskId, path: &'a LocalPath) -> impl Iterator<Item = TaskSet> {
        self.jobs_with_versions_at(path)
            .take_while(move |job| *job < task.job)
            .filter_map(move |job| self.order.related_tasks(task, job))
    }

    /// Returns the author of each file that has been committed at `path`, or `None` for a file without an author.
    fn authors_at(&self, path: &LocalPath) -> impl Iterator<Item = Option<TaskId>> {
        let entries = self.content_history.range((path.clone(), BlobId::default(), None)..);
        entries.take_while(move |(entry_path, ..)| entry_path == path).map(|(.., task)| *task)
    }

    /// Returns `true` if any file has been committed at `path`, with or without an author.
    pub(crate) fn has_any_commit_at(&self, path: &LocalPath) -> bool {
        self.authors_at(path).next().is_some()
    }

    /// Returns `true` if a file with an author has been committed at `path`.
    pub(crate) fn has_authored_commit_at(&self, path: &LocalPath) -> bool {
        self.authors_at(path).any(|task| task.is_some())
    }

    /// Returns `true` if a task has written `path` after `task` deleted it, or independently of that.
    pub(crate) fn is_written_after_deletion(&self, task: TaskId, path: &LocalPath) -> bool {
        let mut versions = self.versions_in_range(path, &(MIN_TASK_ID..=MAX_TASK_ID));
        versions.any(|(other, version)| {
            let is_predecessor = other.job < task.job && self.order.are_related(task, other);
            !is_predecessor && version.content.exists() && !version.content.is_unchanged()
        })
    }

    /// Returns who wrote the file at `path`, from the point of view of `task`. `content` is the file's current content.
    pub(crate) fn find_author(
        &mut self,
        task: TaskId,
        root: &Path,
        path: &LocalPath,
        content: CommittedContent,
    ) -> FileAuthor {
        // If no task wrote this exact path, one may have committed the same file under another path.
        let alias = if self.has_authored_commit_at(path) { None } else { self.inode_index.find_alias(root, path) };
        let path = alias.unwrap_or_else(|| path.clone());
        let author_of_blob = |blob: BlobId| {
            let key = |task: Option<TaskId>| (path.clone(), blob, task);
            let first_author_among = |tasks: RangeInclusive<TaskId>| {
                let entries = key(Some(*tasks.start()))..=key(Some(*tasks.end()));
                self.content_history.range(entries).next().and_then(|(.., author)| *author)
            };
            let mut authors = self
                .content_history
                .range(key(Some(MIN_TASK_ID))..=key(Some(MAX_TASK_ID)))
                .filter_map(|(.., author)| *author);
            let is_independent = |other: &TaskId| !self.order.are_related(task, *other);
            (first_author_among(task..=task).map(|_| FileAuthor::ThisTaskOrNoAuthor))
                // Check independent tasks before predecessors. An independent task that only ran `chmod` or `touch` has
                // committed the same content as the predecessor, and its change must not be overlooked.
                .or_else(|| authors.find(is_independent).map(FileAuthor::Independent))
                .or_else(|| {
                    let first_author_in =
                        |tasks: TaskSet| tasks.intersect(|first| first_author_among(first..=MAX_TASK_ID)).next();
                    self.predecessors_at(task, &path).find_map(first_author_in).map(FileAuthor::Predecessor)
                })
                // Any other author, such as a successor, is treated as independent.
                .or_else(|| first_author_among(MIN_TASK_ID..=MAX_TASK_ID).map(FileAuthor::Independent))
                .or_else(|| self.content_history.contains(&key(None)).then_some(FileAuthor::ThisTaskOrNoAuthor))
        };
        // Old journals record a symlink without its target. If the file is a symlink, also look for such a record.
        let contents = [content].into_iter().chain(content.is_symlink().then_some(CommittedContent::LegacySymlink));
        contents.filter_map(CommittedContent::blob).find_map(author_of_blob).unwrap_or(FileAuthor::User)
    }

    /// Returns the note about `task`'s output at `path`, if an earlier commit of the same result saved that output
    /// under another name or could not write it.
    pub(crate) fn renamed_or_blocked_note(&self, task: TaskId, path: &LocalPath) -> Option<&OutputNoteKind> {
        self.renamed_or_blocked_notes.get(&(task, path.clone()))
    }

    /// Returns `true` if the outputs of two tasks have conflicted at `path`.
    pub fn has_task_conflict_at(&self, path: &LocalPath) -> bool {
        self.task_conflict_paths.contains(path)
    }

    /// Returns the paths of the files and symlinks that tasks have committed to the project, without duplicates. They
    /// are sorted by job, and then by path.
    pub fn project_file_paths(&self) -> Vec<PathBuf> {
        let mut seen = BTreeSet::new();
        let project_versions = self
            .versions_by_path
            .iter()
            .filter(|(_, version)| version.content.blob().is_some() && version.is_in_project());
        let paths_by_job: BTreeSet<(JobId, &LocalPath)> =
            project_versions.map(|((path, task), version)| (task.job, version.committed_path(path))).collect();
        let mut paths = Vec::new();
        for (_, path) in paths_by_job {
            if seen.insert(path) {
                paths.push(path.as_path().to_owned());
            }
        }
        paths
    }
}
