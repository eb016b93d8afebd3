//! Appends frames to a log and tracks how much of it is synced.

use std::io;
use std::sync::Arc;

use crate::frame::{HEADER_BYTES, WalFormat};
use crate::storage::WalStorage;

/// Buffer capacity to retain between flushes.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// Appends frames to a log.
///
/// After an error, the state of the file's tail is unknown, so the writer must not be used again.
#[derive(Debug)]
pub struct WalWriter {
    storage: Arc<dyn WalStorage>,
    format: WalFormat,
    /// Encoded frames that have not been flushed yet.
    buffer: Vec<u8>,
    /// Length of the log, including the frames in `buffer`.
    appended_bytes: u64,
    synced_bytes: u64,
}

impl WalWriter {
    /// Opens a log for appending: truncates the file to `intact_bytes`, writes the header if it is missing, and syncs.
    pub fn open(storage: Arc<dyn WalStorage>, format: WalFormat, intact_bytes: u64) -> io::Result<Self> {
        if intact_bytes < storage.size()? {
            storage.truncate(intact_bytes)?;
        }
        if intact_bytes == 0 {
            storage.append(&format.header())?;
        }
        storage.sync()?;
        let appended_bytes = intact_bytes.max(HEADER_BYTES as u64);
        Ok(Self { storage, format, buffer: Vec::new(), appended_bytes, synced_bytes: appended_bytes })
    }

    /// Buffers a frame and returns its end offset in the file.
    ///
    /// # Panics
    /// Panics if the payload is empty or exceeds the format's maximum length.
    pub fn append(&mut self, payload: &[u8]) -> u64 {
        assert!(!payload.is_empty(), "a frame needs a payload");
        let previous_len = self.buffer.len();
        self.format.encode_frame(self.appended_bytes, self.synced_bytes, payload, &mut self.buffer);
        self.appended_bytes += (self.buffer.len() - previous_len) as u64;
        self.appended_bytes
    }

    /// Writes all buffered frames with a single [`WalStorage::append`].
    pub fn flush(&mut self) -> io::Result<()> {
        if !self.buffer.is_empty() {
            self.storage.append(&self.buffer)?;
            self.buffer.clear();
            self.buffer.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        }
        Ok(())
    }

    /// Flushes and syncs. Returns the length of the file.
    pub fn sync(&mut self) -> io::Result<u64> {
        self.flush()?;
        self.storage.sync()?;
        self.synced_bytes = self.appended_bytes;
        Ok(self.synced_bytes)
    }

    /// Records that another thread has synced the file up to the length `synced_bytes`.
    pub fn record_synced(&mut self, synced_bytes: u64) {
        let flushed_bytes = self.appended_bytes - self.buffer.len() as u64;
        self.synced_bytes = self.synced_bytes.max(synced_bytes.min(flushed_bytes));
    }

    /// Returns the length of the log, including buffered frames.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }
}
