//! File descriptors that this process has inherited.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

pub use crate::os::descriptors::close_others_on_exec;

/// Duplicates an inherited descriptor. The duplicate is closed on exec.
pub fn duplicate(number: RawFd) -> io::Result<OwnedFd> {
    #[expect(unsafe_code, reason = "no safe function takes a bare number")]
    // SAFETY: the call fails if the number is not an open descriptor, and otherwise returns a new one that nobody else owns.
    unsafe {
        match libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 3) {
            -1 => Err(io::Error::last_os_error()),
            duplicate => Ok(OwnedFd::from_raw_fd(duplicate)),
        }
    }
}

/// Marks a descriptor as close-on-exec. Returns false if it is not open. This is async-signal-safe.
pub(crate) fn close_on_exec(number: RawFd) -> bool {
    #[expect(unsafe_code, reason = "no safe function takes a bare number")]
    // SAFETY: the call only sets a flag, and fails if the number is not an open descriptor.
    let result = unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
    result == 0
}
