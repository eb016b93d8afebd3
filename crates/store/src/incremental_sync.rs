//! A file that is flushed to disk incrementally, so that the final sync is fast. If file descriptors are scarce, the
//! file is closed between writes.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;

use titan_platform::fd_limit;
use titan_platform::fs::{path_of, start_writeback, sync};

/// Writeback from the page cache to the disk is started each time this many new bytes have accumulated.
const WRITEBACK_INTERVAL_BYTES: u64 = 4 << 20;
/// The disk's own write cache is flushed each time this many bytes have been written.
const SYNC_INTERVAL_BYTES: u64 = 32 << 20;

/// Maximum number of background sync threads, across all files.
const MAX_SYNC_THREADS: usize = 8;

/// Each sync thread holds a clone, so the reference count tracks the number of threads.
static SYNC_THREAD_TOKEN: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// Number of descriptors held by all [`IncrementalSyncFile`]s.
static OPEN_FILE_COUNT: AtomicUsize = AtomicUsize::new(0);

/// A file whose data is flushed to disk in the background while it is being written.
#[derive(Debug)]
pub struct IncrementalSyncFile {
    descriptor: DescriptorState,
    /// The directory that contains the file.
    dir: PathBuf,
    /// The file's length, including the bytes that it already had when it was wrapped.
    written_bytes: u64,
    /// The offset up to which writeback has been started.
    writeback_offset: u64,
    /// The file's length when the last background sync was requested.
    last_sync_offset: u64,
}

#[derive(Debug)]
enum DescriptorState {
    Open(CountedFile),
    /// The file at this path is closed until the next write.
    Closed(PathBuf),
}

/// An open file that is counted in [`OPEN_FILE_COUNT`].
#[derive(Debug)]
struct CountedFile(File);

impl CountedFile {
    fn new(file: File) -> Self {
        OPEN_FILE_COUNT.fetch_add(1, Ordering::Relaxed);
        Self(file)
    }

    /// Returns the file's current path, or `None` if it has been unlinked.
    fn path(&self) -> Option<PathBuf> {
        path_of(&self.0).ok().filter(|path| path.exists())
    }
}

impl Drop for CountedFile {
    fn drop(&mut self) {
        OPEN_FILE_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

impl IncrementalSyncFile {
    /// Wraps a file that is located in `dir` and already contains `initial_bytes` bytes.
    pub fn new(file: File, dir: PathBuf, initial_bytes: u64) -> Self {
        let descriptor = DescriptorState::Open(CountedFile::new(file));
        Self {
            descriptor,
            dir,
            written_bytes: initial_bytes,
            writeback_offset: initial_bytes,
            last_sync_offset: initial_bytes,
        }
    }

    /// Flushes the disk's write cache on a background thread, unless the thread limit is reached.
    ///
    /// This syncs the directory instead of the file. The OS reports a writeback error to only one of the callers that
    /// sync a file, and that must be the final sync, whose result is checked.
    fn start_background_sync(&mut self) {
        self.last_sync_offset = self.written_bytes;
        if Arc::strong_count(&SYNC_THREAD_TOKEN) <= MAX_SYNC_THREADS {
            let dir = self.dir.clone();
            let token = Arc::clone(&SYNC_THREAD_TOKEN);
            let sync_dir = move || {
                let _ = File::open(dir).and_then(|dir| sync(&dir));
                drop(token);
            };
            let _ = thread::Builder::new().name("sync".to_owned()).spawn(sync_dir);
        }
    }

    /// Closes the file until the next write. An unlinked file stays open, because it could not be reopened.
    fn close_descriptor(&mut self) {
        if let DescriptorState::Open(file) = &self.descriptor
            && let Some(path) = file.path()
        {
            self.descriptor = DescriptorState::Closed(path);
        }
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }
}

impl Write for IncrementalSyncFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let DescriptorState::Closed(path) = &self.descriptor {
            self.descriptor = DescriptorState::Open(CountedFile::new(OpenOptions::new().append(true).open(path)?));
        }
        let DescriptorState::Open(CountedFile(file)) = &mut self.descriptor else {
            unreachable!("the file was reopened above")
        };
        let length = file.write(bytes)?;
        self.written_bytes += length as u64;
        if self.written_bytes - self.writeback_offset >= WRITEBACK_INTERVAL_BYTES {
            start_writeback(file);
            self.writeback_offset = self.written_bytes;
        }
        if self.written_bytes - self.last_sync_offset >= SYNC_INTERVAL_BYTES {
            self.start_background_sync();
        }
        if OPEN_FILE_COUNT.load(Ordering::Relaxed) > fd_limit::max_cached_fds() {
            self.close_descriptor();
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
    fn write_reopens_closed_file_and_appends() {
        let temp_dir = tempfile::tempdir().unwrap();
        let old_path = temp_dir.path().join("before");
        let new_path = temp_dir.path().join("after");
        let mut file = IncrementalSyncFile::new(File::create(&old_path).unwrap(), temp_dir.path().to_owned(), 0);
        file.write_all(b"one ").unwrap();
        fs::rename(&old_path, &new_path).unwrap();
        file.close_descriptor();
        assert!(matches!(file.descriptor, DescriptorState::Closed(_)));
        file.write_all(b"two").unwrap();
        assert_eq!((fs::read(&new_path).unwrap(), file.written_bytes()), (b"one two".to_vec(), 7));
        fs::remove_file(&new_path).unwrap();
        file.close_descriptor();
        assert!(matches!(file.descriptor, DescriptorState::Open(_)), "an unlinked file must stay open");
    }

    #[test]
    fn contents_are_intact_after_background_syncs() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        let chunk: Vec<u8> = (0..1_u32 << 20).flat_map(u32::to_le_bytes).collect();
        let mut file = IncrementalSyncFile::new(File::create(&path).unwrap(), temp_dir.path().to_owned(), 0);
        let chunk_count = 2 * SYNC_INTERVAL_BYTES / chunk.len() as u64 + 1;
        for _ in 0..chunk_count {
            file.write_all(&chunk).unwrap();
        }
        assert_eq!(file.written_bytes(), chunk_count * chunk.len() as u64);
        drop(file);
        let bytes = std::fs::read(&path).unwrap();
        assert!(
            bytes.chunks(chunk.len()).all(|actual| actual == chunk) && bytes.len() as u64 > 2 * SYNC_INTERVAL_BYTES
        );
    }
}
