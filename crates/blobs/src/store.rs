//! A content-addressed store for the blobs (file contents, identified by hash) that a host has downloaded.
//!
//! Blobs are committed atomically. When the store exceeds its size limit, it evicts the least recently used blobs,
//! except those that any agent needs or that another agent used recently. Blobs are sharded over 256 subdirectories,
//! because file systems slow down when one directory holds around 100,000 files.
//!
//! A blob's modification time serves two purposes: the seconds record its last use, and the nanoseconds hold a marker
//! that its hash was verified (see `boot_marker_nanos`).

use std::collections::BTreeSet;
use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use titan_fs::cache::{age, wall_clock};
use titan_fs::private_dir;
use titan_platform::machine;
use titan_platform::{StorageMedium, executable};
use titan_proto::files::BlobId;

use crate::parallel::map_chunks;
use crate::partial::{self, PartialBlob, PartialDirOwner};
use crate::pins::PinnedBlobs;

/// The size limit of a host's store.
pub const DEFAULT_MAX_BYTES: u64 = 10 << 30;
/// How long a blob is protected from eviction after another agent used it, since that agent may still need it.
pub(crate) const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Minimum interval between updates of a blob's last-use time. Must be well below [`EVICTION_GRACE_PERIOD`].
const TOUCH_INTERVAL: Duration = Duration::from_secs(60);
/// Age at which a partial (not fully downloaded) blob is considered abandoned.
const ABANDONED_AGE: Duration = Duration::from_secs(3 * 24 * 3_600);

/// The subdirectory with a symlink to the latest version of each large file.
const VERSION_LINKS_DIR: &str = "latest";
/// The marker of a blob that was verified after a reboot or on another machine. Its content must have come from a disk,
/// so it is valid for every boot of every host that shares the store.
const DURABLE_MARKER_NANOS: u32 = 999_999_999;

/// A directory of blobs, each named after its hash. Several agents may share it.
#[derive(Debug)]
pub struct BlobStore {
    pub dir: PathBuf,
    /// The directory for this process's partial blobs. Dropping the store removes it if it is empty.
    partial_dir: PathBuf,
    max_bytes: u64,
    /// Estimated size of all blobs, or `None` until the first commit measures it.
    total_bytes: Option<u64>,
    /// Size that triggers the next eviction. It exceeds `max_bytes` if the last eviction freed too little space.
    eviction_threshold_bytes: u64,
    /// The blobs whose integrity this agent has verified.
    verified_blobs: BTreeSet<BlobId>,
}

/// Returns the store directory next to the agent's executable, or `None` if the executable's directory is not private
/// to this user.
pub fn persistent_dir() -> Option<PathBuf> {
    let agent_path = executable::path().ok()?;
    agent_path.parent().filter(|dir| private_dir::is_private(dir)).map(|dir| dir.join("blobs"))
}

/// Returns the possible store directories in order of preference.
///
/// The directory next to the agent's executable comes first, because later batches can reuse it. The scratch
/// directories follow; they are deleted when the agent exits. Those on memory-backed file systems come last.
pub fn candidate_dirs(scratch_dirs: Vec<PathBuf>) -> Vec<PathBuf> {
    let is_in_memory =
        |dir: &PathBuf| dir.parent().map(titan_platform::fs::storage_medium) == Some(StorageMedium::Memory);
    let (memory_dirs, disk_dirs): (Vec<_>, Vec<_>) = scratch_dirs.into_iter().partition(is_in_memory);
    persistent_dir().into_iter().chain(disk_dirs.into_iter().chain(memory_dirs).map(|dir| dir.join("blobs"))).collect()
}

/// Removes the partial blobs of an agent that has exited.
pub fn remove_partial_blobs(agent_pid: u32) {
    if let Some(dir) = persistent_dir() {
        let _ = fs::remove_dir_all(dir.join(partial::process_dir_name(agent_pid)));
    }
}

impl Drop for BlobStore {
    fn drop(&mut self) {
        // This fails if another store of this process has files there.
        let _ = fs::remove_dir(&self.partial_dir);
    }
}

