//! A task directory that knows which of its files are unchanged inputs.
//!
//! After a task, one scan of the metadata finds what the task has created, changed or deleted. Undoing just that makes the
//! directory ready for the next task, so the shared inputs are copied once per concurrent task and not once per task.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use titan_collections::SortedSet;
use titan_proto::files::{BlobId, CACHE_MARKERS, Content, Entry, EntryKind, is_cache_name, parents};

use super::archive::join;
use super::place::{self, PlaceError, path};
use crate::{cache, machine};

/// Number of files from which a copy is split between threads, and the maximum number of those.
const MIN_PARALLEL_FILES: usize = 256;
const MAX_COPY_THREADS: u32 = 4;

/// Metadata that changes whenever a file does: inode, size, modification time and status change time.
pub(crate) type Stamp = (u64, u64, [i64; 2], [i64; 2]);

pub(crate) fn stamp(metadata: &Metadata) -> Stamp {
    (
        metadata.ino(),
        metadata.len(),
        [metadata.mtime(), metadata.mtime_nsec()],
        [metadata.ctime(), metadata.ctime_nsec()],
    )
}

/// A task directory.
#[derive(Debug)]
pub(crate) struct Workspace {
    pub(crate) path: PathBuf,
    /// The shared inputs, sorted by path.
    pub(super) shared: Arc<Vec<Entry>>,
    /// The stamp of each shared input's copy; `None` if it has to be created.
    pub(super) stamps: Vec<Option<Stamp>>,
    /// The stamps of the task's own inputs, and of directories that Titan created for it.
    own: HashMap<Vec<u8>, Stamp>,
}

/// Something that a task has created or changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) place: Vec<u8>,
    pub(crate) is_directory: bool,
    pub(crate) bytes: u64,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Sorted by path. Caches are left out.
    pub(crate) written: Vec<Change>,
    /// Everything that is not an intact shared input.
    foreign: Vec<Vec<u8>>,
}

