//! Manages the limit on open file descriptors (`RLIMIT_NOFILE`).
//!
//! Each running task and each connection to a host needs several descriptors. If the user's soft limit is too low for
//! them, the `titan` command, the host daemons and the agents raise their own soft limits, up to the hard limit. Tasks
//! run with the user's original limit.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Mutex, OnceLock};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::sync::lock;

/// Descriptors for each host. A connection needs four, a login briefly needs more, and a host may have two connections.
const FDS_PER_HOST: u64 = 12;
/// Descriptors that a process needs in addition to those of its tasks, for streams, logs and file transfers.
const RESERVED_FDS: u64 = 300;
/// The highest limit that macOS always accepts. It may reject a higher one even if the hard limit is unlimited; see
/// setrlimit(2).
const MACOS_OPEN_MAX: u64 = 10_240;

/// The descriptors that this process expects to need, in addition to [`RESERVED_FDS`].
struct Demand {
    task_fds: u64,
    host_fds: u64,
}

static DEMAND: Mutex<Demand> = Mutex::new(Demand { task_fds: 0, host_fds: 0 });
/// The limit before this process first raised it.
static ORIGINAL_LIMIT: OnceLock<Rlimit> = OnceLock::new();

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
    raise(|demand| demand.task_fds = demand.task_fds.max(task_count * fds_per_task));
}

/// Raises the soft limit, as far as permitted, so that this process can also connect to `host_count` hosts.
pub fn raise_for_hosts(host_count: usize) {
    raise(|demand| demand.host_fds = demand.host_fds.max(host_count as u64 * FDS_PER_HOST));
}

fn raise(update_demand: impl FnOnce(&mut Demand)) {
    let mut demand = lock(&DEMAND);
    update_demand(&mut demand);
    let required_fds = demand.task_fds + demand.host_fds + RESERVED_FDS;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < required_fds) {
        ORIGINAL_LIMIT.get_or_init(|| Rlimit { current, maximum });
        let new_limit = maximum.map_or(required_fds, |maximum| maximum.min(required_fds));
        // Failure is not an error here: tasks that run out of descriptors report that themselves.
        let set_soft_limit = |limit: u64| setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum });
        if set_soft_limit(new_limit).is_err() && current < Some(MACOS_OPEN_MAX) {
            let _ = set_soft_limit(MACOS_OPEN_MAX);
        }
    }
}

/// Returns the user's original limit, or `None` if this process has not raised it.
pub fn original_limit() -> Option<Rlimit> {
    ORIGINAL_LIMIT.get().and_then(|limit| limit.current).map(with_soft_limit)
}

/// Makes a command start with the user's original limit, so that the tasks that it starts inherit that limit.
pub fn restore_in_child(command: &mut Command) {
    let Some(limit) = original_limit() else { return };
    #[expect(unsafe_code, reason = "std cannot set a child's resource limits")]
    // SAFETY: setrlimit is a plain system call, which neither allocates nor locks.
    unsafe {
        command.pre_exec(move || setrlimit(Resource::Nofile, limit).map_err(io::Error::from));
    }
}

/// Returns an `Rlimit` with the given soft limit and the current hard limit.
pub fn with_soft_limit(limit: u64) -> Rlimit {
    Rlimit { current: Some(limit), maximum: getrlimit(Resource::Nofile).maximum }
}
