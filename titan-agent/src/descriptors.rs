//! Limit of open files. Each running task needs some: where the user's limit is too low for all slots, titan and its agents
//! raise their own as far as they may. Tasks get the user's limit back.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Variable that tells an agent started by titan itself the user's own limit, if titan has raised it.
pub const VARIABLE: &str = "TITAN_OPEN_FILES";
/// Open files that a process needs beside its tasks: streams, logs, files that are fetched or written.
const BESIDE_TASKS: u64 = 300;
/// The limit that macOS always accepts. It may refuse a higher one even if the hard limit is unlimited (setrlimit(2)).
const OPEN_MAX: u64 = 10_240;

/// Returns this process's limit, if there is one.
pub fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns how many files may be kept open for speed alone: a quarter of the limit, so that there is always one for what needs it.
pub fn spare() -> usize {
    limit().map_or(usize::MAX, |most| usize::try_from(most / 4).unwrap_or(usize::MAX).max(1))
}

/// Raises the limit, if that is allowed, so that `tasks` tasks with `files_each` open files each can run.
pub fn make_room(tasks: u64, files_each: u64) {
    let wanted = tasks * files_each + BESIDE_TASKS;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < wanted) {
        let most = maximum.map_or(wanted, |maximum| maximum.min(wanted));
        // If the limit can't be raised, it stays as it is: tasks for which there is no room say so.
        let set = |current: u64| setrlimit(Resource::Nofile, Rlimit { current: Some(current), maximum });
        if set(most).is_err() && current < Some(OPEN_MAX) {
            let _ = set(OPEN_MAX);
        }
    }
}

/// Returns this process's limits with `most` as the current one.
pub(crate) fn lowered(most: u64) -> Rlimit {
    Rlimit { current: Some(most), maximum: getrlimit(Resource::Nofile).maximum }
}
