//! Files, pipes and file systems.

use std::fs::{self, File};
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{
    Advice, FallocateFlags, MemfdFlags, Mode, OFlags, fadvise, fallocate, ioctl_ficlone, memfd_create, sendfile,
    statfs, syncfs,
};
use rustix::io::Errno;

use crate::Medium;

/// Whether `fsync` also flushes the disk's cache. If not, one [`sync`] does that for all earlier `fsync` calls on the device.
pub const FSYNC_FLUSHES_DISK: bool = true;

/// Makes a file or directory durable.
pub fn sync(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Makes a file's content durable, but not necessarily its timestamps.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

/// Makes the whole file system of a directory durable. Returns `None` if the system cannot do that.
pub fn sync_file_system(directory: &Path) -> Option<io::Result<()>> {
    Some(File::open(directory).and_then(|directory| Ok(syncfs(directory)?)))
}

/// Asks the system to start writing a range of a file to the disk.
pub fn start_writeback(file: &File, offset: u64, bytes: NonZeroU64) {
    // Dirty pages are not dropped, but their writeback starts.
    let _ = fadvise(file, offset, Some(bytes), Advice::DontNeed);
}

/// Returns where the file system of a path keeps its data.
pub fn medium(path: &Path) -> Medium {
    match statfs(path).map(|file_system| file_system.f_type as u64) {
        Ok(0x0102_1994 | 0x8584_58f6) => Medium::Memory,
        // ext4, XFS, Btrfs, ZFS, F2FS and overlayfs
        Ok(0xef53 | 0x5846_5342 | 0x9123_683e | 0x2fc1_2fc1 | 0xf2f5_2010 | 0x794c_7630) => Medium::LocalDisk,
        _ => Medium::Other,
    }
}

/// Returns true if a process has a regular file open for writing, as far as that can be found out.
#[expect(unsafe_code, reason = "rustix has no leases")]
pub fn is_in_use(path: &Path) -> bool {
    const F_SETSIG: libc::c_int = 10;
    let Ok(file) = File::open(path) else { return false };
    // A read lease is refused while there is a writer. If one arrives during the lease, it causes a signal that is ignored.
    // SAFETY: these commands take integers, and the descriptor is open.
    let is_refused = unsafe {
        libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) != 0
    };
    // A network file system refuses leases for other reasons too.
    is_refused && io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock && medium(path) != Medium::Other
}

/// Returns the file mode creation mask without changing it.
pub fn umask() -> io::Result<u32> {
    let status = fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("Umask:")).unwrap_or_default();
    u32::from_str_radix(mask.trim(), 8).map_err(io::Error::other)
}

/// Creates a file without a name.
pub fn anonymous_file() -> io::Result<File> {
    Ok(memfd_create("titan", MemfdFlags::CLOEXEC)?.into())
}

/// Creates a private file in a directory without ever giving it a name.
pub fn open_unnamed(directory: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

/// Frees the disk space of a range of a file.
pub fn punch_hole(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
}

/// Returns the current path of an open file.
pub fn path_of(file: &File) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Copies a file. If the file system supports it, the two share their blocks until one is changed.
pub fn copy(from: &mut File, to: &mut File) -> io::Result<()> {
    ioctl_ficlone(&*to, &*from).or_else(|_| io::copy(from, to).map(drop))
}

/// Copies up to `bytes` from a file to a pipe. The file must not change afterwards, since the pipe may refer to its pages.
pub fn copy_to_pipe(file: &mut File, mut pipe: &File, mut bytes: usize) -> io::Result<()> {
    while bytes > 0 {
        match sendfile(pipe, &*file, None, bytes) {
            Ok(0) => break,
            Ok(sent) => bytes -= sent,
            Err(Errno::INTR) => {}
            Err(Errno::INVAL | Errno::NOSYS) => return io::copy(&mut file.take(bytes as u64), &mut pipe).map(drop),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Sends a part of a range of a file to a pipe without copying it. Returns `None` if the system cannot do that.
pub fn send_to_pipe(file: &File, mut offset: u64, pipe: &File, bytes: usize) -> Option<io::Result<usize>> {
    match rustix::io::retry_on_intr(|| sendfile(pipe, file, Some(&mut offset), bytes)) {
        Err(Errno::INVAL | Errno::NOSYS) => None,
        sent => Some(sent.map_err(io::Error::from)),
    }
}

/// Opens the write end of a pipe again as nonblocking, without affecting the processes that share the original.
pub fn reopen_nonblocking(pipe: &File) -> Option<File> {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(format!("/proc/self/fd/{}", pipe.as_raw_fd()), flags, Mode::empty()).ok().map(File::from)
}

/// Enlarges a pipe's buffer, if the system allows it.
pub fn enlarge_pipe(pipe: BorrowedFd<'_>, bytes: usize) {
    let _ = rustix::pipe::fcntl_setpipe_size(pipe, bytes);
}
