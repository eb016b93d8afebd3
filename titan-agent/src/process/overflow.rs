//! Output that waits on the disk, since there is too much of it for memory. Each attempt has a file without a name, so that
//! nothing is left of it however the agent ends.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::fstatvfs;
use titan_platform::Medium;
use titan_platform::fs::{medium, open_unnamed, punch_hole};

use crate::scratch::ScratchRoot;

/// Most output of all tasks that may wait on the disk, in bytes: what a busy host prints while a laptop is
/// carried from one room to another.
const MAX_BYTES: u64 = 1 << 30;
/// Space that stays free on the disk for others, in bytes.
const RESERVE_BYTES: u64 = 256 << 20;
/// Number of bytes after which the disk's free space is checked, and after which space that was read is given back.
const STEP_BYTES: u64 = 1 << 20;
/// Folder for the files if the scratch folder is in memory.
const DISK_FOLDER: &str = "/var/tmp";

/// Part of an attempt's output that waits on the disk. The `shelf` counts the disk space that the output of all attempts takes, in bytes.
#[derive(Debug)]
pub(super) struct Overflow {
    scratch: Arc<ScratchRoot>,
    /// The file, which is made when it is needed.
    file: Option<File>,
    written: u64,
    read: u64,
    /// Number of bytes that were read and given back to the disk.
    freed: u64,
    pub(super) state: DiskState,
}

#[derive(Debug, PartialEq)]
pub(super) enum DiskState {
    Usable,
    /// There is no disk, or it is full. What was written can still be read.
    Full,
    /// A read has failed, so output is lost.
    Lost,
}

impl Overflow {
    pub(super) fn new(scratch: Arc<ScratchRoot>) -> Self {
        Self { scratch, file: None, written: 0, read: 0, freed: 0, state: DiskState::Usable }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.read == self.written
    }

    /// Returns true if more may be put there.
    pub(super) fn has_room(&self, shelf: &AtomicU64) -> bool {
        self.state == DiskState::Usable && shelf.load(Ordering::Relaxed) < MAX_BYTES
    }

    /// Puts a piece after the others. False: there is no room.
    pub(super) fn put(&mut self, piece: &[u8], shelf: &AtomicU64) -> bool {
        if !self.has_room(shelf) {
            return false;
        }
        if self.write(piece).is_err() {
            self.state = DiskState::Full;
            return false;
        }
        self.written += piece.len() as u64;
        shelf.fetch_add(piece.len() as u64, Ordering::Relaxed);
        true
    }

    fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => unnamed(&self.scratch)?,
        };
        let file = self.file.insert(file);
        let before = self.written;
        let is_step =
            before.is_multiple_of(STEP_BYTES) || before / STEP_BYTES != (before + piece.len() as u64) / STEP_BYTES;
        if is_step && free_bytes(file) < RESERVE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_all_at(piece, before)
    }

    /// Takes the next bytes, at most `most` of them.
    pub(super) fn take(&mut self, most: usize, shelf: &AtomicU64) -> Option<Vec<u8>> {
        let file = self.file.as_ref().filter(|_| self.read < self.written)?;
        let length = usize::try_from(self.written - self.read).unwrap_or(usize::MAX).min(most);
        let mut piece = vec![0; length];
        if file.read_exact_at(&mut piece, self.read).is_err() {
            self.state = DiskState::Lost;
            self.forget(shelf);
            return None;
        }
        self.read += length as u64;
        if self.is_empty() {
            self.forget(shelf);
        } else if self.read - self.freed >= STEP_BYTES {
            self.free(shelf);
        }
        Some(piece)
    }

    /// Gives space that was read back to the disk. Where that can't be done, the space is held until everything was read.
    fn free(&mut self, shelf: &AtomicU64) {
        let Some(file) = &self.file else { return };
        let bytes = (self.read - self.freed) / STEP_BYTES * STEP_BYTES;
        if punch_hole(file, self.freed, bytes).is_ok() {
            self.freed += bytes;
            shelf.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Drops everything that waits.
    pub(super) fn forget(&mut self, shelf: &AtomicU64) {
        shelf.fetch_sub(self.written - self.freed, Ordering::Relaxed);
        self.written = 0;
        self.read = 0;
        self.freed = 0;
        // A later piece gets a new file. Until then no disk space is held.
        self.file = None;
    }
}

fn free_bytes(file: &File) -> u64 {
    fstatvfs(file).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Makes a file on a disk that nobody else can open.
fn unnamed(scratch: &ScratchRoot) -> io::Result<File> {
    let folders = scratch.folder().into_iter().chain([Path::new(DISK_FOLDER)]);
    let on_disk = folders.filter(|folder| medium(folder) != Medium::Memory);
    let mut disks = on_disk.filter_map(|folder| unnamed_in(folder, &scratch.word).ok());
    disks.next().ok_or_else(|| io::ErrorKind::StorageFull.into())
}

fn unnamed_in(folder: &Path, word: &str) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    let made = open_unnamed(folder);
    // Some file systems can't make a file without a name.
    made.or_else(|_| {
        let path = folder.join(format!("titan-waits-{word}-{:?}", std::thread::current().id()));
        let file = options.create_new(true).open(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_read_is_given_back() {
        let scratch = Arc::new(ScratchRoot::named(&format!("given-back-{}", std::process::id())));
        let mut overflow = Overflow::new(Arc::clone(&scratch));
        let shelf = AtomicU64::default();
        let piece = vec![7; STEP_BYTES as usize / 2];
        for _ in 0..8 {
            assert!(overflow.put(&piece, &shelf));
        }
        assert_eq!(shelf.load(Ordering::Relaxed), STEP_BYTES * 4);
        for _ in 0..4 {
            assert_eq!(overflow.take(piece.len(), &shelf).unwrap(), piece);
        }
        // Without holes, the space is held until everything was read.
        let held_steps = if cfg!(target_os = "linux") { 2 } else { 4 };
        assert_eq!(shelf.load(Ordering::Relaxed), STEP_BYTES * held_steps, "half of it was read");
        overflow.forget(&shelf);
        assert_eq!(shelf.load(Ordering::Relaxed), 0);
        assert_eq!(fs::read_dir(&scratch.path).unwrap().count(), 0, "a file without a name");
        scratch.remove_all();
    }
}
