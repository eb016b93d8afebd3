//! An in-memory [`WalStorage`] with fault injection, for tests.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::WalStorage;

/// An in-memory file that can simulate a full disk or a power loss.
#[derive(Debug, Default)]
pub struct MemoryStorage(Mutex<MemoryFileState>);

#[derive(Debug, Default)]
struct MemoryFileState {
    bytes: Vec<u8>,
    synced_bytes: usize,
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
    pub fn bytes(&self) -> Vec<u8> {
        self.lock().bytes.clone()
    }

    /// Simulates a full disk after the next `writes` appends and syncs. Pass `None` to clear the fault.
    pub fn fail_after(&self, writes: Option<u32>) {
        self.lock().remaining_writes = writes;
    }

    /// Simulates a power loss. `corrupt` may modify or truncate the unsynced bytes.
    pub fn simulate_power_loss(&self, corrupt: impl FnOnce(&mut Vec<u8>)) {
        let state = &mut *self.lock();
        let mut unsynced = state.bytes.split_off(state.synced_bytes);
        corrupt(&mut unsynced);
        state.bytes.append(&mut unsynced);
        state.synced_bytes = state.bytes.len();
    }

    fn lock(&self) -> MutexGuard<'_, MemoryFileState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WalStorage for MemoryStorage {
    fn size(&self) -> io::Result<u64> {
        Ok(self.lock().bytes.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        let bytes = state.bytes.get(offset as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.lock();
        let result = state.consume_write_budget();
        // Simulate a torn write on failure.
        state.bytes.extend_from_slice(if result.is_ok() { bytes } else { &bytes[..bytes.len() / 2] });
        result
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.consume_write_budget()?;
        state.synced_bytes = state.bytes.len();
        Ok(())
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        let mut state = self.lock();
        state.bytes.truncate(size as usize);
        state.synced_bytes = state.synced_bytes.min(size as usize);
        Ok(())
    }
}
