//! Keeps the unchanged copies of inputs that have left their task directories, so that a later task can take one by
//! renaming it. An input is therefore copied once per concurrent task, whichever tasks and jobs read it.
//!
//! Most inputs are read by one task only, so a copy expires after a number of tasks. That number grows with each task
//! that reads the input.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, UNIX_EPOCH};

use titan_fs::as_path;
use titan_fs::cache::{self, CacheEntry};
use titan_platform::sync::lock;
use titan_platform::timestamps;
use titan_proto::files::{BlobId, ContentSource, FileEntry, FileEntryKind};

use super::materialize::{self, MaterializeError};
use super::stamp::{MetadataStamp, stamp_of};

/// Copying a smaller file costs no more than renaming it twice.
const MIN_SPARE_BYTES: u64 = 16 << 10;
/// For how many more tasks per slot a copy is kept, for each time that its input was read again.
const TASKS_PER_REPEATED_READ: u64 = 16;
/// The counts of reads start again once there are this many.
const MAX_COUNTED_INPUTS: usize = 200_000;
/// An original that was changed more recently can change again without a new stamp.
const MIN_ORIGINAL_AGE: Duration = Duration::from_millis(20);

/// Identifies the content of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum ContentKey {
    Blob(BlobId),
    /// A file of the user's machine that was not hashed.
    Original {
        device: u64,
        stamp: MetadataStamp,
    },
}

impl ContentKey {
    /// Returns `None` if copies of the entry are not reused.
    pub(super) fn of(entry: &FileEntry) -> Option<Self> {
        let FileEntryKind::File { size_bytes: MIN_SPARE_BYTES.., content } = &entry.kind else { return None };
        let ContentSource::LocalFile(original) = content else { return entry.blob().map(Self::Blob) };
        let metadata = fs::metadata(as_path(original)).ok()?;
        let changed_at = Duration::new(u64::try_from(metadata.ctime()).ok()?, metadata.ctime_nsec() as u32);
        let is_settled = UNIX_EPOCH + changed_at + MIN_ORIGINAL_AGE < cache::wall_clock();
        let is_trusted = is_settled && !timestamps::can_miss_writes(as_path(original));
        is_trusted.then(|| Self::Original { device: metadata.dev(), stamp: stamp_of(&metadata) })
    }
}

/// How an input has got into a directory.
#[derive(Debug)]
pub(super) struct PlacedInput {
    pub(super) metadata: Metadata,
    pub(super) key: Option<ContentKey>,
    /// The time of the copy, if an earlier task has read the input too.
    pub(super) repeated_copy_time: Duration,
}

/// The spare copies of an agent.
#[derive(Debug, Default)]
pub(crate) struct SpareCopies(Mutex<SpareCopiesState>);

/// The number of started tasks at which a copy expires, and a number that makes it unique.
type CopyId = (u64, u64);

#[derive(Debug, Default)]
struct SpareCopiesState {
    copies: BTreeMap<CopyId, SpareCopy>,
    ids_by_key: HashMap<ContentKey, Vec<CopyId>>,
    read_counts: HashMap<ContentKey, u64>,
    started_tasks: u64,
    /// The highest number of concurrent tasks so far.
    slots: u64,
    next_number: u64,
}

#[derive(Debug)]
struct SpareCopy {
    key: ContentKey,
    path: PathBuf,
    stamp: MetadataStamp,
}

impl SpareCopiesState {
    fn remove(&mut self, id: CopyId) -> Option<SpareCopy> {
        let copy = self.copies.remove(&id)?;
        let ids = self.ids_by_key.get_mut(&copy.key)?;
        ids.retain(|other| *other != id);
        if ids.is_empty() {
            self.ids_by_key.remove(&copy.key);
        }
        Some(copy)
    }

    /// Counts a read. Returns a copy if there is one, and whether the input was read before.
    fn take(&mut self, key: ContentKey) -> (Option<SpareCopy>, bool) {
        if self.read_counts.len() >= MAX_COUNTED_INPUTS {
            self.read_counts.clear();
        }
        let read_count = *self.read_counts.entry(key).and_modify(|count| *count += 1).or_insert(1);
        let id = self.ids_by_key.get(&key).and_then(|ids| ids.first().copied());
        (id.and_then(|id| self.remove(id)), read_count > 1)
    }
}

