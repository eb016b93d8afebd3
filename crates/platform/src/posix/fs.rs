//! Files, pipes and file systems.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::extensions;
use crate::Medium;

/// Whether `fsync` also flushes the disk's cache. If not, one [`sync`] does that for all earlier `fsync` calls on the device.
pub const FSYNC_FLUSHES_DISK: bool = false;

/// Makes a file or directory durable.
pub fn sync(file: &File) -> io::Result<()> {
    extensions::full_sync(file)
}

/// Makes a file's content durable.
pub fn sync_data(file: &File) -> io::Result<()> {
    sync(file)
}

/// Returns `None`: the system cannot sync one file system.
pub fn sync_file_system(_directory: &Path) -> Option<io::Result<()>> {
    None
}

/// Does nothing: the system chooses when to write.
pub fn start_writeback(_file: &File, _offset: u64, _bytes: NonZeroU64) {}

/// Returns [`Medium::Other`]. macOS has no temporary directory in memory.
pub fn medium(_path: &Path) -> Medium {
    Medium::Other
}

/// Returns true if another process has locked a regular file, as a database does. Other writers cannot be detected.
pub fn is_in_use(path: &Path) -> bool {
    let lock = rustix::process::FlockType::WriteLock.into();
    File::open(path).is_ok_and(|file| rustix::process::fcntl_getlk(file, &lock).is_ok_and(|other| other.is_some()))
}

/// Returns the file mode creation mask. umask(2) would change it for other threads, so it is read from a new file.
pub fn umask() -> io::Result<u32> {
    Ok(!create_unlinked(0o777)?.metadata()?.mode() & 0o777)
}

/// Creates a file without a name.
pub fn anonymous_file() -> io::Result<File> {
    create_unlinked(0o600)
}

fn create_unlinked(mode: u32) -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("titan-{:016x}", RandomState::new().hash_one(0)));
    let file = File::options().read(true).write(true).create_new(true).mode(mode).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

/// Fails: a new file always has a name.
pub fn open_unnamed(_directory: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Fails: disk space is freed only at the end of a file.
pub fn punch_hole(_file: &File, _offset: u64, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the current path of an open file.
pub fn path_of(file: &File) -> io::Result<PathBuf> {
    extensions::path_of(file)
}

/// Copies a file.
pub fn copy(from: &mut File, to: &mut File) -> io::Result<()> {
    io::copy(from, to).map(drop)
}

/// Copies up to `bytes` from a file to a pipe.
pub fn copy_to_pipe(file: &mut File, mut pipe: &File, bytes: usize) -> io::Result<()> {
    io::copy(&mut file.take(bytes as u64), &mut pipe).map(drop)
}

/// Returns `None`: a file cannot be sent to a pipe without copying it.
pub fn send_to_pipe(_file: &File, _offset: u64, _pipe: &File, _bytes: usize) -> Option<io::Result<usize>> {
    None
}

/// Returns `None`: a pipe cannot be opened again.
pub fn reopen_nonblocking(_pipe: &File) -> Option<File> {
    None
}

/// Does nothing: the size of a pipe's buffer cannot be set.
pub fn enlarge_pipe(_pipe: BorrowedFd<'_>, _bytes: usize) {}