impl BlobStore {
    /// Opens the store in `dir`, creating the directory and its parent if needed. Both must be private to this user.
    pub fn open(dir: PathBuf, max_bytes: u64) -> io::Result<Self> {
        let partial_dir = dir.join(partial::process_dir_name(std::process::id()));
        let store = Self {
            dir,
            partial_dir,
            max_bytes,
            total_bytes: None,
            eviction_threshold_bytes: max_bytes,
            verified_blobs: BTreeSet::new(),
        };
        store.create_dirs()?;
        let is_abandoned = |entry: &DirEntry| {
            let is_locked = || File::open(entry.path()).is_ok_and(|file| partial::is_locked_by_other(&file));
            entry.metadata().is_ok_and(|metadata| age(&metadata) > ABANDONED_AGE) && !is_locked()
        };
        // Remove the partial blobs that no download has resumed, and those of agents whose supervisor was killed.
        for subdir in fs::read_dir(&store.dir)?.flatten() {
            if PartialDirOwner::of(&subdir.path()).is_some() {
                let is_dir_abandoned = is_abandoned(&subdir);
                let files = fs::read_dir(subdir.path()).into_iter().flatten().flatten();
                for file in files.filter(is_abandoned) {
                    let _ = fs::remove_file(file.path());
                }
                if is_dir_abandoned {
                    let _ = fs::remove_dir(subdir.path());
                }
            }
        }
        Ok(store)
    }

    /// Creates the store directory and its parent if they are missing. The user may delete them at any time.
    fn create_dirs(&self) -> io::Result<()> {
        self.dir.parent().map_or(Ok(()), private_dir::ensure)?;
        private_dir::ensure(&self.dir)
    }

    /// Returns the entries of all subdirectories of the store.
    fn entries(&self) -> io::Result<impl Iterator<Item = DirEntry> + use<>> {
        let subdirs = fs::read_dir(&self.dir)?.flatten();
        Ok(subdirs.flat_map(|subdir| fs::read_dir(subdir.path()).into_iter().flatten().flatten()))
    }

    /// Returns those of `blobs`, given with their sizes, that this store lacks. Marks the others as recently used.
    pub fn find_missing(&mut self, blobs: &[(BlobId, u64)]) -> Vec<(BlobId, u64)> {
        let verify_chunk = |chunk: &[(BlobId, u64)]| -> Vec<bool> {
            chunk.iter().map(|&(id, size_bytes)| self.verify_blob(id, size_bytes)).collect()
        };
        let mut missing_blobs = Vec::new();
        for (&(id, size_bytes), is_intact) in blobs.iter().zip(map_chunks(blobs, blobs.len(), verify_chunk).concat()) {
            if is_intact {
                self.verified_blobs.insert(id);
            } else {
                // The blob may have been verified earlier and then deleted by another process.
                self.verified_blobs.remove(&id);
                missing_blobs.push((id, size_bytes));
            }
        }
        missing_blobs
    }

    /// Returns true if the blob is present and intact, and marks it as recently used. Deletes the blob if it is
    /// corrupt.
    fn verify_blob(&self, id: BlobId, expected_bytes: u64) -> bool {
        let path = blob_path(&self.dir, id);
        let Ok(metadata) = fs::metadata(&path) else { return false };
        let marker = [boot_marker_nanos(), DURABLE_MARKER_NANOS]
            .into_iter()
            .find(|marker| metadata.mtime_nsec() == i64::from(*marker));
        // A file system with coarse timestamps truncates the marker to zero, so fall back to the in-memory set.
        let is_verified = marker.is_some() || (metadata.mtime_nsec() == 0 && self.verified_blobs.contains(&id));
        let hash_matches = || File::open(&path).and_then(|file| hash_file(&file)).is_ok_and(|hash| hash == id);
        if metadata.len() != expected_bytes || !(is_verified || hash_matches()) {
            let _ = fs::remove_file(&path);
            return false;
        }
        if (marker.is_none() || age(&metadata) >= TOUCH_INTERVAL)
            && let Ok(file) = File::open(&path)
        {
            mark_verified(&file, marker.unwrap_or(DURABLE_MARKER_NANOS));
        }
        true
    }

    /// Creates the file of a blob that is deleted unless it is committed.
    pub fn create_partial(&self, id: BlobId) -> io::Result<PartialBlob> {
        let create = || {
            self.ensure_partial_dir(&self.partial_dir)?;
            PartialBlob::create(id, self.private_partial_path(id))
        };
        // Another store of this process may have just removed the directory.
        create().or_else(|error| if error.kind() == io::ErrorKind::NotFound { create() } else { Err(error) })
    }

