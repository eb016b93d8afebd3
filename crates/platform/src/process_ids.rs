//! Queries whose result includes the ID of another process.
//!
//! The kernel reports ID 0 for a process outside the caller's PID namespace, as in a container, and for
//! itself. The wrappers of rustix have undefined behavior for that ID, so `clippy.toml` forbids them.

#![expect(unsafe_code, reason = "rustix cannot represent ID 0")]

use rustix::process::Pid;

/// Returns the session of a process, or `None` if the process or the session's leader is not visible.
pub fn session_of(pid: Pid) -> Option<Pid> {
    // SAFETY: the call has no preconditions.
    Pid::from_raw(unsafe { libc::getsid(pid.as_raw_pid()) }.max(0))
}

/// Returns the group of this process, or `None` if its leader is not visible.
pub fn own_group() -> Option<Pid> {
    // SAFETY: the call has no preconditions.
    Pid::from_raw(unsafe { libc::getpgrp() })
}

/// Returns the user ID of the process at the other end of a Unix socket, even if that process is not visible.
#[cfg(target_os = "linux")]
pub(crate) fn peer_uid(stream: &impl std::os::fd::AsRawFd) -> std::io::Result<u32> {
    let mut credentials = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
    let mut size = size_of_val(&credentials) as libc::socklen_t;
    // SAFETY: both pointers are valid for writes, and `size` is the size of `credentials`.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut credentials).cast(),
            &raw mut size,
        )
    };
    if result == 0 { Ok(credentials.uid) } else { Err(std::io::Error::last_os_error()) }
}
