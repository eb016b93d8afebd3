//! Tags the processes of a task with a number that all descendants inherit.
//!
//! The tag survives when a process clears its environment and leaves the session, as Podman's `conmon` does, and it
//! needs no cgroup. It is stored as the soft `RLIMIT_LOCKS` limit. Linux stopped enforcing that limit in 2.4.25, but
//! `/proc` still shows it for every process.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};

/// The lowest tag. It is far above any limit that an administrator would set, so a real limit is not mistaken for a
/// tag.
const FIRST_TAG: u64 = 1 << 48;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskTag(u64);

impl TaskTag {
    pub(super) fn unique() -> Self {
        static NEXT_TAG: AtomicU64 = AtomicU64::new(FIRST_TAG);
        Self(NEXT_TAG.fetch_add(1, Ordering::Relaxed))
    }

    /// Tags the calling process, unless its hard limit is too low. Does not allocate, lock or panic.
    pub(super) fn apply(self) {
        let _ = setrlimit(Resource::Locks, Rlimit { current: Some(self.0), ..getrlimit(Resource::Locks) });
    }

    /// Returns the tag of a process. This also works for zombies.
    pub(super) fn of_process(pid: Pid) -> Option<Self> {
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let soft_limit = limits.split_once("Max file locks")?.1.split_ascii_whitespace().next()?;
        soft_limit.parse().ok().filter(|number| *number >= FIRST_TAG).map(Self)
    }
}
