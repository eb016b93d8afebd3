//! Gives tasks their read-only inputs as symlinks, and detects changes to them.
//!
//! On the user's machine, a symlink points to the user's own file. On a host, it points to a *shared copy* in the scratch
//! directory. That is not the blob itself, so a task's write never reaches the host's cache.

mod originals;

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use titan_blobs::archive::error_with_path;
use titan_fs::{as_path, cache, parent_dir};
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind};

use super::changes::FileChange;
use super::materialize::MaterializeError;
use super::spare_copies::{ContentKey, SpareCopies};
use super::stamp::{MetadataStamp, stamp_of};
use originals::{OriginalReader, Originals};

/// The shared copies of this many tasks are kept after the tasks have finished. Larger files then become spare copies.
const RECENT_TASKS: usize = 2;

/// The read-only inputs of one attempt.
#[derive(Debug, Default)]
pub(crate) struct ReadOnlyInputs {
    inputs: Vec<ReadOnlyInput>,
    /// Empty once the task has ended.
    readers: Mutex<Vec<OriginalReader>>,
}

#[derive(Debug)]
struct ReadOnlyInput {
    task_path: Vec<u8>,
    target: PathBuf,
    stamp: MetadataStamp,
    /// Keeps the target in place, unless that is the user's file.
    copy: Option<Arc<SharedCopy>>,
}

/// The part of a read-only input that has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangedPart {
    Original,
    SharedCopy,
    Symlink,
}

impl ChangedPart {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Original => "the content or metadata of your own file has changed",
            Self::SharedCopy => "the content or metadata of the host's copy has changed",
            Self::Symlink => "the task has replaced, moved or linked the symlink to it",
        }
    }
}

impl ReadOnlyInputs {
    pub(crate) fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    /// Records that the task has ended, so that the user's files may change.
    pub(crate) fn finish_reading(&self) {
        lock(&self.readers).clear();
    }

    /// Returns an input whose target has changed, or whose symlink is among the `invalidated_inputs`.
    pub(crate) fn find_changed(&self, invalidated_inputs: &[FileEntry]) -> Option<(&[u8], ChangedPart)> {
        if let Some(input) = self.inputs.iter().find(|input| !has_stamp(&input.target, input.stamp)) {
            let part = if input.copy.is_some() { ChangedPart::SharedCopy } else { ChangedPart::Original };
            return Some((&input.task_path, part));
        }
        let invalidated_paths: HashSet<&[u8]> = invalidated_inputs.iter().map(|input| &input.path[..]).collect();
        let input = self.inputs.iter().find(|input| invalidated_paths.contains(&input.task_path[..]))?;
        Some((&input.task_path, ChangedPart::Symlink))
    }

    /// Turns those `outputs` into files that are copies of an input's symlink, such as `cp -r` makes.
    pub(crate) fn resolve_copied_symlinks<'c>(
        &self,
        task_dir: &Path,
        outputs: impl Iterator<Item = &'c mut FileChange>,
    ) -> io::Result<()> {
        let targets: HashSet<&Path> = self.inputs.iter().map(|input| &*input.target).collect();
        for output in outputs.filter(|output| !output.is_dir && output.size_bytes == 0) {
            let path = task_dir.join(as_path(&output.path));
            if let Ok(target) = path.read_link()
                && targets.contains(&*target)
            {
                let copy = fs::remove_file(&path).and_then(|()| fs::copy(&target, &path)).and_then(|_| path.metadata());
                let metadata = copy.map_err(|error| error_with_path(&output.path, &error))?;
                (output.size_bytes, output.stamp) = (metadata.len(), stamp_of(&metadata));
            }
        }
        Ok(())
    }
}

fn has_stamp(path: &Path, stamp: MetadataStamp) -> bool {
    path.metadata().is_ok_and(|metadata| stamp_of(&metadata) == stamp)
}

/// A file that all tasks of the host read.
#[derive(Debug)]
struct SharedCopy {
    /// The directory below which the file has its task path, so that related files are next to each other.
    root: PathBuf,
    path: PathBuf,
    /// `None` until the file is complete. Other tasks wait for the lock meanwhile.
    state: Mutex<Option<(MetadataStamp, Option<ContentKey>)>>,
    spares: Arc<SpareCopies>,
}

impl SharedCopy {
    fn is_changed(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| state.is_some_and(|(stamp, _)| !has_stamp(&self.path, stamp)))
    }

    /// Writes the file unless another task has, and returns its stamp.
    fn fill(&self, entry: &FileEntry, store_dirs: &[PathBuf]) -> Result<MetadataStamp, MaterializeError> {
        let mut state = lock(&self.state);
        if let Some((stamp, _)) = *state {
            return Ok(stamp);
        }
        let placed = self.spares.place(&self.root, entry, store_dirs)?;
        Ok(state.insert((stamp_of(&placed.metadata), placed.key)).0)
    }
}

impl Drop for SharedCopy {
    fn drop(&mut self) {
        if let Some((stamp, Some(key))) = *lock(&self.state) {
            self.spares.keep(key, &self.path, stamp, parent_dir(&self.root));
        }
        cache::force_remove(&self.path);
    }
}

/// The task path, hash, mode and modification time of a shared copy.
type CopyIdentity = (Vec<u8>, Option<BlobId>, u32, i64);

