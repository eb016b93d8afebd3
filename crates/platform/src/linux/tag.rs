//! A number that all processes of a task inherit, even if they clear their environment and leave the session, as Podman's `conmon` does.
//!
//! It is stored as the soft limit of file locks, which Linux has not enforced since 2.4.25, and which `/proc` shows for every process.
//! It needs no cgroup.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};

/// Far above any limit that an administrator would set.
const FIRST: u64 = 1 << 48;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tag(u64);

impl Tag {
    pub(super) fn unique() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(FIRST);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Tags the calling process, unless its hard limit is too low. Does not allocate, lock or panic.
    pub(super) fn apply(self) {
        let _ = setrlimit(Resource::Locks, Rlimit { current: Some(self.0), ..getrlimit(Resource::Locks) });
    }

    /// Returns the tag of a process, which may be a zombie.
    pub(super) fn of(pid: Pid) -> Option<Self> {
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let soft = limits.split_once("Max file locks")?.1.split_ascii_whitespace().next()?;
        soft.parse().ok().filter(|number| *number >= FIRST).map(Self)
    }
}
