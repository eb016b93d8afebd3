//! A task directory that knows which of its files are unchanged inputs.
//!
//! After a task, one scan of the metadata finds what the task has created, changed or deleted. Undoing just that makes the
//! directory ready for the next task, so the shared inputs are copied once per concurrent task and not once per task.
//! Hard links would let a task corrupt the cache, and overlays need privileges.
//!
//! Content is compared where metadata proves nothing: on a file system that does not record mapped writes, and for a file
//! that was copied in the same clock tick in which the task started.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use titan_collections::SortedSet;
use titan_platform::machine;
use titan_platform::timestamps;
use titan_proto::command::CHECKPOINT_ARCHIVE;
use titan_proto::files::{Content, Entry, EntryKind, parents};

use super::archive::{UMASK, join};
use super::changes::{Caches, Change, ChangeList, is_disposable, walk};
use super::place::{self, PlaceError, path};
use super::stamp::{FileTime, Stamp, hash_of, stamp};
use super::start_marker;
use crate::cache;

/// Number of files from which a copy is split between threads, and the maximum number of those.
const MIN_PARALLEL_FILES: usize = 256;
const MAX_COPY_THREADS: u32 = 4;
/// Size of the inputs from which waiting for the next clock tick is faster than comparing their content.
const MAX_COMPARED_BYTES: u64 = 1 << 20;
/// Maximum time to wait for that tick.
const MAX_TICK_MS: u32 = 20;

/// The stamp of a directory that is not an input, but was created to hold one or an output.
const IMPLIED: Stamp = Stamp { inode: 0, bytes: 0, modified: [0; 2], changed: [0; 2] };

/// A task directory.
#[derive(Debug)]
pub(crate) struct Workspace {
    pub(crate) path: PathBuf,
    /// The shared inputs, sorted by path.
    pub(super) shared: Arc<Vec<Entry>>,
    /// The stamp of each shared input's copy; `None` if it has to be created.
    pub(super) stamps: Vec<Option<Stamp>>,
    /// The task's own inputs, and the directories that Titan created for it.
    own: HashMap<Vec<u8>, (Entry, Stamp)>,
    /// The caches among those inputs.
    caches: Vec<Vec<u8>>,
    /// While a task runs: the status change time from which a file can be modified without getting a new stamp.
    untrusted_from: Option<FileTime>,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Sorted by path.
    pub(crate) written: Vec<Change>,
    /// The inputs that were changed or deleted.
    pub(crate) removed: Vec<Entry>,
    pub(crate) caches: Caches,
    /// Everything that is not an intact shared input.
    foreign: Vec<Vec<u8>>,
    /// Directories that only hold shared inputs and have lost the default mode, with the mode to restore.
    modes: Vec<(Vec<u8>, u32)>,
}

impl Changes {
    /// Returns the change at a path, unless that is an unchanged input.
    pub(crate) fn at(&self, place: &[u8]) -> Option<&Change> {
        self.written.binary_search_by(|change| change.place[..].cmp(place)).ok().map(|index| &self.written[index])
    }
}