    /// Opens the file of a blob that outlives this process, with whatever an interrupted download has written to it.
    pub(crate) fn resume_partial(&self, id: BlobId, size_bytes: u64) -> io::Result<PartialBlob> {
        let dir = self.dir.join(partial::host_dir_name());
        self.ensure_partial_dir(&dir)?;
        let path = dir.join(format!("{}{id}", partial::FILE_PREFIX));
        let partial = PartialBlob::resume(id, path, self.private_partial_path(id), size_bytes)?;
        partial.map_or_else(|| self.create_partial(id), Ok)
    }

    /// Returns a new path in this process's directory. Several threads may write the same blob.
    fn private_partial_path(&self, id: BlobId) -> PathBuf {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        self.partial_dir.join(format!("{}{id}.{}", partial::FILE_PREFIX, NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)))
    }

    fn ensure_partial_dir(&self, dir: &Path) -> io::Result<()> {
        if private_dir::is_private(dir) {
            return Ok(());
        }
        self.create_dirs()?;
        private_dir::ensure(dir)
    }

    /// Returns the links to the latest version of the file at `path`: one for the whole path, and one for the file
    /// name, which still matches after the file has moved.
    fn version_links(&self, path: &[u8]) -> impl Iterator<Item = PathBuf> {
        let file_name = path.rsplit(|byte| *byte == b'/').next().filter(|name| name.len() < path.len());
        let names = [path].into_iter().chain(file_name).filter(|name| !name.is_empty());
        names.map(|name| self.dir.join(VERSION_LINKS_DIR).join(&BlobId::of(name).to_string()[..32]))
    }

    /// Records that the blob `id` is the latest version of the file at `path`.
    pub(crate) fn record_latest_version(&self, path: &[u8], id: BlobId) {
        for link in self.version_links(path) {
            // A missing link only makes the next download of the file larger.
            let _ = fs::remove_file(&link);
            let _ = private_dir::ensure(&self.dir.join(VERSION_LINKS_DIR))
                .and_then(|()| symlink(blob_path(Path::new(".."), id), &link));
        }
    }

    /// Opens the blob that was last recorded for the file at `path`. Its content is not verified.
    pub(crate) fn open_latest_version(&self, path: &[u8]) -> Option<File> {
        self.version_links(path).find_map(|link| File::open(link).ok())
    }

    /// Moves a fully written blob into the store, and evicts other blobs if needed. Returns false if the content does
    /// not match its hash.
    pub fn commit(&mut self, mut partial: PartialBlob, is_in_use: impl Fn(BlobId) -> bool) -> io::Result<bool> {
        if !partial.matches_hash() {
            partial.discard();
            return Ok(false);
        }
        partial.acquire()?;
        let result = self.move_into_store(&partial.file, &partial.temp_file.path, partial.id);
        partial.temp_file.deletes_on_drop = result.is_err();
        result.and_then(|()| self.count_added_bytes(partial.written_bytes(), is_in_use)).map(|()| true)
    }

    /// Returns an unused path in the store, at which a file for [`Self::insert_file`] can be created.
    pub fn reserve_temp_path(&self) -> io::Result<PathBuf> {
        self.ensure_partial_dir(&self.partial_dir).map(|()| self.private_partial_path(BlobId::default()))
    }

    /// Like [`Self::commit`], for a complete file that is known to have the hash `id`.
    pub fn insert_file(&mut self, temp_path: &Path, id: BlobId, is_in_use: impl Fn(BlobId) -> bool) -> io::Result<()> {
        let file = File::open(temp_path)?;
        let size_bytes = file.metadata()?.len();
        // Replacing a file would make ext4 write the new one to disk at once.
        if self.verify_blob(id, size_bytes) {
            return fs::remove_file(temp_path);
        }
        self.move_into_store(&file, temp_path, id)?;
        self.count_added_bytes(size_bytes, is_in_use)
    }

    fn move_into_store(&mut self, file: &File, temp_path: &Path, id: BlobId) -> io::Result<()> {
        let path = blob_path(&self.dir, id);
        mark_verified(file, boot_marker_nanos());
        let rename = || fs::rename(temp_path, &path);
        // The subdirectory nearly always exists.
        rename().or_else(|_| private_dir::ensure(path.parent().unwrap_or(&self.dir)).and_then(|()| rename()))?;
        self.verified_blobs.insert(id);
        Ok(())
    }

    fn count_added_bytes(&mut self, added_bytes: u64, is_in_use: impl Fn(BlobId) -> bool) -> io::Result<()> {
        self.total_bytes = self.total_bytes.map(|total_bytes| total_bytes + added_bytes);
        if self.total_bytes.is_none_or(|total_bytes| total_bytes > self.eviction_threshold_bytes) {
            let total_bytes = self.evict(is_in_use)?;
            self.total_bytes = Some(total_bytes);
            // Eviction scans the entire store. If it freed too little, raise the threshold to avoid a scan on every
            // commit.
            self.eviction_threshold_bytes = self.max_bytes.max(total_bytes + self.max_bytes / 16);
        }
        Ok(())
    }

    /// Removes the least recently used blobs until the store is within its limit or only protected blobs remain.
    /// Returns the store's new size in bytes.
    fn evict(&mut self, is_in_use: impl Fn(BlobId) -> bool) -> io::Result<u64> {
        let mut blobs: Vec<(SystemTime, u64, BlobId)> = Vec::new();
        for entry in self.entries()? {
            if let (Some(id), Ok(metadata)) = (parse_blob_id(entry.file_name().as_encoded_bytes()), entry.metadata()) {
                blobs.push((metadata.modified()?, metadata.len(), id));
            } else if entry.file_type().is_ok_and(|file_type| file_type.is_symlink()) && !entry.path().exists() {
                // The version that this link refers to was evicted earlier.
                let _ = fs::remove_file(entry.path());
            }
        }
        blobs.sort();
        let pinned = PinnedBlobs::read(&self.dir);
        let mut total_bytes: u64 = blobs.iter().map(|(_, size_bytes, _)| size_bytes).sum();
        for (last_used, size_bytes, id) in blobs {
            if total_bytes <= self.max_bytes {
                break;
            }
            // A time in the future counts as recent, because a machine with a different clock may have set it.
            let is_recent = wall_clock().duration_since(last_used).map_or(true, |age| age < EVICTION_GRACE_PERIOD);
            let is_used_by_this_agent = self.verified_blobs.contains(&id);
            let may_evict = !is_in_use(id) && !pinned.contains(id) && (is_used_by_this_agent || !is_recent);
            if may_evict && fs::remove_file(blob_path(&self.dir, id)).is_ok() {
                self.verified_blobs.remove(&id);
                total_bytes -= size_bytes;
            }
        }
        Ok(total_bytes)
    }
}

