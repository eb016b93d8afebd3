//! Protects the blobs that a process needs from eviction by any process.
//!
//! A `PinTable` is mirrored to a *pin file* in each store. The file is an array of `PinKey`s, in which zero is an
//! unused slot. Its owner keeps it locked, so the pins of a killed process do not count.
//!
//! An evicting process locks the store's directory before it reads the pins. A process that has added pins waits for
//! that lock before it checks which blobs exist. A blob that it finds therefore stays.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use titan_fs::cache::dir_entries;
use titan_fs::private_dir;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use crate::partial::{self, PartialDirOwner};

const FILE_PREFIX: &str = "pins-";
const KEY_BYTES: usize = 8;

/// The start of a blob's hash. A collision only protects a blob needlessly.
type PinKey = [u8; KEY_BYTES];

/// The tables of this process. They are read directly, because a full disk may have no room for their files.
static TABLES: Mutex<Vec<Weak<Mutex<PinTableState>>>> = Mutex::new(Vec::new());

fn pin_key(blob: BlobId) -> PinKey {
    *blob.0.first_chunk().expect("a hash is longer than a key")
}

/// The pins of one downloader.
#[derive(Debug)]
pub(crate) struct PinTable(Arc<Mutex<PinTableState>>);

#[derive(Debug, Default)]
struct PinTableState {
    /// The slot and the number of pins of each key.
    keys: BTreeMap<PinKey, (usize, u32)>,
    slots: Vec<PinKey>,
    unused_slots: Vec<usize>,
    files: Vec<PinFile>,
}

/// Protects some blobs until it is dropped.
#[derive(Debug)]
pub struct BlobPin {
    table: Arc<Mutex<PinTableState>>,
    keys: Vec<PinKey>,
}

#[derive(Debug)]
struct PinFile {
    store_dir: PathBuf,
    /// The path and the handle, once the file exists.
    file: Option<(PathBuf, File)>,
    /// The slots that differ from the file.
    unwritten_slots: Range<usize>,
}

impl Default for PinTable {
    fn default() -> Self {
        let state = Arc::default();
        let mut tables = lock(&TABLES);
        tables.retain(|table| table.strong_count() > 0);
        tables.push(Arc::downgrade(&state));
        Self(state)
    }
}

impl PinTable {
    /// Makes all current and future pins apply to the store in `store_dir`.
    pub(crate) fn add_store(&self, store_dir: &Path) {
        let mut state = lock(&self.0);
        let unwritten_slots = 0..state.slots.len();
        state.files.push(PinFile { store_dir: store_dir.to_owned(), file: None, unwritten_slots });
        state.write_files();
        drop(state);
        wait_for_eviction(store_dir);
    }

    pub(crate) fn pin(&self, blobs: impl Iterator<Item = BlobId>) -> BlobPin {
        let keys: Vec<PinKey> = blobs.filter(|blob| !blob.is_single_use()).map(pin_key).collect();
        if !keys.is_empty() {
            let mut state = lock(&self.0);
            for key in &keys {
                state.add(*key);
            }
            state.write_files();
            let store_dirs: Vec<PathBuf> = state.files.iter().map(|file| file.store_dir.clone()).collect();
            drop(state);
            for store_dir in store_dirs {
                wait_for_eviction(&store_dir);
            }
        }
        BlobPin { table: Arc::clone(&self.0), keys }
    }
}

fn wait_for_eviction(store_dir: &Path) {
    // Where a directory cannot be locked, only an eviction at this very moment can miss the pins.
    let _ = File::open(store_dir).and_then(|dir| dir.lock_shared());
}

impl Drop for BlobPin {
    fn drop(&mut self) {
        let mut state = lock(&self.table);
        for key in &self.keys {
            state.remove(*key);
        }
        state.write_files();
    }
}

impl PinTableState {
    fn add(&mut self, key: PinKey) {
        if let Some((_, count)) = self.keys.get_mut(&key) {
            *count += 1;
            return;
        }
        let slot = self.unused_slots.pop().unwrap_or(self.slots.len());
        self.keys.insert(key, (slot, 1));
        self.set_slot(slot, key);
    }