/// The shared copies of an agent.
#[derive(Debug, Default)]
pub(crate) struct SharedCopies {
    copies: Mutex<HashMap<CopyIdentity, Weak<SharedCopy>>>,
    /// The copies of each recent task, newest first.
    recent_copies: Mutex<VecDeque<Vec<Arc<SharedCopy>>>>,
    originals: Originals,
}

/// Where the targets of read-only inputs come from, and where they go.
pub(crate) struct CopyContext<'a> {
    pub(crate) store_dirs: &'a [PathBuf],
    pub(crate) scratch_dir: &'a Path,
    pub(crate) spares: &'a Arc<SpareCopies>,
}

impl SharedCopies {
    /// Returns `entries` with a symlink for each file that `is_read_only` selects, and the targets of those symlinks.
    pub(crate) fn link(
        &self,
        entries: &[FileEntry],
        is_read_only: impl Fn(&FileEntry) -> bool,
        context: &CopyContext<'_>,
    ) -> Result<(Vec<FileEntry>, Arc<ReadOnlyInputs>), MaterializeError> {
        let mut entries = entries.to_vec();
        let (mut inputs, mut readers) = (Vec::new(), Vec::new());
        for entry in entries.iter_mut().filter(|entry| is_read_only(entry)) {
            let input = match find_original(entry, context.store_dirs)? {
                Some((target, stamp)) => {
                    readers.push(self.originals.add_reader(target.clone(), stamp)?);
                    ReadOnlyInput { task_path: entry.path.clone(), target, stamp, copy: None }
                }
                None => self.share(entry, context)?,
            };
            entry.kind = FileEntryKind::Symlink { target: input.target.as_os_str().as_bytes().to_vec() };
            inputs.push(input);
        }
        lock(&self.recent_copies).push_front(inputs.iter().filter_map(|input| input.copy.clone()).collect());
        self.release_recent(RECENT_TASKS);
        Ok((entries, Arc::new(ReadOnlyInputs { inputs, readers: Mutex::new(readers) })))
    }

    /// Gives up the copies that no running task uses, except those of the last `kept_tasks` tasks.
    pub(crate) fn release_recent(&self, kept_tasks: usize) {
        let mut recent_copies = lock(&self.recent_copies);
        let first_released = kept_tasks.min(recent_copies.len());
        let released = recent_copies.split_off(first_released);
        drop(recent_copies);
        drop(released);
        lock(&self.copies).retain(|_, copy| copy.strong_count() > 0);
    }

    fn share(&self, entry: &FileEntry, context: &CopyContext<'_>) -> Result<ReadOnlyInput, MaterializeError> {
        let mut copies = lock(&self.copies);
        let known_copy = copies.entry((entry.path.clone(), entry.blob(), entry.mode, entry.mtime_ns)).or_default();
        let copy = match known_copy.upgrade() {
            Some(copy) if !copy.is_changed() => copy,
            _ => {
                let root =
                    reserve_path(context.scratch_dir, &entry.path).map_err(MaterializeError::io_at(&entry.path))?;
                let path = root.join(as_path(&entry.path));
                Arc::new(SharedCopy { root, path, state: Mutex::default(), spares: Arc::clone(context.spares) })
            }
        };
        *known_copy = Arc::downgrade(&copy);
        drop(copies);
        let stamp = copy.fill(entry, context.store_dirs)?;
        Ok(ReadOnlyInput { task_path: entry.path.clone(), target: copy.path.clone(), stamp, copy: Some(copy) })
    }
}

/// Creates an empty file at `task_path` in the first directory of shared copies in which that path is free. Returns that
/// directory.
fn reserve_path(scratch_dir: &Path, task_path: &[u8]) -> io::Result<PathBuf> {
    let mut number = 0;
    loop {
        let root = std::path::absolute(scratch_dir.join(format!("read-only-{number}")))?;
        let path = root.join(as_path(task_path));
        match fs::create_dir_all(parent_dir(&path)).and_then(|()| File::create_new(&path)) {
            Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotADirectory) => number += 1,
            result => return result.map(|_| root),
        }
    }
}

/// Returns the user's own file for an entry, if the agent runs on the user's machine and that file has the entry's version.
fn find_original(
    entry: &FileEntry,
    store_dirs: &[PathBuf],
) -> Result<Option<(PathBuf, MetadataStamp)>, MaterializeError> {
    let FileEntryKind::File {
        size_bytes,
        content: ContentSource::LocalFile(path) | ContentSource::LocalBlob { path, offset: 0, .. },
    } = &entry.kind
    else {
        return Ok(None);
    };
    let path = as_path(path);
    let has_version =
        |metadata: &Metadata| metadata.len() == *size_bytes && metadata.modified().ok() == Some(entry.modified());
    let is_in_version_store = store_dirs.iter().any(|dir| path.starts_with(dir));
    if !is_in_version_store && let Some(metadata) = path.metadata().ok().filter(has_version) {
        return Ok(Some((path.to_owned(), stamp_of(&metadata))));
    }
    // A version with a hash can be copied from the version store, and is verified.
    if entry.blob().is_some() { Ok(None) } else { Err(MaterializeError::HashMismatch { path: entry.path.clone() }) }
}