/// Opens a blob in the first store that has it.
pub fn open_blob(dirs: &[PathBuf], id: BlobId) -> io::Result<File> {
    let is_missing = |result: &io::Result<File>| {
        result
            .as_ref()
            .is_err_and(|error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory))
    };
    let mut results = dirs.iter().map(|dir| File::open(blob_path(dir, id)));
    results.find(|result| !is_missing(result)).unwrap_or_else(|| Err(rustix::io::Errno::NOENT.into()))
}

/// Returns the path of a blob in the store at `dir`.
pub fn blob_path(dir: &Path, id: BlobId) -> PathBuf {
    let name = id.to_string();
    dir.join(&name[..2]).join(name)
}

/// Parses 64 hexadecimal digits.
pub fn parse_blob_id(name: &[u8]) -> Option<BlobId> {
    let text = std::str::from_utf8(name).ok().filter(|text| text.len() == 64)?;
    let mut id = [0; 32];
    for (index, byte) in id.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(index * 2..index * 2 + 2)?, 16).ok()?;
    }
    Some(BlobId(id))
}

pub fn hash_file(file: &File) -> io::Result<BlobId> {
    BlobId::of_reader(&mut &*file, file.metadata()?.len()).map(|(id, _)| id)
}

/// Returns the marker that is stored in the nanoseconds of a blob's modification time to show that the blob was
/// verified while it was written.
///
/// Any write to the file overwrites the marker. The marker changes on reboot, because blobs are not synced to disk and
/// a crash may have corrupted them.
fn boot_marker_nanos() -> u32 {
    static NANOS: LazyLock<u32> =
        LazyLock::new(|| crc32fast::hash(machine::boot_token().as_bytes()) % (DURABLE_MARKER_NANOS - 1) + 1);
    *NANOS
}

