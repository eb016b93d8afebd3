//! A file that is flushed to disk incrementally, so that the final sync is fast. If file descriptors are scarce, it is
//! closed between writes.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;

use titan_agent::descriptors;
use titan_platform::fs::{path_of, start_writeback, sync};

/// Bytes of a file that are sent to the disk together.
const WRITEBACK_BYTES: u64 = 4 << 20;
/// Bytes of a file after which the disk is also told to write out what it keeps in a memory of its own.
const SYNC_BYTES: u64 = 32 << 20;

/// Most threads that sync at once, for all files.
const SYNCED_AT_ONCE: usize = 8;

/// Each thread that syncs holds a clone, so that the threads can be counted.
static SYNCING: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// Number of these files that are open.
static OPEN: AtomicUsize = AtomicUsize::new(0);

/// A file that goes to the disk while it is written.
#[derive(Debug)]
pub struct Steady {
    handle: Handle,
    folder: PathBuf,
    written_bytes: u64,
    /// Number of these bytes that are on their way to the disk.
    begun_bytes: u64,
    /// Number of bytes that were written when the disk was last told to empty its memory.
    synced_bytes: u64,
}

#[derive(Debug)]
enum Handle {
    Open(Counted),
    /// Closed until more is written.
    Closed(PathBuf),
}

/// An open file. It is counted as long as it is open.
#[derive(Debug)]
struct Counted(File);

impl Counted {
    fn new(file: File) -> Self {
        OPEN.fetch_add(1, Ordering::Relaxed);
        Self(file)
    }

    /// Returns the file's present path. None: it has no name any more.
    fn path(&self) -> Option<PathBuf> {
        path_of(&self.0).ok().filter(|path| path.exists())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Steady {
    /// Takes a file in that folder, of which so many bytes are there.
    pub fn new(file: File, folder: PathBuf, bytes: u64) -> Self {
        let handle = Handle::Open(Counted::new(file));
        Self { handle, folder, written_bytes: bytes, begun_bytes: bytes, synced_bytes: bytes }
    }

    /// Has the disk empty its memory, unless enough threads do that already. This syncs the folder, not the file. If a
    /// file couldn't be written, the system tells that to one of those who sync it, and that has to be the one who
    /// relies on it.
    fn begin_sync(&mut self) {
        self.synced_bytes = self.written_bytes;
        if Arc::strong_count(&SYNCING) <= SYNCED_AT_ONCE {
            let folder = self.folder.clone();
            let counted = Arc::clone(&SYNCING);
            let sync = move || {
                let _ = File::open(folder).and_then(|folder| sync(&folder));
                drop(counted);
            };
            let _ = thread::Builder::new().name("sync".to_owned()).spawn(sync);
        }
    }

    /// Closes the file until more is written.
    fn rest(&mut self) {
        if let Handle::Open(file) = &self.handle
            && let Some(path) = file.path()
        {
            self.handle = Handle::Closed(path);
        }
    }

    /// Returns the file's length in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.written_bytes
    }
}

impl Write for Steady {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Handle::Closed(path) = &self.handle {
            self.handle = Handle::Open(Counted::new(OpenOptions::new().append(true).open(path)?));
        }
        let Handle::Open(Counted(file)) = &mut self.handle else { unreachable!("it has just been opened") };
        let length = file.write(bytes)?;
        self.written_bytes += length as u64;
        if let Some(more) =
            NonZeroU64::new(self.written_bytes - self.begun_bytes).filter(|more| more.get() >= WRITEBACK_BYTES)
        {
            start_writeback(file, self.begun_bytes, more);
            self.begun_bytes = self.written_bytes;
        }
        if self.written_bytes - self.synced_bytes >= SYNC_BYTES {
            self.begin_sync();
        }
        if OPEN.load(Ordering::Relaxed) > descriptors::spare() {
            self.rest();
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn it_goes_on_where_it_was_after_it_was_closed() {
        let folder = tempfile::tempdir().unwrap();
        let before = folder.path().join("before");
        let after = folder.path().join("after");
        let mut steady = Steady::new(File::create(&before).unwrap(), folder.path().to_owned(), 0);
        steady.write_all(b"one ").unwrap();
        fs::rename(&before, &after).unwrap();
        steady.rest();
        assert!(matches!(steady.handle, Handle::Closed(_)));
        steady.write_all(b"two").unwrap();
        assert_eq!((fs::read(&after).unwrap(), steady.bytes()), (b"one two".to_vec(), 7));
        fs::remove_file(&after).unwrap();
        steady.rest();
        assert!(matches!(steady.handle, Handle::Open(_)), "without a name it couldn't be opened again");
    }

    #[test]
    fn it_holds_what_was_written_however_much_that_is() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let piece: Vec<u8> = (0..1_u32 << 20).flat_map(u32::to_le_bytes).collect();
        let mut steady = Steady::new(File::create(&path).unwrap(), folder.path().to_owned(), 0);
        let pieces = 2 * SYNC_BYTES / piece.len() as u64 + 1;
        (0..pieces).for_each(|_| steady.write_all(&piece).unwrap());
        assert_eq!(steady.bytes(), pieces * piece.len() as u64);
        drop(steady);
        let bytes = std::fs::read(&path).unwrap();
        assert!(bytes.chunks(piece.len()).all(|there| there == piece) && bytes.len() as u64 > 2 * SYNC_BYTES);
    }
}
