//! Portable file, pipe and file system operations.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::extensions;
use crate::StorageMedium;

/// Whether a plain `fsync` also flushes the disk's write cache, which it does not on macOS.
///
/// Instead, one call to [`sync`] flushes the cache for all earlier `fsync` calls on the same device.
pub const FSYNC_FLUSHES_DISK: bool = false;

/// Makes a file or directory durable.
pub fn sync(file: &File) -> io::Result<()> {
    extensions::full_sync(file)
}

/// Makes a file's content durable.
pub fn sync_data(file: &File) -> io::Result<()> {
    sync(file)
}

/// Returns `None`, because POSIX cannot sync a single file system.
pub fn sync_file_system(_directory: &Path) -> Option<io::Result<()>> {
    None
}

/// Does nothing. The kernel decides when to start writeback.
pub fn start_writeback(_file: &File) {}

/// Always returns [`StorageMedium::Other`]. macOS has no memory-backed temporary directory to detect.
pub fn storage_medium(_path: &Path) -> StorageMedium {
    StorageMedium::Other
}

/// Returns true if another process has locked this regular file, as a database does, and is therefore assumed to write
/// to it. Writers that take no lock cannot be detected.
pub fn has_writer(path: &Path) -> bool {
    let lock = rustix::process::FlockType::WriteLock.into();
    File::open(path).is_ok_and(|file| {
        rustix::process::fcntl_getlk(file, &lock).is_ok_and(|conflicting_lock| conflicting_lock.is_some())
    })
}

/// Returns when a file or directory was created, in Unix milliseconds, if its file system records that.
pub fn created_at_ms(path: &Path) -> Option<u64> {
    let since_epoch = path.metadata().ok()?.created().ok()?.duration_since(std::time::UNIX_EPOCH).ok()?;
    since_epoch.as_millis().try_into().ok()
}

/// Returns the file mode creation mask.
///
/// The mask is derived from the mode of a new file, because `umask(2)` would temporarily change it for all threads.
pub fn umask() -> io::Result<u32> {
    Ok(!create_unlinked(0o777)?.metadata()?.mode() & 0o777)
}

/// Creates an anonymous file by unlinking a new temporary file.
pub fn anonymous_file() -> io::Result<File> {
    create_unlinked(0o600)
}

fn create_unlinked(mode: u32) -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("titan-{:016x}", RandomState::new().hash_one(0)));
    let file = File::options().read(true).write(true).create_new(true).mode(mode).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

/// Always fails, because POSIX cannot create a file without a directory entry.
pub fn open_unnamed(_directory: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always fails, because POSIX can free disk space only by truncating a file.
pub fn punch_hole(_file: &File, _offset: u64, _length: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the current path of an open file.
pub fn path_of(file: &File) -> io::Result<PathBuf> {
    extensions::path_of(file)
}

/// Copies a file.
pub fn copy(source: &mut File, destination: &mut File) -> io::Result<()> {
    io::copy(source, destination).map(drop)
}

/// Copies up to `max_bytes` from a file to a pipe.
pub fn copy_to_pipe(file: &mut File, mut pipe: &File, max_bytes: usize) -> io::Result<()> {
    io::copy(&mut file.take(max_bytes as u64), &mut pipe).map(drop)
}

/// Returns `None`, because POSIX has no zero-copy transfer from a file to a pipe.
pub fn send_to_pipe(_file: &File, _offset: u64, _pipe: &File, _max_bytes: usize) -> Option<io::Result<usize>> {
    None
}

/// Returns `None`, because POSIX cannot reopen a pipe.
pub fn reopen_nonblocking(_pipe: &File) -> Option<File> {
    None
}

/// Does nothing, because POSIX cannot resize a pipe's buffer.
pub fn enlarge_pipe(_pipe: BorrowedFd<'_>, _capacity_bytes: usize) {}
