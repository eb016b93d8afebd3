//! The storage interface of a log, and its file-backed implementation.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// An append-only file. If a write fails, any part of it may have been applied.
pub trait WalStorage: Send + Sync + Debug {
    /// Returns the length of the file.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`. Reading past the end is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Appends bytes. They survive a process crash, but not a power loss until they are synced.
    fn append(&self, bytes: &[u8]) -> io::Result<()>;

    /// Makes all earlier writes durable.
    fn sync(&self) -> io::Result<()>;

    /// Truncates the file to `size` bytes.
    fn truncate(&self, size: u64) -> io::Result<()>;
}

/// Opens a log file, creating it with owner-only permissions if needed. The caller must sync the parent directory.
pub fn open_file(path: &Path) -> io::Result<Arc<dyn WalStorage>> {
    let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    Ok(Arc::new(FileStorage(file)))
}

#[derive(Debug)]
struct FileStorage(File);

impl WalStorage for FileStorage {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        (&self.0).write_all(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        titan_platform::fs::sync_data(&self.0)
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }
}
