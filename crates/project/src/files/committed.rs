//! The version that each task has written of each local path. All of it is restored from the journal.

use std::iter::successors;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::at;
use titan_manager::journal::{Attributes, NoteKind, OutputNote, Past, PlacedContent, PlacedFile, Remark};
use titan_platform::sync::lock;
use titan_proto::files::BlobId;
use titan_proto::id::{JobId, TaskId};
use titan_spec::order::TaskOrder;
use titan_spec::paths::{bytes_of, path_of};

const FIRST: TaskId = TaskId { job: JobId(0), index: 0 };
const LAST: TaskId = TaskId { job: JobId(u32::MAX), index: u32::MAX };

/// A local path, shared between the indexes.
pub(super) type Key = Arc<[u8]>;

/// A handle to the versions of a batch.
#[derive(Debug, Clone, Default)]
pub struct Committed(Arc<Mutex<Versions>>);

#[derive(Debug, Default)]
pub struct Versions {
    pub(super) order: TaskOrder,
    by_path: SortedMap<(Key, TaskId), Version>,
    by_task: SortedMap<TaskId, Vec<Key>>,
    attributes: SortedMap<(TaskId, Key), Attributes>,
    /// The contents that have been at each path, with their tasks. Any task may replace a content that has none.
    landed: SortedSet<(Key, BlobId, Option<TaskId>)>,
    /// The notes about renamed and unplaced files.
    pub(super) misplaced: SortedMap<(TaskId, Key), NoteKind>,
    pub(super) remarks: SortedMap<(Remark, Key), TaskId>,
    /// Paths at which two tasks have conflicted.
    contested: SortedSet<Key>,
    inodes: InodeIndex,
}

/// What one task has made of one path.
#[derive(Debug, Clone)]
pub struct Version {
    pub(super) task: TaskId,
    /// Length of the part of the path that comes before its path in a task directory.
    pub(super) anchor: u32,
    pub content: PlacedContent,
    pub location: Location,
    pub(super) attributes: Option<Attributes>,
}

/// Where a version was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    AtPath,
    SavedAs(Key),
    Unplaced,
    /// See [`NoteKind::Cached`].
    Cached,
}

/// Who wrote a local file, as seen from one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// The task itself. Unchanged inputs and the files of tasks that run again count as any task's own.
    Own,
    Predecessor(TaskId),
    Independent(TaskId),
    User,
}

/// Finds paths by device and inode. It is updated only when it is used.
#[derive(Debug, Default)]
struct InodeIndex {
    paths: SortedMap<(u64, u64), Key>,
    unindexed: Vec<Key>,
}

impl Committed {
    /// Restores what earlier managers have committed.
    pub fn restore(order: TaskOrder, past: &Past) -> Self {
        let mut versions = Versions { order, ..Versions::default() };
        let withdrawn = past.withdrawn_files.iter();
        versions.landed.extend(withdrawn.filter_map(|file| Some((file.path[..].into(), file.content.blob()?, None))));
        for note in past.output_notes.values().flatten() {
            versions.add_note(note);
        }
        past.placed().for_each(|(task, files)| versions.add_files(task, files));
        Self(Arc::new(Mutex::new(versions)))
    }

    pub fn lock(&self) -> MutexGuard<'_, Versions> {
        lock(&self.0)
    }
}

impl Version {
    pub(super) fn is_cached(&self) -> bool {
        self.location == Location::Cached
    }

    pub(super) fn is_in_project(&self) -> bool {
        matches!(self.location, Location::AtPath | Location::SavedAs(_))
    }

    /// Returns the local path at which this version of `path` was written.
    pub fn written_at<'a>(&'a self, path: &'a [u8]) -> &'a [u8] {
        if let Location::SavedAs(other) = &self.location { other } else { path }
    }
}

impl Versions {
    /// Adds a note, before the version that it is about. Returns false if it says nothing new.
    pub fn add_note(&mut self, OutputNote { task, path, kind }: &OutputNote) -> bool {
        let path = Key::from(&path[..]);
        match *kind {
            NoteKind::Remark(remark) => {
                return self.remarks.insert((remark, path), *task).is_none_or(|known| known.job != task.job);
            }
            NoteKind::Attributes(new) => return self.attributes.insert((*task, path), new) != Some(new),
            NoteKind::Cached(content) => return self.insert(path, *task, 0, content, Location::Cached),
            NoteKind::Renamed { other, .. } => self.contested.extend(other.map(|_| Key::clone(&path))),
            NoteKind::Unplaced { anchor, content, .. } => {
                self.insert(Key::clone(&path), *task, anchor, content, Location::Unplaced);
            }
        }
        self.misplaced.insert((*task, path), kind.clone()).is_none()
    }