/// Marks a blob as verified and recently used.
fn mark_verified(file: &File, marker_nanos: u32) {
    // Go back one second, so that adding the marker does not produce a time in the future.
    let mtime_secs =
        wall_clock().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs().saturating_sub(1);
    let _ = file.set_modified(SystemTime::UNIX_EPOCH + Duration::new(mtime_secs, marker_nanos));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a temporary directory and a store path in it. Neither the store directory nor its parent exists yet.
    fn temp_store_dir() -> (tempfile::TempDir, PathBuf) {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("agent/blobs");
        (parent, dir)
    }

    fn insert(store: &mut BlobStore, content: &[u8]) -> BlobId {
        let mut partial = store.create_partial(BlobId::of(content)).unwrap();
        partial.write(content).unwrap();
        assert!(store.commit(partial, |_| false).unwrap());
        BlobId::of(content)
    }

    #[test]
    fn commit_rejects_hash_mismatch() {
        let (_parent, dir) = temp_store_dir();
        let mut store = BlobStore::open(dir.clone(), 100).unwrap();
        let mut partial = store.create_partial(BlobId::of(b"right")).unwrap();
        partial.write(b"wrong").unwrap();
        assert!(!store.commit(partial, |_| false).unwrap());
        assert_eq!(store.entries().unwrap().count(), 0);
    }

    #[test]
    fn reopened_store_detects_corrupt_blob() {
        let (_parent, dir) = temp_store_dir();
        let id = insert(&mut BlobStore::open(dir.clone(), 100).unwrap(), b"content");
        let next_store = BlobStore::open(dir.clone(), 100).unwrap();
        assert!(next_store.verify_blob(id, 7));
        fs::write(blob_path(&dir, id), b"CONTENT").unwrap();
        let next_store = BlobStore::open(dir.clone(), 100).unwrap();
        assert!(!next_store.verify_blob(id, 7));
        assert!(!blob_path(&dir, id).exists());
    }

    #[test]
    fn blob_from_another_boot_is_verified_once_for_all_hosts() {
        let (_parent, dir) = temp_store_dir();
        let id = insert(&mut BlobStore::open(dir.clone(), 100).unwrap(), b"content");
        let file = File::open(blob_path(&dir, id)).unwrap();
        mark_verified(&file, boot_marker_nanos() % 1_000 + 1);
        assert!(BlobStore::open(dir, 100).unwrap().verify_blob(id, 7));
        assert_eq!(file.metadata().unwrap().mtime_nsec(), i64::from(DURABLE_MARKER_NANOS));
    }

    #[test]
    fn store_recovers_from_deleted_directory() {
        let (_parent, dir) = temp_store_dir();
        let mut store = BlobStore::open(dir.clone(), 100).unwrap();
        let id = insert(&mut store, b"content");
        fs::remove_dir_all(dir.parent().unwrap()).unwrap();
        assert_eq!(store.find_missing(&[(id, 7)]), [(id, 7)]);
        assert_eq!(insert(&mut store, b"content"), id);
        assert_eq!(store.find_missing(&[(id, 7)]), []);
    }

    #[test]
    fn eviction_removes_oldest_blob_not_in_use() {
        let (_parent, dir) = temp_store_dir();
        let mut store = BlobStore::open(dir.clone(), 25).unwrap();
        let first = insert(&mut store, b"1234567890");
        let second = insert(&mut store, b"0987654321");
        let set_age = |id, age_secs| {
            let file = File::options().write(true).open(blob_path(&dir, id)).unwrap();
            file.set_modified(wall_clock() - Duration::from_secs(age_secs)).unwrap();
        };
        set_age(first, 2_000);
        set_age(second, 1_000);
        let mut partial = store.create_partial(BlobId::of(b"abcdefghij")).unwrap();
        partial.write(b"abcdefghij").unwrap();
        assert!(store.commit(partial, |id| id == first).unwrap());
        assert!(
            store.verify_blob(first, 10)
                && !store.verify_blob(second, 10)
                && store.verify_blob(BlobId::of(b"abcdefghij"), 10)
        );
    }
}
