//! The session and the process group of a process.
//!
//! The kernel reports ID 0 if the leader is outside the caller's PID namespace, as in a container, or is the kernel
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
