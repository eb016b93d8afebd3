//! Helpers for inherited file descriptors.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

pub use crate::os::descriptors::close_others_on_exec;

/// Duplicates an inherited descriptor. The duplicate is closed on exec, and its number is at least 3, so that it cannot
/// take the place of a standard stream.
pub fn duplicate(fd: RawFd) -> io::Result<OwnedFd> {
    #[expect(unsafe_code, reason = "no safe function takes a raw descriptor")]
    // SAFETY: the call fails if `fd` is not open. Otherwise it returns a new descriptor that has no other owner.
    unsafe {
        match libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 3) {
            -1 => Err(io::Error::last_os_error()),
            duplicate => Ok(OwnedFd::from_raw_fd(duplicate)),
        }
    }
}

/// Marks a descriptor as close-on-exec. Returns false if it is not open. This is async-signal-safe.
pub(crate) fn set_close_on_exec(fd: RawFd) -> bool {
    #[expect(unsafe_code, reason = "no safe function takes a raw descriptor")]
    // SAFETY: the call only sets a flag, and fails if `fd` is not open.
    let result = unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    result == 0
}