impl Workspace {
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self::existing(path, Arc::default(), Vec::new()))
    }

    pub(super) fn existing(path: PathBuf, shared: Arc<Vec<Entry>>, stamps: Vec<Option<Stamp>>) -> Self {
        Self { path, shared, stamps, own: HashMap::new() }
    }

    pub(crate) fn rename(&mut self, path: PathBuf) -> io::Result<()> {
        fs::rename(&self.path, &path)?;
        self.path = path;
        Ok(())
    }

    pub(crate) fn has_inputs(&self) -> bool {
        !self.shared.is_empty() || !self.own.is_empty()
    }

    /// Makes the directory hold exactly these shared inputs. Only those that are missing or different are copied.
    pub(crate) fn fill(&mut self, shared: &Arc<Vec<Entry>>, stores: &[PathBuf]) -> Result<(), PlaceError> {
        if !Arc::ptr_eq(&self.shared, shared) {
            self.replace_shared(shared);
        }
        let (mut touched, mut last_parent, mut files) = (SortedSet::new(), &b""[..], Vec::new());
        for (index, entry) in shared.iter().enumerate() {
            if self.stamps[index].is_some() {
                continue;
            }
            let parent = parents(&entry.place).next_back().unwrap_or_default();
            if parent != std::mem::replace(&mut last_parent, parent) {
                self.open_directories(parent, &mut touched).map_err(PlaceError::at(&entry.place))?;
            }
            match entry.kind {
                EntryKind::File { .. } => files.push(index),
                _ => self.stamps[index] = Some(stamp(&place::put(&self.path, entry, stores)?)),
            }
            touched.extend((entry.kind == EntryKind::Folder).then_some(index));
        }
        for (index, copied) in files.iter().zip(self.copy_files(&files, stores)?) {
            self.stamps[*index] = Some(copied);
        }
        self.finish_directories(touched)
    }

    /// Copies the shared inputs at these indices, on several threads if there are many. Returns their stamps.
    fn copy_files(&self, indices: &[usize], stores: &[PathBuf]) -> Result<Vec<Stamp>, PlaceError> {
        let copy = |part: &[usize]| -> Result<Vec<Stamp>, PlaceError> {
            part.iter().map(|index| Ok(stamp(&place::put(&self.path, &self.shared[*index], stores)?))).collect()
        };
        if indices.len() < MIN_PARALLEL_FILES {
            return copy(indices);
        }
        let parts = indices.chunks(indices.len().div_ceil(machine::cores().clamp(1, MAX_COPY_THREADS) as usize));
        thread::scope(|scope| {
            let threads: Vec<_> =
                parts.map(|part| (part, thread::Builder::new().spawn_scoped(scope, move || copy(part)))).collect();
            let stamps = threads.into_iter().map(|(part, thread)| match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => copy(part),
            });
            Ok(stamps.collect::<Result<Vec<_>, _>>()?.concat())
        })
    }

    /// Restores the modes and times of shared directories. This comes last, since a read-only one has to be filled first.
    fn finish_directories(&mut self, touched: SortedSet<usize>) -> Result<(), PlaceError> {
        for index in touched.into_iter().rev() {
            let entry = &self.shared[index];
            self.stamps[index] = Some(finish_directory(&self.path, entry).map_err(PlaceError::at(&entry.place))?);
        }
        Ok(())
    }

    /// Creates a directory and makes it writable. Adds the shared inputs on its path to `touched`.
    fn open_directories(&self, directory: &[u8], touched: &mut SortedSet<usize>) -> io::Result<()> {
        for index in parents(directory).chain([directory]).filter_map(|place| self.position(place)) {
            let entry = &self.shared[index];
            if entry.kind == EntryKind::Folder && touched.insert(index) && entry.mode & 0o700 != 0o700 {
                fs::set_permissions(self.path.join(path(&entry.place)), Permissions::from_mode(0o700))?;
            }
        }
        place::create_directories(&self.path, directory)
    }

    /// Switches to other shared inputs, and deletes the copies that differ.
    fn replace_shared(&mut self, shared: &Arc<Vec<Entry>>) {
        let previous = std::mem::replace(&mut self.shared, Arc::clone(shared));
        let stamps = std::mem::replace(&mut self.stamps, vec![None; shared.len()]);
        for (entry, stamp) in previous.iter().zip(stamps) {
            match self.position(&entry.place) {
                Some(index) if is_same(entry, &shared[index]) => self.stamps[index] = stamp,
                Some(index) if entry.kind == EntryKind::Folder && shared[index].kind == EntryKind::Folder => {}
                _ => cache::remove(&self.path.join(path(&entry.place))),
            }
        }
        // Deleting a directory has also deleted what was below it, and may have left directories that no input needs.
        if !previous.is_empty() {
            let changes = self.scan();
            self.reset(&changes);
        }
    }

    /// Adds a task's own inputs, and the directories for its outputs.
    pub(crate) fn add(
        &mut self,
        inputs: &[Entry],
        directories: &[Vec<u8>],
        stores: &[PathBuf],
    ) -> Result<(), PlaceError> {
        let (mut touched, mut last_parent) = (SortedSet::new(), &b""[..]);
        for entry in inputs {
            let parent = parents(&entry.place).next_back().unwrap_or_default();
            if parent != std::mem::replace(&mut last_parent, parent) {
                self.add_directory(parent, &mut touched)?;
            }
            self.own.insert(entry.place.clone(), stamp(&place::put(&self.path, entry, stores)?));
        }
        for directory in directories.iter().filter(|directory| !directory.is_empty()) {
            self.add_directory(directory, &mut touched)?;
        }
        for entry in inputs.iter().rev().filter(|entry| entry.kind == EntryKind::Folder) {
            finish_directory(&self.path, entry).map_err(PlaceError::at(&entry.place))?;
        }
        self.finish_directories(touched)
    }

    fn add_directory(&mut self, directory: &[u8], touched: &mut SortedSet<usize>) -> Result<(), PlaceError> {
        self.open_directories(directory, touched).map_err(PlaceError::at(directory))?;
        for place in parents(directory).chain([directory]) {
            self.own.entry(place.to_vec()).or_default();
        }
        Ok(())
    }

    fn position(&self, place: &[u8]) -> Option<usize> {
        self.shared.binary_search_by(|entry| entry.place[..].cmp(place)).ok()
    }

    /// Returns true if a file is an input that the task has not changed.
    pub(crate) fn is_unchanged(&self, place: &[u8]) -> bool {
        let Ok(metadata) = fs::symlink_metadata(self.path.join(path(place))) else { return false };
        let mut known =
            self.own.get(place).copied().into_iter().chain(self.position(place).and_then(|index| self.stamps[index]));
        known.any(|known| known == stamp(&metadata))
    }

    /// Finds what has changed since the inputs were added, and notes which shared inputs have to be copied again.
    pub(crate) fn scan(&mut self) -> Changes {
        let (mut changes, mut intact) = (Changes::default(), vec![None; self.shared.len()]);
        walk(&self.path, |place, metadata| {
            let (index, now) = (self.position(place), stamp(metadata));
            let is_same = index.is_some_and(|index| self.stamps[index] == Some(now));
            if let Some(index) = index.filter(|_| is_same) {
                intact[index] = Some(now);
            }
            let is_shared = is_same || (metadata.is_dir() && self.is_shared_directory(place, index));
            let is_own = || self.own.get(place).is_some_and(|known| *known == now || metadata.is_dir());
            if is_shared {
                return true;
            }
            changes.foreign.push(place.to_vec());
            if is_own() {
                return true;
            }
            let is_cache = is_cache(&self.path, place, metadata);
            changes.written.extend((!is_cache).then(|| Change::of(place, metadata)));
            !is_cache
        });
        self.stamps = intact;
        changes.written.sort_unstable_by(|one, other| one.place.cmp(&other.place));
        changes
    }

    /// Returns true if a directory is a shared input, or is above one.
    fn is_shared_directory(&self, place: &[u8], index: Option<usize>) -> bool {
        let prefix = [place, b"/"].concat();
        let next = self.shared.get(self.shared.partition_point(|entry| entry.place < prefix));
        index.is_some_and(|index| self.shared[index].kind == EntryKind::Folder)
            || next.is_some_and(|entry| entry.place.starts_with(&prefix))
    }

    /// Deletes everything but the intact shared inputs. Returns false if something remains, so that the directory must not be reused.
    pub(crate) fn reset(&mut self, changes: &Changes) -> bool {
        self.own.clear();
        let is_private = fs::set_permissions(&self.path, Permissions::from_mode(0o700)).is_ok();
        let remove = |place: &&Vec<u8>| {
            let path = self.path.join(path(place));
            cache::remove(&path);
            fs::symlink_metadata(&path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        changes.foreign.iter().filter(remove).count() == changes.foreign.len() && is_private
    }
}

impl Change {
    pub(crate) fn of(place: &[u8], metadata: &Metadata) -> Self {
        Self {
            place: place.to_vec(),
            is_directory: metadata.is_dir(),
            bytes: if metadata.is_file() { metadata.len() } else { 0 },
        }
    }
}

/// Calls `visit` for everything below `root`. A directory is entered if `visit` returns true for it.
pub(crate) fn walk(root: &Path, mut visit: impl FnMut(&[u8], &Metadata) -> bool) {
    let mut directories = vec![Vec::new()];
    while let Some(directory) = directories.pop() {
        let absolute = root.join(path(&directory));
        let entries = fs::read_dir(&absolute).or_else(|_| {
            fs::set_permissions(&absolute, Permissions::from_mode(0o700))?;
            fs::read_dir(&absolute)
        });
        for entry in entries.into_iter().flatten().flatten() {
            let (place, Ok(metadata)) = (join(&directory, entry.file_name().as_bytes()), entry.metadata()) else {
                continue;
            };
            if visit(&place, &metadata) && metadata.is_dir() {
                directories.push(place);
            }
        }
    }
}

/// Returns true for something that is not a task's work, such as `__pycache__` or a virtual environment.
pub(crate) fn is_cache(root: &Path, place: &[u8], metadata: &Metadata) -> bool {
    let name = place.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let is_marked = || CACHE_MARKERS.iter().any(|marker| root.join(path(place)).join(marker).exists());
    is_cache_name(name) || (metadata.is_dir() && is_marked())
}

fn finish_directory(root: &Path, entry: &Entry) -> io::Result<Stamp> {
    let directory = File::open(root.join(path(&entry.place)))?;
    place::set_metadata(&directory, entry)?;
    Ok(stamp(&directory.metadata()?))
}

/// Returns true if the copies of two entries would be identical.
fn is_same(one: &Entry, other: &Entry) -> bool {
    let is_same_content = match (&one.kind, &other.kind) {
        (EntryKind::File { content, .. }, EntryKind::File { content: other, .. }) => {
            blob(content).is_some() && blob(content) == blob(other)
        }
        (kind, other) => kind == other,
    };
    is_same_content && (one.mode, one.mtime_ns) == (other.mode, other.mtime_ns)
}

fn blob(content: &Content) -> Option<BlobId> {
    match content {
        Content::Blob(blob) | Content::LocalBlob { blob, .. } => Some(*blob),
        Content::Here(_) | Content::LocalRange { .. } | Content::Follows | Content::FollowsUnchanged => None,
    }
}

#[cfg(test)]
mod tests;