impl SpareCopies {
    /// Creates `entry` below `root`, from a spare copy if there is one. The parent directory must exist.
    pub(super) fn place(
        &self,
        root: &Path,
        entry: &FileEntry,
        store_dirs: &[PathBuf],
    ) -> Result<PlacedInput, MaterializeError> {
        let key = ContentKey::of(entry);
        let (spare, was_read) = key.map_or((None, false), |key| lock(&self.0).take(key));
        if let Some(spare) = spare {
            let dest = root.join(as_path(&entry.path));
            let is_intact = spare.path.symlink_metadata().is_ok_and(|metadata| stamp_of(&metadata) == spare.stamp);
            if is_intact && fs::rename(&spare.path, &dest).is_ok() {
                let finish = |file: File| materialize::set_metadata(&file, entry).and_then(|()| file.metadata());
                let metadata = File::open(dest).and_then(finish).map_err(MaterializeError::io_at(&entry.path))?;
                return Ok(PlacedInput { metadata, key, repeated_copy_time: Duration::ZERO });
            }
            cache::force_remove(&spare.path);
        }
        let started = Instant::now();
        let metadata = materialize::create_entry(root, entry, store_dirs)?;
        let repeated_copy_time = if was_read { started.elapsed() } else { Duration::ZERO };
        // The original may have changed during the copy.
        let key = if key.is_some() && ContentKey::of(entry) == key { key } else { None };
        Ok(PlacedInput { metadata, key, repeated_copy_time })
    }

    /// Moves the copy at `path` into `scratch_dir`, unless it no longer matches `stamp`.
    pub(super) fn keep(&self, key: ContentKey, path: &Path, stamp: MetadataStamp, scratch_dir: &Path) {
        if !path.symlink_metadata().is_ok_and(|metadata| stamp_of(&metadata) == stamp) {
            return;
        }
        let mut state = lock(&self.0);
        let repeated_reads = state.read_counts.get(&key).map_or(0, |count| count - 1);
        let lifetime = state.slots.max(1).saturating_mul(1 + TASKS_PER_REPEATED_READ * repeated_reads);
        let id = (state.started_tasks.saturating_add(lifetime), state.next_number);
        state.next_number += 1;
        drop(state);
        let spare_path = scratch_dir.join(format!("copy-{}", id.1));
        // A copy that cannot be moved is deleted with its directory.
        let Ok(metadata) = move_out(path, &spare_path).and_then(|()| spare_path.symlink_metadata()) else { return };
        let mut state = lock(&self.0);
        state.copies.insert(id, SpareCopy { key, path: spare_path, stamp: stamp_of(&metadata) });
        state.ids_by_key.entry(key).or_default().push(id);
    }

    /// Counts a task that has got its inputs, and deletes the expired copies.
    pub(super) fn on_task_started(&self, slots: usize) {
        let mut state = lock(&self.0);
        state.started_tasks += 1;
        state.slots = slots as u64;
        let expired_ids: Vec<CopyId> = state.copies.range(..(state.started_tasks + 1, 0)).map(|(id, _)| *id).collect();
        let expired: Vec<SpareCopy> = expired_ids.into_iter().filter_map(|id| state.remove(id)).collect();
        drop(state);
        for copy in expired {
            cache::force_remove(&copy.path);
        }
    }

    /// Returns the total size of the files among `entries` that need not be copied at the moment.
    pub(crate) fn available_bytes(&self, entries: &[FileEntry]) -> u64 {
        if lock(&self.0).copies.is_empty() {
            return 0;
        }
        let spare_bytes = |key| {
            let state = lock(&self.0);
            Some(state.copies[state.ids_by_key.get(&key)?.first()?].stamp.size_bytes)
        };
        entries.iter().filter_map(ContentKey::of).filter_map(spare_bytes).sum()
    }

    /// Lists the copies, starting with the one that expires first.
    pub(super) fn list(&self) -> Vec<CacheEntry> {
        let to_entry = |copy: &SpareCopy| CacheEntry {
            path: copy.path.clone(),
            size_bytes: copy.stamp.size_bytes,
            idle_time: Duration::ZERO,
        };
        lock(&self.0).copies.values().map(to_entry).collect()
    }

    /// Returns the path of the copy that expires first.
    pub(super) fn first_path(&self) -> Option<PathBuf> {
        lock(&self.0).copies.values().next().map(|copy| copy.path.clone())
    }

    /// Deletes a copy, unless a task has taken it.
    pub(super) fn remove(&self, path: &Path) {
        let mut state = lock(&self.0);
        let id = state.copies.iter().find(|(_, copy)| copy.path == path).map(|(id, _)| *id);
        let removed = id.and_then(|id| state.remove(id));
        drop(state);
        if removed.is_some() {
            cache::force_remove(path);
        }
    }
}

/// Renames a file, even if its directory is read-only.
fn move_out(path: &Path, dest: &Path) -> io::Result<()> {
    fs::rename(path, dest).or_else(|_| {
        let dir = titan_fs::parent_dir(path);
        let permissions = dir.metadata()?.permissions();
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        let result = fs::rename(path, dest);
        fs::set_permissions(dir, permissions).and(result)
    })
}
