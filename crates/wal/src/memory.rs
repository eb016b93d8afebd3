//! An in-memory [`Storage`] with fault injection, for tests.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::Storage;

/// A file in memory that can run out of space or lose its unsynced part.
#[derive(Debug, Default)]
pub struct MemoryStorage(Mutex<Content>);

#[derive(Debug, Default)]
struct Content {
    bytes: Vec<u8>,
    synced_bytes: usize,
    /// Number of appends and syncs that still succeed; `None` means all.
    writes_left: Option<u32>,
}

impl Content {
    fn start_write(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.writes_left {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }
}

impl MemoryStorage {
    /// Returns a copy of the content.
    pub fn bytes(&self) -> Vec<u8> {
        self.lock().bytes.clone()
    }

    /// Lets that many appends and syncs succeed, and all later ones fail as on a full disk. `None` ends the fault.
    pub fn fail_after(&self, writes: Option<u32>) {
        self.lock().writes_left = writes;
    }

    /// Simulates a power loss: `damage` may change or shorten the bytes that were not synced.
    pub fn lose_power(&self, damage: impl FnOnce(&mut Vec<u8>)) {
        let content = &mut *self.lock();
        let mut unsynced = content.bytes.split_off(content.synced_bytes);
        damage(&mut unsynced);
        content.bytes.append(&mut unsynced);
        content.synced_bytes = content.bytes.len();
    }

    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Storage for MemoryStorage {
    fn size(&self) -> io::Result<u64> {
        Ok(self.lock().bytes.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let content = self.lock();
        let bytes = content.bytes.get(offset as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut content = self.lock();
        let result = content.start_write();
        // A failed write is torn.
        content.bytes.extend_from_slice(if result.is_ok() { bytes } else { &bytes[..bytes.len() / 2] });
        result
    }

    fn sync(&self) -> io::Result<()> {
        let mut content = self.lock();
        content.start_write()?;
        content.synced_bytes = content.bytes.len();
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        let mut content = self.lock();
        content.bytes.truncate(size as usize);
        content.synced_bytes = content.synced_bytes.min(size as usize);
        Ok(())
    }
}
