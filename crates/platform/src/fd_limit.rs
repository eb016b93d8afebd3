//! Manages the limit on open file descriptors (`RLIMIT_NOFILE`).
//!
//! Each running task needs several descriptors. If the user's soft limit is too low for all slots, the `titan` command
//! and the agents raise their own soft limits, up to the hard limit. Tasks run with the user's original limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Environment variable that passes the user's original limit to a local agent, which may have inherited a raised limit
/// from the `titan` command.
pub const ORIGINAL_LIMIT_VARIABLE: &str = "TITAN_OPEN_FILES";
/// Descriptors that a process needs in addition to those of its tasks, for streams, logs and file transfers.
const RESERVED_FDS: u64 = 300;
/// The highest limit that macOS always accepts. It may reject a higher one even if the hard limit is unlimited; see
/// setrlimit(2).
const MACOS_OPEN_MAX: u64 = 10_240;

/// Returns the current soft limit, or `None` if it is unlimited.
pub fn soft_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns how many files may be kept open purely as an optimization.
///
/// This is a quarter of the limit, so that essential operations do not run out of descriptors.
pub fn max_cached_fds() -> usize {
    soft_limit().map_or(usize::MAX, |limit| usize::try_from(limit / 4).unwrap_or(usize::MAX).max(1))
}

/// Raises the soft limit, as far as permitted, so that `task_count` tasks can each use `fds_per_task` descriptors.
pub fn raise_for_tasks(task_count: u64, fds_per_task: u64) {
    let required_fds = task_count * fds_per_task + RESERVED_FDS;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < required_fds) {
        let new_limit = maximum.map_or(required_fds, |maximum| maximum.min(required_fds));
        // Failure is not an error here: tasks that run out of descriptors report that themselves.
        let set_soft_limit = |limit: u64| setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum });
        if set_soft_limit(new_limit).is_err() && current < Some(MACOS_OPEN_MAX) {
            let _ = set_soft_limit(MACOS_OPEN_MAX);
        }
    }
}

/// Returns an `Rlimit` with the given soft limit and the current hard limit.
pub fn with_soft_limit(limit: u64) -> Rlimit {
    Rlimit { current: Some(limit), maximum: getrlimit(Resource::Nofile).maximum }
}
