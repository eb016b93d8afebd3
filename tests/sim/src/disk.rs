//! A simulated disk, backed by a real directory.
//!
//! Write-ahead logs are wrapped so that appends fail while the disk is full, and unsynced data is lost on power loss.
//! Writes to all other files are intercepted at the syscall level, which consults [`should_fail_write`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use titan_platform::sync::lock;
use titan_random::SeededRng;
use titan_wal::WalStorage;
use tokio::time::Instant;

/// Extension that is added to a disk's root directory while [`SimDisk::hide`] is in effect.
const HIDDEN_EXTENSION: &str = "hidden";

thread_local! {
    /// Directories in which writes currently fail, each with the disk that contains it.
    static FULL_DIRECTORIES: RefCell<Vec<(PathBuf, Arc<SimDisk>)>> = const { RefCell::new(Vec::new()) };
}

/// Returns true if a write to `fd` must fail because its disk is full, and records the failure on that disk.
pub fn should_fail_write(fd: RawFd) -> bool {
    let fails_write = |(directory, disk): &(PathBuf, Arc<SimDisk>)| {
        // If the state is already locked, this write comes from a `SimLog`, which injects its own failures.
        let Ok(mut state) = disk.state.try_lock() else { return false };
        let is_full = fs::read_link(format!("/proc/self/fd/{fd}")).is_ok_and(|path| path.starts_with(directory));
        state.failed_write_count += u32::from(is_full);
        state.write_failure_times.extend((is_full && *directory == disk.root).then(Instant::now));
        is_full
    };
    FULL_DIRECTORIES.try_with(|full_directories| full_directories.borrow().iter().any(fails_write)).unwrap_or(false)
}

#[derive(Debug)]
pub(crate) struct SimDisk {
    root: PathBuf,
    state: Mutex<DiskState>,
}

#[derive(Debug)]
struct DiskState {
    rng: SeededRng,
    /// Number of active faults that make log appends fail.
    append_fault_count: u32,
    /// Number of failed writes, including log appends.
    failed_write_count: u32,
    /// Times at which writes to non-log files failed while the entire disk was full.
    write_failure_times: Vec<Instant>,
    /// True while [`SimDisk::hide`] is in effect.
    is_hidden: bool,
    /// Logs by inode, because the inode survives a rename. Holding the file open prevents inode reuse.
    logs: BTreeMap<u64, TrackedLog>,
}

/// A write-ahead log, and the length of its prefix that survives a power loss.
#[derive(Debug)]
struct TrackedLog {
    file: Arc<dyn WalStorage>,
    synced_bytes: u64,
}

