//! Classifies errors of the operating system.

use std::io;

use rustix::io::Errno;

/// Returns true if `error` indicates a shortage of processes, file descriptors or memory, which may be temporary.
pub fn is_resource_shortage(error: &io::Error) -> bool {
    let shortage_errors = [Errno::AGAIN, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    error.raw_os_error().is_some_and(|errno| shortage_errors.contains(&Errno::from_raw_os_error(errno)))
}

/// Returns true if `error` means that a disk or the user's quota on it is full.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
