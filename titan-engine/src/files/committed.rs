//! The outputs that are in place, which task wrote each, and the conflicts that were found.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::at;
use titan_manager::journal::{Past, PlacedContent, PlacedFile, RenamedOutput};
use titan_proto::id::{JobId, TaskId};

use super::Input;
use crate::faults::lock;

/// Files that tasks have left, once they are in place. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Committed(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    by_job: SortedMap<JobId, SortedSet<Made>>,
    owners: SortedMap<Vec<u8>, (TaskId, PlacedContent)>,
    conflicts: SortedSet<Conflict>,
    /// Paths that two tasks have written.
    contested: SortedSet<PathBuf>,
    /// Built when it is first needed.
    inodes: Option<InodeIndex>,
}

/// Finds the outputs by inode.
#[derive(Debug)]
struct InodeIndex {
    paths: SortedMap<Inode, Vec<u8>>,
    unindexed: Vec<Vec<u8>>,
}

/// A device and an inode number.
pub(crate) type Inode = (u64, u64);

/// Returns the inode at a path, if that is its only link. Another path to it then differs only in spelling: in case on a
/// case-insensitive file system, or by a symlinked directory.
pub(crate) fn sole_inode(path: &Path) -> Option<Inode> {
    let metadata = path.symlink_metadata().ok().filter(|metadata| metadata.nlink() == 1 && !metadata.is_dir())?;
    Some((metadata.dev(), metadata.ino()))
}

/// A path. The first `anchor` bytes come before its place in a task directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Made {
    path: Vec<u8>,
    anchor: usize,
    is_directory: bool,
}

/// An output that was saved under another name, because its path was taken.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    pub task: TaskId,
    pub path: PathBuf,
    pub saved_as: PathBuf,
    /// The task that wrote the path first; `None` if the file was edited locally.
    pub other: Option<TaskId>,
}

impl From<&RenamedOutput> for Conflict {
    fn from(RenamedOutput { task, path, saved_as, other }: &RenamedOutput) -> Self {
        let [path, saved_as] = [path, saved_as].map(|bytes| OsStr::from_bytes(bytes).into());
        Self { task: *task, path, saved_as, other: *other }
    }
}

impl From<&Conflict> for RenamedOutput {
    fn from(Conflict { task, path, saved_as, other }: &Conflict) -> Self {
        let [path, saved_as] = [path, saved_as].map(|path| path.as_os_str().as_bytes().to_vec());
        Self { task: *task, path, saved_as, other: *other }
    }
}

impl Committed {
    /// Returns the files that earlier managers have put in place.
    pub(crate) fn of_past(past: &Past) -> Self {
        let committed = Self::default();
        past.placed().for_each(|(task, files)| committed.add(task, files));
        committed.add_conflicts(&past.renamed.iter().map(Conflict::from).collect::<Vec<_>>());
        committed
    }

    pub(crate) fn add(&self, task: TaskId, files: &[PlacedFile]) {
        let mut state = lock(&self.0);
        for PlacedFile { path, anchor, content } in files {
            let is_directory = *content == PlacedContent::Folder;
            state.by_job.entry(task.job).or_default().insert(Made {
                path: path.clone(),
                anchor: *anchor as usize,
                is_directory,
            });
            state.inodes.iter_mut().for_each(|index| index.unindexed.push(path.clone()));
            let owner = state.owners.entry(path.clone()).or_insert((task, *content));
            if owner.0 == task || matches!(owner.1, PlacedContent::UnchangedInput(_)) {
                *owner = (task, *content);
            }
        }
    }

    /// Returns the task that wrote a path, and what it wrote.
    pub(crate) fn owner(&self, path: &Path) -> Option<(TaskId, PlacedContent)> {
        lock(&self.0).owners.get(path.as_os_str().as_bytes()).copied()
    }

    /// Like [`Self::owner`], but also finds a file below `root` that was written under another spelling of its path.
    pub(crate) fn owner_of_file(&self, root: &Path, path: &Path) -> Option<(TaskId, PlacedContent)> {
        self.owner(path).or_else(|| {
            let inode = sole_inode(&at(root, path))?;
            let inode_at = |path: &[u8]| sole_inode(&at(root, Path::new(OsStr::from_bytes(path))));
            let State { owners, inodes, .. } = &mut *lock(&self.0);
            let index = inodes.get_or_insert_with(|| InodeIndex {
                paths: SortedMap::new(),
                unindexed: owners.keys().cloned().collect(),
            });
            index.paths.extend(index.unindexed.drain(..).filter_map(|path| Some((inode_at(&path)?, path))));
            // An inode number is reused after its file was replaced.
            owners.get(index.paths.get(&inode).filter(|other| inode_at(other) == Some(inode))?).copied()
        })
    }

    pub(crate) fn add_conflicts(&self, conflicts: &[Conflict]) {
        let mut state = lock(&self.0);
        state.contested.extend(conflicts.iter().filter(|it| it.other.is_some()).map(|it| it.path.clone()));
        state.conflicts.extend(conflicts.iter().cloned());
    }

    /// Returns true if two tasks have written different files to this path.
    pub(crate) fn is_contested(&self, path: &Path) -> bool {
        lock(&self.0).contested.contains(path)
    }

    pub(crate) fn conflicts(&self) -> Vec<Conflict> {
        lock(&self.0).conflicts.iter().cloned().collect()
    }

    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let state = lock(&self.0);
        let files = state.by_job.values().flatten().filter(|made| !made.is_directory);
        files.map(|made| PathBuf::from(OsStr::from_bytes(&made.path))).collect()
    }

    /// Returns all files of these jobs, as inputs.
    pub(crate) fn of(&self, jobs: &[JobId]) -> Vec<Input> {
        let state = lock(&self.0);
        let of_jobs = jobs.iter().filter_map(|job| state.by_job.get(job)).flatten();
        let input = |made: &Made| Input { text: made.path.clone(), is_glob: false, anchor: made.anchor, place: None };
        of_jobs.map(input).collect()
    }
}