    fn remove(&mut self, key: PinKey) {
        let (slot, count) = self.keys.get_mut(&key).expect("a pin removes only the keys that it has added");
        *count -= 1;
        if *count == 0 {
            let slot = *slot;
            self.keys.remove(&key);
            self.unused_slots.push(slot);
            self.set_slot(slot, PinKey::default());
        }
    }

    fn set_slot(&mut self, slot: usize, key: PinKey) {
        self.slots.resize(self.slots.len().max(slot + 1), PinKey::default());
        self.slots[slot] = key;
        for PinFile { unwritten_slots: range, .. } in &mut self.files {
            let (start, end) = if range.start == range.end { (slot, slot) } else { (range.start, range.end) };
            *range = start.min(slot)..end.max(slot + 1);
        }
    }

    fn write_files(&mut self) {
        for file in self.files.iter_mut().filter(|file| !file.unwritten_slots.is_empty()) {
            // The next change repeats a write that has failed.
            let _ = file.write(&self.slots);
        }
    }
}

impl PinFile {
    fn write(&mut self, slots: &[PinKey]) -> io::Result<()> {
        let (_, file) = match &mut self.file {
            Some(path_and_file) => path_and_file,
            missing_file => missing_file.insert(create_locked_file(&self.store_dir)?),
        };
        let offset = self.unwritten_slots.start * KEY_BYTES;
        file.write_all_at(slots[self.unwritten_slots.clone()].as_flattened(), offset as u64)?;
        self.unwritten_slots = 0..0;
        Ok(())
    }
}

fn create_locked_file(store_dir: &Path) -> io::Result<(PathBuf, File)> {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    let dir = store_dir.join(partial::process_dir_name(std::process::id()));
    let path = dir.join(format!("{FILE_PREFIX}{}", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
    let file = private_dir::open_or_create_file(&dir, &path, OpenOptions::new().write(true).truncate(true))?;
    // On a file system without locks, readers assume that the owner is alive.
    let _ = file.lock();
    Ok((path, file))
}

impl Drop for PinFile {
    fn drop(&mut self) {
        if let Some((path, _)) = &self.file {
            // A file that remains is unlocked, and the directory may have other files of this process.
            let _ = fs::remove_file(path).and_then(|()| path.parent().map_or(Ok(()), fs::remove_dir));
        }
    }
}

/// The pins of all processes that use a store.
#[derive(Debug, Default)]
pub(crate) struct PinnedBlobs {
    keys: BTreeSet<PinKey>,
    /// Whether another machine uses the store. Its latest pins may not be visible yet.
    pub(crate) has_remote_user: bool,
}

impl PinnedBlobs {
    pub(crate) fn read(store_dir: &Path) -> Self {
        let mut pinned = Self::default();
        for table in lock(&TABLES).iter().filter_map(Weak::upgrade) {
            let state = lock(&table);
            if state.files.iter().any(|file| file.store_dir == store_dir) {
                pinned.keys.extend(state.keys.keys());
            }
        }
        for dir in dir_entries(store_dir) {
            let Some(owner) = PartialDirOwner::of(&dir) else { continue };
            for path in dir_entries(&dir).filter(|path| is_pin_file(path)) {
                // Another machine's locks may not be visible here.
                let is_remote = owner == PartialDirOwner::OtherHost;
                let mut bytes = Vec::new();
                if let Ok(mut file) = File::open(path)
                    && (is_remote || file.try_lock_shared().is_err())
                    && file.read_to_end(&mut bytes).is_ok()
                {
                    pinned.keys.extend(bytes.as_chunks::<KEY_BYTES>().0);
                    pinned.has_remote_user |= is_remote;
                }
            }
        }
        pinned
    }

    pub(crate) fn contains(&self, blob: BlobId) -> bool {
        self.keys.contains(&pin_key(blob))
    }
}

fn is_pin_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(FILE_PREFIX.as_bytes()))
}