    pub(crate) fn add_files(&mut self, task: TaskId, files: &[PlacedFile]) {
        let notes = self.misplaced.range((task, Key::default())..).take_while(|((of, _), _)| *of == task);
        let renamed: SortedMap<Vec<u8>, Key> = notes
            .filter_map(|((_, path), note)| match note {
                NoteKind::Renamed { saved_as, .. } => Some((saved_as.clone(), Key::clone(path))),
                _ => None,
            })
            .collect();
        for &PlacedFile { ref path, anchor, content } in files {
            let written_at = Key::from(&path[..]);
            if let Some(blob) = content.blob() {
                let author = Some(task).filter(|_| !content.is_unchanged());
                self.landed.insert((Key::clone(&written_at), blob, author));
                self.inodes.unindexed.push(Key::clone(&written_at));
            }
            let (path, location) = match renamed.get(path) {
                Some(original) => (Key::clone(original), Location::SavedAs(written_at)),
                None => (written_at, Location::AtPath),
            };
            self.insert(path, task, anchor, content, location);
        }
    }

    /// Returns false if the task already had a version of the path.
    fn insert(&mut self, path: Key, task: TaskId, anchor: u32, content: PlacedContent, location: Location) -> bool {
        let attributes = self.attributes.get(&(task, Key::clone(&path))).copied();
        let version = Version { task, anchor, content, location, attributes };
        let is_new = self.by_path.insert((Key::clone(&path), task), version).is_none();
        self.by_task.entry(task).or_default().extend(is_new.then_some(path));
        is_new
    }

    /// Forgets the versions of a task that runs again.
    pub fn withdraw(&mut self, task: TaskId) {
        for path in self.by_task.remove(&task).unwrap_or_default() {
            if let Some(version) = self.by_path.remove(&(Key::clone(&path), task))
                && let (Some(blob), written_at) = (version.content.blob(), Key::from(version.written_at(&path)))
                && self.landed.remove(&(Key::clone(&written_at), blob, Some(task)))
            {
                self.landed.insert((written_at, blob, None));
            }
            self.attributes.remove(&(task, Key::clone(&path)));
            self.misplaced.remove(&(task, path));
        }
    }