impl SimDisk {
    pub(crate) fn new(root: PathBuf, rng: SeededRng) -> Self {
        Self {
            root,
            state: Mutex::new(DiskState {
                rng,
                append_fault_count: 0,
                failed_write_count: 0,
                write_failure_times: Vec::new(),
                is_hidden: false,
                logs: BTreeMap::new(),
            }),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn open_log(self: &Arc<Self>, path: &Path) -> io::Result<Arc<dyn WalStorage>> {
        let file = titan_wal::open_file(path)?;
        let inode = fs::metadata(path)?.ino();
        let synced_bytes = file.size()?;
        lock(&self.state).logs.entry(inode).or_insert_with(|| TrackedLog { file: Arc::clone(&file), synced_bytes });
        Ok(Arc::new(SimLog { disk: Arc::clone(self), inode, file }))
    }

    /// Makes all paths and logs on the disk inaccessible until the guard is dropped.
    pub(crate) fn hide(&self) -> HiddenDiskGuard<'_> {
        let hidden_path = self.root.with_extension(HIDDEN_EXTENSION);
        fs::rename(&self.root, &hidden_path).expect("the temporary directory is writable");
        lock(&self.state).is_hidden = true;
        HiddenDiskGuard { disk: self, hidden_path }
    }

    /// Returns the current location of `path`, which differs from `path` while the disk is hidden.
    pub(crate) fn current_path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.root) {
            Ok(relative) if lock(&self.state).is_hidden => self.root.with_extension(HIDDEN_EXTENSION).join(relative),
            _ => path.to_owned(),
        }
    }

    /// Makes log appends fail until [`Self::restore_log_appends`] is called.
    pub(crate) fn fail_log_appends(&self) {
        lock(&self.state).append_fault_count += 1;
    }

    pub(crate) fn restore_log_appends(&self) {
        lock(&self.state).append_fault_count -= 1;
    }

    /// Makes all writes under `directory`, except log appends, fail for `duration`.
    pub(crate) async fn fill_directory(self: Arc<Self>, directory: &Path, duration: Duration) {
        FULL_DIRECTORIES.with_borrow_mut(|full_directories| full_directories.push((directory.to_owned(), self)));
        tokio::time::sleep(duration).await;
        FULL_DIRECTORIES.with_borrow_mut(|full_directories| full_directories.retain(|(path, _)| path != directory));
    }

    /// Returns the time of the first non-log write that failed at or after `start` because the entire disk was full.
    pub(crate) fn first_write_failure_since(&self, start: Instant) -> Option<Instant> {
        lock(&self.state).write_failure_times.iter().copied().find(|failed_at| *failed_at >= start)
    }

    pub(crate) fn failed_write_count(&self) -> u32 {
        lock(&self.state).failed_write_count
    }

    /// Simulates a power loss by truncating each log at a random point in its unsynced tail.
    ///
    /// Sometimes the file keeps its length instead, and the lost data is replaced with zeros.
    pub(crate) fn lose_power(&self) -> io::Result<()> {
        let DiskState { rng, logs, .. } = &mut *lock(&self.state);
        // Draw once for all logs: they are iterated by inode number, which differs between runs. In a third of the
        // draws, none of the unsynced data survives.
        let surviving_percent = rng.between(0, 150).saturating_sub(50);
        let is_zero_padded = rng.percent_chance(30);
        for log in logs.values_mut() {
            let size = log.file.size()?;
            let lost_bytes = size.saturating_sub(log.synced_bytes) * (100 - surviving_percent) / 100;
            log.file.truncate(size - lost_bytes)?;
            if is_zero_padded {
                log.file.append(&vec![0; lost_bytes as usize])?;
            }
            log.synced_bytes = log.file.size()?;
        }
        Ok(())
    }

    /// Returns all files on the disk, sorted.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        list_files_recursively(&self.root)
    }
}

/// Returns all files in a directory tree, sorted.
pub(crate) fn list_files_recursively(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
                directories.push(entry.path());
            } else {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    files
}

/// Makes a hidden disk accessible again when dropped.
pub(crate) struct HiddenDiskGuard<'a> {
    disk: &'a SimDisk,
    hidden_path: PathBuf,
}

impl Drop for HiddenDiskGuard<'_> {
    fn drop(&mut self) {
        // A destructor of the killed process may have recreated the directory.
        let _ = fs::remove_dir_all(&self.disk.root);
        fs::rename(&self.hidden_path, &self.disk.root).expect("the temporary directory is writable");
        lock(&self.disk.state).is_hidden = false;
    }
}

/// A write-ahead log on a [`SimDisk`], with fault injection.
#[derive(Debug)]
struct SimLog {
    disk: Arc<SimDisk>,
    inode: u64,
    file: Arc<dyn WalStorage>,
}

impl SimLog {
    /// Fails while the disk is hidden, so that the destructors of a killed process cannot modify the log.
    fn check_access(&self) -> io::Result<()> {
        if lock(&self.disk.state).is_hidden { Err(io::Error::other("the process was killed")) } else { Ok(()) }
    }

    fn update_synced_bytes(&self, update: impl FnOnce(u64) -> u64) {
        if let Some(log) = lock(&self.disk.state).logs.get_mut(&self.inode) {
            log.synced_bytes = update(log.synced_bytes);
        }
    }
}

impl WalStorage for SimLog {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.check_access()?;
        let mut state = lock(&self.disk.state);
        if state.append_fault_count == 0 || bytes.is_empty() {
            return self.file.append(bytes);
        }
        state.failed_write_count += 1;
        // Simulate a torn write: a random prefix reaches the file before the error.
        self.file.append(&bytes[..state.rng.between(0, bytes.len() as u64 - 1) as usize])?;
        Err(io::ErrorKind::StorageFull.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.check_access()?;
        let size = self.file.size()?;
        self.update_synced_bytes(|_| size);
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.check_access()?;
        self.update_synced_bytes(|synced_bytes| synced_bytes.min(size));
        self.file.truncate(size)
    }
}
