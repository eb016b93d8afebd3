//! Appends frames to a log and tracks how much of it is synced.

use std::io;
use std::sync::Arc;

use crate::frame::{Format, HEADER_BYTES};
use crate::storage::Storage;

/// Buffer capacity that is kept between flushes.
const RETAINED_BYTES: usize = 1 << 20;

/// The writing end of a log. After an error the tail of the file is unknown, so the writer must not be used again.
#[derive(Debug)]
pub struct Writer {
    storage: Arc<dyn Storage>,
    format: Format,
    /// Frames that have not been passed to the storage.
    buffer: Vec<u8>,
    written: u64,
    synced: u64,
}

impl Writer {
    /// Truncates the file to its first `intact_bytes`, writes the header if there is none, and syncs.
    pub fn open(storage: Arc<dyn Storage>, format: Format, intact_bytes: u64) -> io::Result<Self> {
        if intact_bytes < storage.size()? {
            storage.truncate(intact_bytes)?;
        }
        if intact_bytes == 0 {
            storage.append(&format.header())?;
        }
        storage.sync()?;
        let written = intact_bytes.max(HEADER_BYTES as u64);
        Ok(Self { storage, format, buffer: Vec::new(), written, synced: written })
    }

    /// Buffers a frame in memory and returns the offset after it.
    ///
    /// # Panics
    /// The payload is empty, or longer than the format allows.
    pub fn append(&mut self, payload: &[u8]) -> u64 {
        assert!(!payload.is_empty(), "a frame needs a payload");
        let before = self.buffer.len();
        self.format.encode(self.written, self.synced, payload, &mut self.buffer);
        self.written += (self.buffer.len() - before) as u64;
        self.written
    }

    /// Writes the buffered frames with one [`Storage::append`].
    pub fn flush(&mut self) -> io::Result<()> {
        if !self.buffer.is_empty() {
            self.storage.append(&self.buffer)?;
            self.buffer.clear();
            self.buffer.shrink_to(RETAINED_BYTES);
        }
        Ok(())
    }

    /// Flushes and syncs. Returns the length of the file.
    pub fn sync(&mut self) -> io::Result<u64> {
        self.flush()?;
        self.storage.sync()?;
        self.synced = self.written;
        Ok(self.synced)
    }

    /// Records that another thread has synced the first `bytes` of the file.
    pub fn note_synced(&mut self, bytes: u64) {
        self.synced = self.synced.max(bytes.min(self.written - self.buffer.len() as u64));
    }

    /// Returns the length of the log, including buffered frames.
    pub fn written(&self) -> u64 {
        self.written
    }
}
