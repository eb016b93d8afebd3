//! An in-memory [`WalStorage`] with fault injection, for tests.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::WalStorage;

/// An in-memory file that can simulate a full disk or a power loss.
#[derive(Debug, Default)]
pub struct MemoryStorage(Mutex<MemoryFileState>);

#[derive(Debug, Default)]
struct MemoryFileState {
    content: Vec<u8>,
    synced_len: usize,
    /// Number of appends and syncs that will still succeed, or `None` for no limit.
    remaining_writes: Option<u32>,
}

impl MemoryFileState {
    fn consume_write_budget(&mut self) -> io::Result<()> {
        if let Some(remaining) = &mut self.remaining_writes {
            *remaining = remaining.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }
}

impl MemoryStorage {
    /// Returns a copy of the file's content.
    pub fn content(&self) -> Vec<u8> {
        self.lock().content.clone()
    }

    /// Simulates a disk that becomes full after `successful_writes` more appends or syncs. Pass `None` to clear the
    /// fault.
    pub fn fail_after(&self, successful_writes: Option<u32>) {
        self.lock().remaining_writes = successful_writes;
    }

    /// Simulates a power loss. `corrupt` may modify or truncate the unsynced bytes.
    pub fn simulate_power_loss(&self, corrupt: impl FnOnce(&mut Vec<u8>)) {
        let state = &mut *self.lock();
        let mut unsynced = state.content.split_off(state.synced_len);
        corrupt(&mut unsynced);
        state.content.append(&mut unsynced);
        state.synced_len = state.content.len();
    }

    fn lock(&self) -> MutexGuard<'_, MemoryFileState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WalStorage for MemoryStorage {
    fn size(&self) -> io::Result<u64> {
        Ok(self.lock().content.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        let bytes = state.content.get(offset as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.lock();
        let result = state.consume_write_budget();
        // A failed append is a torn write: only the first half of the bytes is stored.
        state.content.extend_from_slice(if result.is_ok() { bytes } else { &bytes[..bytes.len() / 2] });
        result
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.consume_write_budget()?;
        state.synced_len = state.content.len();
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        let mut state = self.lock();
        state.content.truncate(size as usize);
        state.synced_len = state.synced_len.min(size as usize);
        Ok(())
    }
}