impl Workspace {
    pub(crate) fn create(path: PathBuf) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self::existing(path, Arc::default(), Vec::new()))
    }

    pub(super) fn existing(path: PathBuf, shared: Arc<Vec<Entry>>, stamps: Vec<Option<Stamp>>) -> Self {
        Self { path, shared, stamps, own: HashMap::new(), caches: Vec::new(), untrusted_from: None }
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
        let mut touched = SortedSet::new();
        let mut last_parent = &b""[..];
        let mut files = Vec::new();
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
                place::create_directories(&self.path, &entry.place)?;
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

    /// Applies a task's own inputs, and creates the directories for its outputs.
    pub(crate) fn add(
        &mut self,
        inputs: &[Entry],
        directories: &[Vec<u8>],
        stores: &[PathBuf],
    ) -> Result<(), PlaceError> {
        let mut touched = SortedSet::new();
        let mut last_parent = Vec::new();
        for place in inputs.iter().filter_map(Entry::removed_place) {
            self.hide(place, &mut touched).map_err(PlaceError::at(place))?;
        }
        self.caches = inputs.iter().filter_map(Entry::marked_cache).map(<[u8]>::to_vec).collect();
        let added = inputs.iter().filter(|entry| !entry.is_annotation());
        for entry in added.clone() {
            let entry = Entry { place: self.resolve(&entry.place), ..entry.clone() };
            let parent = parents(&entry.place).next_back().unwrap_or_default();
            if parent != last_parent {
                self.add_directory(parent, &mut touched)?;
                last_parent = parent.to_vec();
            }
            let metadata = place::put(&self.path, &entry, stores)?;
            // A directory may be there as a symlink to another one.
            if entry.kind != EntryKind::Folder || metadata.is_dir() {
                self.add_own(entry, stamp(&metadata));
            }
        }
        for directory in directories {
            self.add_directory(&self.resolve_directory(directory), &mut touched)?;
        }
        // A predecessor may have deleted a directory, or replaced it with a file.
        touched.retain(|index| self.stamps[*index].is_some());
        self.finish_directories(touched)?;
        for entry in added.rev().filter(|entry| entry.kind == EntryKind::Folder) {
            let finished = finish_directory(&self.path, entry).map_err(PlaceError::at(&entry.place))?;
            if let Some((_, stamp)) = self.own.get_mut(&entry.place) {
                *stamp = finished;
            }
        }
        Ok(())
    }

    /// Deletes the copy of a shared input that a predecessor has deleted.
    fn hide(&mut self, place: &[u8], touched: &mut SortedSet<usize>) -> io::Result<()> {
        if self.forget_shared(place) {
            self.open_directories(parents(place).next_back().unwrap_or_default(), touched)?;
            cache::remove(&self.path.join(path(place)));
        }
        Ok(())
    }

    /// Notes that the shared inputs at and below a path are gone. Returns false if there were none.
    fn forget_shared(&mut self, place: &[u8]) -> bool {
        let indices = self.position(place).into_iter().chain(self.positions_below(place));
        indices.filter_map(|index| self.stamps[index].take()).count() > 0
    }

    fn add_own(&mut self, entry: Entry, stamp: Stamp) {
        if entry.kind != EntryKind::Folder || !self.is_shared_directory(&entry.place) {
            self.forget_shared(&entry.place);
        }
        self.own.insert(entry.place.clone(), (entry, stamp));
    }

    fn add_directory(&mut self, directory: &[u8], touched: &mut SortedSet<usize>) -> Result<(), PlaceError> {
        self.open_directories(directory, touched).map_err(PlaceError::at(directory))?;
        for place in parents(directory).chain([directory]).filter(|place| !place.is_empty()) {
            let is_shared = self.position(place).is_some_and(|index| self.stamps[index].is_some());
            let is_input = is_shared || self.own.contains_key(place);
            if !is_input || self.input(place).is_some_and(|input| input.kind != EntryKind::Folder) {
                let mode = self.path.join(path(place)).metadata().map_err(PlaceError::at(place))?.mode() & 0o7777;
                self.add_own(Entry { mode, ..Entry::directory(place.to_vec()) }, IMPLIED);
            }
        }
        Ok(())
    }

    /// Returns the path under which a scan finds `place`, whose directory may be behind a symlink.
    pub(crate) fn resolve(&self, place: &[u8]) -> Vec<u8> {
        match parents(place).next_back() {
            Some(parent) => join(&self.resolve_directory(parent), &place[parent.len() + 1..]),
            None => place.to_vec(),
        }
    }

    fn resolve_directory(&self, directory: &[u8]) -> Vec<u8> {
        let is_link = |above: &&[u8]| !above.is_empty() && self.path.join(path(above)).is_symlink();
        let resolved = parents(directory).chain([directory]).rfind(is_link).and_then(|link| {
            let target = fs::canonicalize(self.path.join(path(link))).ok().filter(|target| target.is_dir())?;
            let target = target.strip_prefix(fs::canonicalize(&self.path).ok()?).ok()?.as_os_str().as_bytes();
            Some(directory.get(link.len() + 1..).map_or_else(|| target.to_vec(), |below| join(target, below)))
        });
        resolved.unwrap_or_else(|| directory.to_vec())
    }

    /// Creates the file `marker`, and makes sure that a scan notices every change after that.
    pub(crate) fn start(&mut self, marker: &Path) -> io::Result<()> {
        self.own.remove(CHECKPOINT_ARCHIVE);
        let read_clock = || Ok::<_, io::Error>(stamp(&File::create(marker)?.metadata()?).changed);
        let mut from = read_clock()?;
        let trusts_timestamps = marker.parent().is_some_and(timestamps::reveal_mapped_writes);
        if trusts_timestamps {
            for _ in 0..MAX_TICK_MS {
                let stamps = self.stamps.iter().flatten().chain(self.own.values().map(|(_, stamp)| stamp));
                if stamps.filter(|stamp| stamp.changed >= from).map(|stamp| stamp.bytes).sum::<u64>()
                    <= MAX_COMPARED_BYTES
                {
                    break;
                }
                thread::sleep(Duration::from_millis(1));
                from = read_clock()?;
            }
        } else {
            from = [i64::MIN; 2];
        }
        for (entry, stamp) in self.own.values_mut() {
            if entry.kind == EntryKind::Folder
                && let Ok(metadata) = self.path.join(path(&entry.place)).symlink_metadata()
            {
                entry.mode = metadata.mode() & 0o7777;
                if *stamp != IMPLIED {
                    *stamp = self::stamp(&metadata);
                }
            }
            // The manager needs the hash too, if it cannot otherwise tell whether the original has been edited.
            if let EntryKind::File { content, .. } = &mut entry.kind
                && matches!(content, Content::Here(original) if stamp.changed >= from || timestamps::can_miss_writes(path(original)))
            {
                *content = Content::Blob(hash_of(&self.path, &entry.place)?);
            }
        }
        if !trusts_timestamps {
            let shared = self.shared.iter().filter(|entry| !self.own.contains_key(&entry.place));
            start_marker::write_hashes(marker, shared.chain(self.own.values().map(|(entry, _)| entry)))?;
        }
        self.untrusted_from = Some(from);
        Ok(())
    }

    /// Returns true for an input that a predecessor has written in a cache, so that the project lacks it.
    pub(crate) fn is_from_cache(&self, place: &[u8]) -> bool {
        let is_cache = |above: &[u8]| self.caches.iter().any(|cache| cache == above);
        parents(place).chain([place]).any(is_cache) && self.own.contains_key(place)
    }

    pub(crate) fn input(&self, place: &[u8]) -> Option<&Entry> {
        self.own.get(place).map(|(entry, _)| entry).or_else(|| Some(&self.shared[self.position(place)?]))
    }

    /// Returns true for a directory that the agent has created only to hold an input or an output.
    pub(crate) fn is_implied(&self, place: &[u8]) -> bool {
        self.own.get(place).is_some_and(|(_, stamp)| *stamp == IMPLIED)
    }

    /// Returns the permissions that the task has removed from a directory, and those that it has added.
    pub(crate) fn changed_permissions(&self, directory: &[u8]) -> (u32, u32) {
        let input = self.input(directory).filter(|entry| entry.kind == EntryKind::Folder);
        let before = input.map_or(!*UMASK, |entry| entry.mode) & 0o777;
        let metadata = self.path.join(path(directory)).symlink_metadata().ok().filter(Metadata::is_dir);
        let after = metadata.map_or(before, |metadata| metadata.mode() & 0o777);
        // A default ACL may give a new directory more than the umask allows.
        (before & !after, if input.is_some() { after & !before } else { 0 })
    }

    /// Returns the input at a path, if that is a symlink.
    pub(crate) fn symlink_input(&self, place: &[u8]) -> Option<&Entry> {
        self.input(place).filter(|entry| matches!(entry.kind, EntryKind::Link { .. }))
    }

    fn position(&self, place: &[u8]) -> Option<usize> {
        self.shared.binary_search_by(|entry| entry.place[..].cmp(place)).ok()
    }

    fn positions_below(&self, place: &[u8]) -> std::ops::Range<usize> {
        let [start, end] = [b'/', b'/' + 1].map(|next| {
            let bound = [place, &[next]].concat();
            self.shared.partition_point(|entry| entry.place < bound)
        });
        start..end
    }

    /// Returns true if a directory is a shared input, or is above one.
    fn is_shared_directory(&self, place: &[u8]) -> bool {
        match self.position(place) {
            Some(index) => self.shared[index].kind == EntryKind::Folder,
            None => !self.positions_below(place).is_empty(),
        }
    }

    /// Returns true if the copy of an input, which had the stamp `copied`, is unchanged.
    fn is_intact(&self, entry: &Entry, copied: Stamp, metadata: &Metadata) -> bool {
        let is_trusted = self.untrusted_from.is_none_or(|from| copied.changed < from);
        match &entry.kind {
            EntryKind::Folder => metadata.is_dir(),
            _ if stamp(metadata) != copied => false,
            _ if is_trusted => true,
            EntryKind::File { .. } => hash_of(&self.path, &entry.place).is_ok_and(|blob| entry.blob() == Some(blob)),
            EntryKind::Link { target } => {
                fs::read_link(self.path.join(path(&entry.place))).is_ok_and(|now| now == path(target))
            }
        }
    }

    /// Finds what has changed since the inputs were added, and notes which shared inputs have to be copied again.
    pub(crate) fn scan(&mut self) -> Changes {
        let mut written = ChangeList::new(&self.path, self.caches.clone());
        let mut foreign = Vec::new();
        let mut intact = vec![None; self.shared.len()];
        let mut intact_own = HashSet::new();
        let mut removed = Vec::new();
        let mut modes = Vec::new();
        walk(&self.path, |place, metadata| {
            let index = self.position(place);
            let own = self.own.get(place).filter(|(entry, copied)| self.is_intact(entry, *copied, metadata));
            intact_own.extend(own.map(|(entry, _)| &entry.place));
            let shared = index.filter(|index| {
                self.stamps[*index].is_some_and(|copied| self.is_intact(&self.shared[*index], copied, metadata))
            });
            let has_new_mode = |input: &Entry| metadata.is_dir() && (input.mode ^ metadata.mode()) & 0o777 != 0;
            let has_new_time =
                |copied: Stamp| metadata.is_dir() && copied != IMPLIED && copied.modified != stamp(metadata).modified;
            let input = own.map(|(entry, copied)| (entry, *copied));
            if let Some((directory, copied)) = input.or_else(|| Some((&self.shared[shared?], self.stamps[shared?]?)))
                && (has_new_mode(directory) || has_new_time(copied))
                && !is_disposable(place)
            {
                written.add_existing(place, metadata);
                removed.push(directory.clone());
            }
            if let Some(index) = shared {
                // A mode that was changed in the same clock tick leaves the stamp as it is.
                intact[index] =
                    Some(if has_new_mode(&self.shared[index]) { Stamp::default() } else { stamp(metadata) });
                return;
            }
            let is_shared_directory = metadata.is_dir() && self.is_shared_directory(place);
            foreign.extend((!is_shared_directory).then(|| place.to_vec()));
            if is_shared_directory && index.is_none() {
                let default = (metadata.mode() | 0o777) & !*UMASK;
                modes.extend((metadata.mode() != default).then(|| (place.to_vec(), default)));
            } else if own.is_none() {
                written.add(place, metadata);
            }
        });
        let own = self.own.values().map(|(entry, _)| entry);
        removed.extend(own.filter(|entry| !intact_own.contains(&entry.place)).cloned());
        for ((entry, copied), now) in self.shared.iter().zip(&mut self.stamps).zip(intact) {
            removed.extend((copied.is_some() && now.is_none()).then(|| entry.clone()));
            // A directory with a new stamp needs its mode and time restored.
            copied.take_if(|copied| Some(*copied) != now);
        }
        let (written, caches) = written.finish();
        Changes { written, removed, caches, foreign, modes }
    }

    /// Deletes everything but the intact shared inputs. Returns false if something remains, so that the directory must not be reused.
    pub(crate) fn reset(&mut self, changes: &Changes) -> bool {
        self.own.clear();
        self.untrusted_from = None;
        let set_mode =
            |place: &[u8], mode| fs::set_permissions(self.path.join(path(place)), Permissions::from_mode(mode)).is_ok();
        let has_modes = set_mode(b"", 0o700) && changes.modes.iter().all(|(place, mode)| set_mode(place, *mode));
        let remove = |place: &&Vec<u8>| {
            let path = self.path.join(path(place));
            cache::remove(&path);
            fs::symlink_metadata(&path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        changes.foreign.iter().filter(remove).count() == changes.foreign.len() && has_modes
    }
}

fn finish_directory(root: &Path, entry: &Entry) -> io::Result<Stamp> {
    let directory = File::open(root.join(path(&entry.place)))?;
    place::set_metadata(&directory, entry)?;
    Ok(stamp(&directory.metadata()?))
}

/// Returns true if the copies of two entries would be identical.
fn is_same(one: &Entry, other: &Entry) -> bool {
    let is_same_content = match one.kind {
        EntryKind::File { .. } => one.blob().is_some() && one.blob() == other.blob(),
        _ => one.kind == other.kind,
    };
    is_same_content && (one.mode, one.mtime_ns) == (other.mode, other.mtime_ns)
}

#[cfg(test)]
mod tests;
