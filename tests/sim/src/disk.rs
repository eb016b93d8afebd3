//! A machine's disk. Logs are real files, wrapped to inject full disks and to lose unsynced data on power loss.
//! Writes to other files fail through [`refuses_write`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use titan_platform::sync::lock;
use titan_random::Random;
use titan_wal::Storage;
use tokio::time::Instant;

const HIDDEN: &str = "hidden";

thread_local! {
    /// The directories in which nothing can be written, with their disks.
    static FULL: RefCell<Vec<(PathBuf, Arc<Disk>)>> = const { RefCell::new(Vec::new()) };
}

/// Returns true if a write to this file must fail because its disk is full.
pub fn refuses_write(descriptor: RawFd) -> bool {
    let refuses = |(directory, disk): &(PathBuf, Arc<Disk>)| {
        // While the disk is locked, it is writing one of its logs.
        let Ok(mut state) = disk.state.try_lock() else { return false };
        let is_full =
            fs::read_link(format!("/proc/self/fd/{descriptor}")).is_ok_and(|path| path.starts_with(directory));
        state.failed_writes += u32::from(is_full);
        state.refusals.extend((is_full && *directory == disk.root).then(Instant::now));
        is_full
    };
    FULL.try_with(|full| full.borrow().iter().any(refuses)).unwrap_or(false)
}

#[derive(Debug)]
pub(crate) struct Disk {
    root: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    random: Random,
    /// Number of faults that currently fill the disk.
    full: u32,
    failed_writes: u32,
    /// When writes to files other than logs have failed while the whole disk was full.
    refusals: Vec<Instant>,
    is_hidden: bool,
    /// Logs by inode, which survives a rename. The open file keeps the inode from being reused.
    logs: BTreeMap<u64, Tracked>,
}

#[derive(Debug)]
struct Tracked {
    file: Arc<dyn Storage>,
    synced_bytes: u64,
}

impl Disk {
    pub(crate) fn new(root: PathBuf, random: Random) -> Self {
        Self {
            root,
            state: Mutex::new(State {
                random,
                full: 0,
                failed_writes: 0,
                refusals: Vec::new(),
                is_hidden: false,
                logs: BTreeMap::new(),
            }),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn open_log(self: &Arc<Self>, path: &Path) -> io::Result<Arc<dyn Storage>> {
        let file = titan_wal::open_file(path)?;
        let inode = fs::metadata(path)?.ino();
        let synced_bytes = file.size()?;
        lock(&self.state).logs.entry(inode).or_insert_with(|| Tracked { file: Arc::clone(&file), synced_bytes });
        Ok(Arc::new(Log { disk: Arc::clone(self), inode, file }))
    }

    /// Makes all paths and logs on the disk inaccessible until the guard is dropped.
    pub(crate) fn hide(&self) -> Hidden<'_> {
        let moved = self.root.with_extension(HIDDEN);
        fs::rename(&self.root, &moved).expect("the temporary directory is writable");
        lock(&self.state).is_hidden = true;
        Hidden { disk: self, moved }
    }

    /// Returns where a path on the disk is at the moment, even while the disk is hidden.
    pub(crate) fn current_path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.root) {
            Ok(relative) if lock(&self.state).is_hidden => self.root.with_extension(HIDDEN).join(relative),
            _ => path.to_owned(),
        }
    }

    /// Makes appends fail until [`Self::free`].
    pub(crate) fn fill(&self) {
        lock(&self.state).full += 1;
    }

    pub(crate) fn free(&self) {
        lock(&self.state).full -= 1;
    }

    /// Makes writes below a directory fail for some time, except those to logs.
    pub(crate) async fn fill_directory(self: Arc<Self>, directory: &Path, duration: Duration) {
        FULL.with_borrow_mut(|full| full.push((directory.to_owned(), self)));
        tokio::time::sleep(duration).await;
        FULL.with_borrow_mut(|full| full.retain(|(path, _)| path != directory));
    }

    pub(crate) fn first_refusal_since(&self, since: Instant) -> Option<Instant> {
        lock(&self.state).refusals.iter().copied().find(|at| *at >= since)
    }

    pub(crate) fn failed_writes(&self) -> u32 {
        lock(&self.state).failed_writes
    }

    /// Cuts each log somewhere in its unsynced tail. The file may keep its length, with zeros for the lost data.
    pub(crate) fn lose_power(&self) -> io::Result<()> {
        let State { random, logs, .. } = &mut *lock(&self.state);
        // Inode numbers differ between runs, so every log gets the same draws.
        let kept_percent = random.between(0, 150).saturating_sub(50);
        let is_padded = random.chance(30);
        for log in logs.values_mut() {
            let size = log.file.size()?;
            let lost_bytes = size.saturating_sub(log.synced_bytes) * (100 - kept_percent) / 100;
            log.file.truncate(size - lost_bytes)?;
            if is_padded {
                log.file.append(&vec![0; lost_bytes as usize])?;
            }
            log.synced_bytes = log.file.size()?;
        }
        Ok(())
    }

    /// Returns all files on the disk, sorted.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        files_below(&self.root)
    }
}

/// Returns all files in a directory tree, sorted.
pub(crate) fn files_below(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if is_directory { &mut directories } else { &mut files }.push(entry.path());
        }
    }
    files.sort();
    files
}

pub(crate) struct Hidden<'a> {
    disk: &'a Disk,
    moved: PathBuf,
}

impl Drop for Hidden<'_> {
    fn drop(&mut self) {
        // A destructor may have created the directory again.
        let _ = fs::remove_dir_all(&self.disk.root);
        fs::rename(&self.moved, &self.disk.root).expect("the temporary directory is writable");
        lock(&self.disk.state).is_hidden = false;
    }
}

#[derive(Debug)]
struct Log {
    disk: Arc<Disk>,
    inode: u64,
    file: Arc<dyn Storage>,
}

impl Log {
    fn check_access(&self) -> io::Result<()> {
        if lock(&self.disk.state).is_hidden { Err(io::Error::other("the process was killed")) } else { Ok(()) }
    }

    fn update_synced(&self, update: impl FnOnce(u64) -> u64) {
        if let Some(log) = lock(&self.disk.state).logs.get_mut(&self.inode) {
            log.synced_bytes = update(log.synced_bytes);
        }
    }
}

impl Storage for Log {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.check_access()?;
        let mut state = lock(&self.disk.state);
        if state.full == 0 || bytes.is_empty() {
            return self.file.append(bytes);
        }
        state.failed_writes += 1;
        self.file.append(&bytes[..state.random.between(0, bytes.len() as u64 - 1) as usize])?;
        Err(io::ErrorKind::StorageFull.into())
    }

    fn sync(&self) -> io::Result<()> {
        self.check_access()?;
        let size = self.file.size()?;
        self.update_synced(|_| size);
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.check_access()?;
        self.update_synced(|synced| synced.min(size));
        self.file.truncate(size)
    }
}
