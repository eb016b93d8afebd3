//! The interface to an append-only file, and its implementation on a file system.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// An append-only file on a disk that may fail. After a failed change, any part of that change may have been applied.
pub trait Storage: Send + Sync + Debug {
    /// Returns the length of the file.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`. Reading past the end is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Appends bytes. They survive the exit of this process, but not yet a power loss.
    fn append(&self, bytes: &[u8]) -> io::Result<()>;

    /// Makes all earlier changes durable.
    fn sync(&self) -> io::Result<()>;

    /// Shortens the file to `size` bytes.
    fn truncate(&self, size: u64) -> io::Result<()>;
}

/// Opens or creates a file that only its owner can access. The caller syncs the directory.
pub fn open_file(path: &Path) -> io::Result<Arc<dyn Storage>> {
    let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    Ok(Arc::new(FileStorage(file)))
}

#[derive(Debug)]
struct FileStorage(File);

impl Storage for FileStorage {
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
