//! Buffers task output on disk ("spills" it) when too much output is waiting in memory.
//!
//! Each attempt uses an unnamed temporary file, so nothing is left behind even if the agent is killed.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::fstatvfs;
use titan_platform::StorageMedium;
use titan_platform::fs::{open_unnamed, punch_hole, storage_medium};

use crate::scratch::ScratchDirs;

/// Maximum spilled output across all tasks. This covers the output of a busy host during a brief disconnection, such as
/// a laptop changing networks.
const MAX_SPILLED_BYTES: u64 = 1 << 30;
/// Spilling stops when the disk has less free space than this.
const MIN_FREE_DISK_BYTES: u64 = 256 << 20;
/// Granularity at which free disk space is checked, and at which consumed data is reclaimed.
const BLOCK_BYTES: u64 = 1 << 20;
/// Directory for spill files if the agent's scratch directory is memory-backed or unusable.
const FALLBACK_DIR: &str = "/var/tmp";

/// An on-disk FIFO queue for the output of one attempt.
///
/// The methods take `spilled_bytes`, a shared counter of the disk space that all spill files use.
#[derive(Debug)]
pub(super) struct SpillFile {
    scratch: Arc<ScratchDirs>,
    /// Created on the first write.
    file: Option<File>,
    write_offset: u64,
    read_offset: u64,
    /// The disk space before this offset has been returned to the file system.
    reclaimed_offset: u64,
    pub(super) state: SpillFileState,
}

#[derive(Debug, PartialEq)]
pub(super) enum SpillFileState {
    Usable,
    /// The disk is full or unavailable. Data that was already written can still be read.
    Full,
    /// A read failed, so some output is lost.
    ReadFailed,
}

impl SpillFile {
    pub(super) fn new(scratch: Arc<ScratchDirs>) -> Self {
        Self {
            scratch,
            file: None,
            write_offset: 0,
            read_offset: 0,
            reclaimed_offset: 0,
            state: SpillFileState::Usable,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.read_offset == self.write_offset
    }

    /// Returns true if more data may be spilled.
    pub(super) fn has_capacity(&self, spilled_bytes: &AtomicU64) -> bool {
        self.state == SpillFileState::Usable && spilled_bytes.load(Ordering::Relaxed) < MAX_SPILLED_BYTES
    }

    /// Appends a chunk. Returns false if the spill limit is reached or the write fails.
    pub(super) fn push(&mut self, chunk: &[u8], spilled_bytes: &AtomicU64) -> bool {
        if !self.has_capacity(spilled_bytes) {
            return false;
        }
        if self.write(chunk).is_err() {
            self.state = SpillFileState::Full;
            return false;
        }
        self.write_offset += chunk.len() as u64;
        spilled_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        true
    }

    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => create_unnamed_file(&self.scratch)?,
        };
        let file = self.file.insert(file);
        let offset = self.write_offset;
        let starts_new_block =
            offset.is_multiple_of(BLOCK_BYTES) || offset / BLOCK_BYTES != (offset + chunk.len() as u64) / BLOCK_BYTES;
        if starts_new_block && free_disk_bytes(file) < MIN_FREE_DISK_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.write_all_at(chunk, offset)
    }

    /// Removes and returns up to `max_bytes` from the front of the queue.
    pub(super) fn pop(&mut self, max_bytes: usize, spilled_bytes: &AtomicU64) -> Option<Vec<u8>> {
        if self.read_offset >= self.write_offset {
            return None;
        }
        let file = self.file.as_ref()?;
        let length = usize::try_from(self.write_offset - self.read_offset).unwrap_or(usize::MAX).min(max_bytes);
        let mut chunk = vec![0; length];
        if file.read_exact_at(&mut chunk, self.read_offset).is_err() {
            self.state = SpillFileState::ReadFailed;
            self.clear(spilled_bytes);
            return None;
        }
        self.read_offset += length as u64;
        if self.is_empty() {
            self.clear(spilled_bytes);
        } else if self.read_offset - self.reclaimed_offset >= BLOCK_BYTES {
            self.reclaim_space(spilled_bytes);
        }
        Some(chunk)
    }

    /// Frees the disk space of consumed data by punching a hole. If the file system does not support holes, the space
    /// stays in use until the queue is empty.
    fn reclaim_space(&mut self, spilled_bytes: &AtomicU64) {
        let Some(file) = &self.file else { return };
        let reclaimable_bytes = (self.read_offset - self.reclaimed_offset) / BLOCK_BYTES * BLOCK_BYTES;
        if punch_hole(file, self.reclaimed_offset, reclaimable_bytes).is_ok() {
            self.reclaimed_offset += reclaimable_bytes;
            spilled_bytes.fetch_sub(reclaimable_bytes, Ordering::Relaxed);
        }
    }

    /// Discards all buffered data.
    pub(super) fn clear(&mut self, spilled_bytes: &AtomicU64) {
        spilled_bytes.fetch_sub(self.write_offset - self.reclaimed_offset, Ordering::Relaxed);
        self.write_offset = 0;
        self.read_offset = 0;
        self.reclaimed_offset = 0;
        // Close the file to free its disk space. The next write creates a new one.
        self.file = None;
    }
}

/// Returns the free space on the file system that holds `file`, or `u64::MAX` if it is unknown.
fn free_disk_bytes(file: &File) -> u64 {
    fstatvfs(file).map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Creates an unnamed file in the first usable directory that is backed by a disk.
fn create_unnamed_file(scratch: &ScratchDirs) -> io::Result<File> {
    let candidate_dirs = scratch.ensure_primary_dir().into_iter().chain([Path::new(FALLBACK_DIR)]);
    let disk_backed_dirs = candidate_dirs.filter(|dir| storage_medium(dir) != StorageMedium::Memory);
    let mut files = disk_backed_dirs.filter_map(|dir| create_unnamed_file_in(dir, &scratch.id).ok());
    files.next().ok_or_else(|| io::ErrorKind::StorageFull.into())
}

fn create_unnamed_file_in(dir: &Path, scratch_id: &str) -> io::Result<File> {
    // If the file system does not support unnamed files, create a named file and unlink it.
    open_unnamed(dir).or_else(|_| {
        let path = dir.join(format!("titan-waits-{scratch_id}-{:?}", std::thread::current().id()));
        let file = OpenOptions::new().read(true).write(true).mode(0o600).create_new(true).open(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_reclaims_disk_space() {
        let scratch = Arc::new(ScratchDirs::new(&format!("given-back-{}", std::process::id())));
        let mut spill_file = SpillFile::new(Arc::clone(&scratch));
        let spilled_bytes = AtomicU64::default();
        let chunk = vec![7; BLOCK_BYTES as usize / 2];
        for _ in 0..8 {
            assert!(spill_file.push(&chunk, &spilled_bytes));
        }
        assert_eq!(spilled_bytes.load(Ordering::Relaxed), BLOCK_BYTES * 4);
        for _ in 0..4 {
            assert_eq!(spill_file.pop(chunk.len(), &spilled_bytes).unwrap(), chunk);
        }
        // Without hole punching, space is reclaimed only once the queue is empty.
        let remaining_blocks = if cfg!(target_os = "linux") { 2 } else { 4 };
        assert_eq!(spilled_bytes.load(Ordering::Relaxed), BLOCK_BYTES * remaining_blocks, "half of the data was read");
        spill_file.clear(&spilled_bytes);
        assert_eq!(spilled_bytes.load(Ordering::Relaxed), 0);
        assert_eq!(fs::read_dir(&scratch.primary_dir).unwrap().count(), 0, "the spill file must be unnamed");
        scratch.remove_all();
    }
}