    /// Returns the versions that these tasks have written, in the order of the tasks.
    pub(crate) fn of_tasks(&self, tasks: RangeInclusive<TaskId>) -> impl Iterator<Item = (&Key, &Version)> {
        let paths = self.by_task.range(tasks).flat_map(|(task, paths)| paths.iter().map(|path| (path, *task)));
        paths.map(|(path, task)| (path, &self.by_path[&(Key::clone(path), task)]))
    }

    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (&Key, &Version)> {
        self.of_tasks(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX })
    }

    pub(super) fn of_path(
        &self,
        path: &Key,
        tasks: &RangeInclusive<TaskId>,
    ) -> impl Iterator<Item = (TaskId, &Version)> + use<'_> {
        let range = (Key::clone(path), *tasks.start())..=(Key::clone(path), *tasks.end());
        self.by_path.range(range).map(|((_, task), version)| (*task, version))
    }

    /// Returns the paths with this prefix that have versions.
    pub(super) fn paths_from<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Key> {
        let first = |from: (Key, TaskId)| self.by_path.range(from..).next().map(|((path, _), _)| path);
        successors(first((prefix.into(), FIRST)), move |path| first((Key::clone(path), LAST)))
            .take_while(|path| path.starts_with(prefix))
    }

    /// Returns the jobs that have versions of a path, in order.
    fn jobs_at<'a>(&'a self, path: &'a Key) -> impl Iterator<Item = JobId> {
        let first =
            |job: u32| self.of_path(path, &(TaskId { job: JobId(job), index: 0 }..=LAST)).next().map(|it| it.0.job);
        successors(first(0), move |job| first(job.0 + 1))
    }

    /// Returns the predecessors of a task in each job that has versions of a path.
    pub(super) fn predecessors_at<'a>(
        &'a self,
        task: TaskId,
        path: &'a Key,
    ) -> impl Iterator<Item = RangeInclusive<TaskId>> {
        self.jobs_at(path).take_while(move |job| *job < task.job).filter_map(move |job| self.order.related(task, job))
    }

    fn landed_at(&self, path: &[u8]) -> impl Iterator<Item = Option<TaskId>> {
        let contents = self.landed.range((path.into(), BlobId::default(), None)..);
        contents.take_while(move |(other, ..)| **other == *path).map(|(.., task)| *task)
    }

    /// Returns true if the batch has put a file at this path, even if that was an unchanged input.
    pub(crate) fn has_landed(&self, path: &[u8]) -> bool {
        self.landed_at(path).next().is_some()
    }

    /// Returns true if a task has written the file at this path.
    pub(super) fn is_written(&self, path: &[u8]) -> bool {
        self.landed_at(path).any(|task| task.is_some())
    }

    /// Returns true if a successor of a task has written a path.
    pub(super) fn is_written_after(&self, task: TaskId, path: &Key) -> bool {
        let successors =
            self.jobs_at(path).filter(|job| *job > task.job).filter_map(|job| self.order.related(task, job));
        let mut contents = successors.flat_map(|tasks| self.of_path(path, &tasks)).map(|(_, version)| version.content);
        contents.any(|content| content != PlacedContent::Deleted && !content.is_unchanged())
    }

    /// Returns who wrote `content`, which is at `path` now.
    pub(crate) fn author(&mut self, task: TaskId, root: &Path, path: &Path, content: PlacedContent) -> Author {
        let spelling = (!self.is_written(bytes_of(path))).then(|| self.inodes.other_spelling(root, path)).flatten();
        let path = spelling.unwrap_or_else(|| bytes_of(path).into());
        let author_of = |blob: BlobId| {
            let key = |task: Option<TaskId>| (Key::clone(&path), blob, task);
            let first_of = |tasks: RangeInclusive<TaskId>| {
                self.landed.range(key(Some(*tasks.start()))..=key(Some(*tasks.end()))).next()?.2
            };
            let mut authors = self.landed.range(key(Some(FIRST))..=key(Some(LAST))).filter_map(|(.., author)| *author);
            let is_independent =
                |other: &TaskId| self.order.related(task, other.job).is_none_or(|it| !it.contains(other));
            (first_of(task..=task).map(|_| Author::Own))
                // After `chmod` or `touch`, its version has the same content as a predecessor's.
                .or_else(|| authors.find(is_independent).map(Author::Independent))
                .or_else(|| self.predecessors_at(task, &path).find_map(first_of).map(Author::Predecessor))
                .or_else(|| first_of(FIRST..=LAST).map(Author::Independent))
                .or_else(|| self.landed.contains(&key(None)).then_some(Author::Own))
        };
        let contents = [content].into_iter().chain(content.is_symlink().then_some(PlacedContent::Link));
        contents.filter_map(PlacedContent::blob).find_map(author_of).unwrap_or(Author::User)
    }

    /// Returns the note from an earlier commit of the same result, if that did not put the file at its path.
    pub(crate) fn note_of(&self, task: TaskId, path: &Path) -> Option<&NoteKind> {
        self.misplaced.get(&(task, bytes_of(path).into()))
    }

    /// Returns true if two tasks have conflicted at this path.
    pub fn is_contested(&self, path: &Path) -> bool {
        self.contested.contains(bytes_of(path))
    }

    /// Returns the files and symlinks that tasks have put into the project, each once, sorted by job and path.
    pub fn files(&self) -> Vec<PathBuf> {
        let mut listed = SortedSet::new();
        let placed = self.by_path.iter().filter(|(_, it)| it.content.blob().is_some() && it.is_in_project());
        let files: SortedSet<(JobId, &[u8])> =
            placed.map(|((path, task), it)| (task.job, it.written_at(path))).collect();
        files.into_iter().filter(|(_, path)| listed.insert(*path)).map(|(_, path)| path_of(path).to_owned()).collect()
    }
}

impl InodeIndex {
    /// Returns the path under which a task has written the same file. It differs in case, on a case-insensitive file
    /// system, or by a symlinked directory.
    fn other_spelling(&mut self, root: &Path, path: &Path) -> Option<Key> {
        let inode_at = |path: &[u8]| {
            let metadata = at(root, path_of(path)).symlink_metadata().ok()?;
            (metadata.nlink() == 1).then(|| (metadata.dev(), metadata.ino()))
        };
        let inode = inode_at(bytes_of(path))?;
        self.paths.extend(self.unindexed.drain(..).filter_map(|path| Some((inode_at(&path)?, path))));
        // An inode number is reused after its file was replaced.
        self.paths.get(&inode).filter(|other| inode_at(other) == Some(inode)).cloned()
    }
}
