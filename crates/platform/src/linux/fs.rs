//! File, pipe and file system operations for Linux.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, MemfdFlags, Mode, OFlags, StatxFlags, fallocate, ioctl_ficlone, memfd_create,
    sendfile, statfs, statx, syncfs,
};
use rustix::io::Errno;

use crate::StorageMedium;

/// Whether a plain `fsync` also flushes the disk's write cache, which it does on Linux.
///
/// On systems where it does not, one call to [`sync`] flushes the cache for all earlier `fsync` calls on the same
/// device.
pub const FSYNC_FLUSHES_DISK: bool = true;

/// Makes a file or directory durable.
pub fn sync(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Makes a file's content durable, but not necessarily its timestamps.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

/// Syncs the entire file system that contains `directory`.
///
/// The `Option` exists for the portable (non-Linux) implementation, which returns `None`.
pub fn sync_file_system(directory: &Path) -> Option<io::Result<()>> {
    Some(File::open(directory).and_then(|directory| Ok(syncfs(directory)?)))
}

/// Asks the kernel to start writing a file to disk, without waiting for completion. The file stays in the page cache.
#[expect(unsafe_code, reason = "rustix does not wrap sync_file_range")]
pub fn start_writeback(file: &File) {
    // SAFETY: the call takes integers, and the descriptor is open. The sync that follows reports any error.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Returns the kind of storage that backs the file system at `path`.
pub fn storage_medium(path: &Path) -> StorageMedium {
    // `f_type` is the magic number of the file system type (see `statfs(2)`).
    match statfs(path).map(|file_system| file_system.f_type as u64) {
        // tmpfs and ramfs
        Ok(0x0102_1994 | 0x8584_58f6) => StorageMedium::Memory,
        // ext4, XFS, Btrfs, ZFS, F2FS and overlayfs
        Ok(0xef53 | 0x5846_5342 | 0x9123_683e | 0x2fc1_2fc1 | 0xf2f5_2010 | 0x794c_7630) => StorageMedium::LocalDisk,
        _ => StorageMedium::Other,
    }
}

/// Returns when a file or directory was created, in Unix milliseconds, if its file system records that.
pub fn created_at_ms(path: &Path) -> Option<u64> {
    let status = statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME).ok()?;
    let seconds = u64::try_from(status.stx_btime.tv_sec).ok()?;
    let is_known = StatxFlags::from_bits_truncate(status.stx_mask).contains(StatxFlags::BTIME);
    is_known.then(|| seconds.saturating_mul(1_000).saturating_add(u64::from(status.stx_btime.tv_nsec / 1_000_000)))
}

/// Returns true if any process is known to have this regular file open for writing.
#[expect(unsafe_code, reason = "rustix does not wrap file leases")]
pub fn has_writer(path: &Path) -> bool {
    const F_SETSIG: libc::c_int = 10;
    let Ok(file) = File::open(path) else { return false };
    // The kernel refuses a read lease while the file has a writer. If a writer opens the file during the lease, the
    // kernel sends a signal, so choose SIGURG, which is ignored by default.
    // SAFETY: these commands take integers, and the descriptor is open.
    let is_refused = unsafe {
        libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) != 0
    };
    // A network file system refuses leases for other reasons too.
    is_refused
        && io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock
        && storage_medium(path) != StorageMedium::Other
}

/// Returns the file mode creation mask without changing it.
pub fn umask() -> io::Result<u32> {
    let status = fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap_or_default();
    u32::from_str_radix(mask.trim(), 8).map_err(io::Error::other)
}

/// Creates an anonymous in-memory file.
pub fn anonymous_file() -> io::Result<File> {
    Ok(memfd_create("titan", MemfdFlags::CLOEXEC)?.into())
}

/// Creates a private file in `directory` that never has a directory entry (`O_TMPFILE`).
pub fn open_unnamed(directory: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

/// Frees the disk space of a range of a file.
pub fn punch_hole(file: &File, offset: u64, length: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)?)
}

/// Returns the current path of an open file.
pub fn path_of(file: &File) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Copies a file, using a copy-on-write clone (reflink) if the file system supports it.
pub fn copy(source: &mut File, destination: &mut File) -> io::Result<()> {
    ioctl_ficlone(&*destination, &*source).or_else(|_| io::copy(source, destination).map(drop))
}

/// Copies up to `max_bytes` from a file's current position to a pipe, and advances the position. Falls back to a
/// buffered copy if `sendfile` is not supported.
///
/// The file must not be modified after this call, because the pipe may still reference its pages.
pub fn copy_to_pipe(file: &mut File, mut pipe: &File, max_bytes: usize) -> io::Result<()> {
    let mut unsent_bytes = max_bytes;
    while unsent_bytes > 0 {
        match sendfile(pipe, &*file, None, unsent_bytes) {
            Ok(0) => break,
            Ok(sent_bytes) => unsent_bytes -= sent_bytes,
            Err(Errno::INTR) => {}
            Err(Errno::INVAL | Errno::NOSYS) => {
                return io::copy(&mut file.take(unsent_bytes as u64), &mut pipe).map(drop);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Sends up to `max_bytes` of a file, starting at `offset`, to a pipe with a single zero-copy `sendfile` call. Returns
/// the number of bytes sent, or `None` if `sendfile` is not supported.
pub fn send_to_pipe(file: &File, mut offset: u64, pipe: &File, max_bytes: usize) -> Option<io::Result<usize>> {
    match rustix::io::retry_on_intr(|| sendfile(pipe, file, Some(&mut offset), max_bytes)) {
        Err(Errno::INVAL | Errno::NOSYS) => None,
        result => Some(result.map_err(io::Error::from)),
    }
}

/// Reopens the write end of a pipe in nonblocking mode, without affecting processes that share the original descriptor.
pub fn reopen_nonblocking(pipe: &File) -> Option<File> {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(format!("/proc/self/fd/{}", pipe.as_raw_fd()), flags, Mode::empty()).ok().map(File::from)
}

/// Enlarges a pipe's buffer, if the system allows it.
pub fn enlarge_pipe(pipe: BorrowedFd<'_>, capacity_bytes: usize) {
    let _ = rustix::pipe::fcntl_setpipe_size(pipe, capacity_bytes);
}
