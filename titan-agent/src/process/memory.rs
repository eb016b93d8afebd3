//! Detects that a task has run out of memory.
//!
//! Without a cgroup, its usage has to be polled, because an rlimit would restrict virtual address space rather than
//! resident memory.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use titan_platform::OomScope;
use titan_platform::cgroup::TaskCgroup;
use titan_platform::spawn::ExitInfo;

use super::attempt::CommandAttempt;
use super::outcome::{TerminationReason, was_killed_by};
use super::tree::TaskProcessTree;

/// The minimum pause after a measurement, as a multiple of its duration. Measuring many gigabytes of shared memory
/// would otherwise occupy a core.
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Polls the memory usage of one task.
#[derive(Default)]
pub(super) struct MemoryWatch {
    paused_until: Option<Instant>,
}

impl MemoryWatch {
    /// Measures the usage if that is due. Returns a termination reason if it exceeds the limit.
    pub(super) fn check(
        &mut self,
        attempt: &CommandAttempt,
        tree: &mut TaskProcessTree,
        now: Instant,
    ) -> Option<TerminationReason> {
        if !needs_polling(attempt, tree) || self.paused_until.is_some_and(|deadline| now < deadline) {
            return None;
        }
        let measurement = tree.processes.memory_above(attempt.job.spec.memory_bytes);
        self.paused_until = Some(Instant::now() + (now.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE));
        let used_bytes =
            measurement.inspect_err(|error| attempt.warn(format!("memory limits are not enforced: {error}"))).ok()?;
        used_bytes.map(|used_bytes| TerminationReason::MemoryLimitExceeded { used_bytes })
    }
}

/// Returns true if a task has a memory limit that no cgroup enforces.
pub(super) fn needs_polling(attempt: &CommandAttempt, tree: &TaskProcessTree) -> bool {
    attempt.job.spec.memory_bytes > 0 && tree.cgroup.is_none()
}

/// Returns a termination reason if the out-of-memory (OOM) killer killed a task, either because the task exceeded its
/// own limit or because the host ran out of memory.
pub(super) fn detect_oom_kill(
    attempt: &CommandAttempt,
    tree: &TaskProcessTree,
    exit_info: Option<&ExitInfo>,
) -> Option<TerminationReason> {
    match tree.cgroup.as_ref().map(TaskCgroup::oom_scope) {
        Some(Some(OomScope::Task)) => {
            Some(TerminationReason::MemoryLimitExceeded { used_bytes: attempt.job.spec.memory_bytes })
        }
        Some(Some(OomScope::Machine)) => Some(TerminationReason::HostOutOfMemory),
        // The task's cgroup recorded no OOM kill.
        Some(None) => None,
        // Without a cgroup, infer an OOM kill from the exit status and the host's OOM kill counter.
        None => {
            let was_killed = exit_info.is_some_and(|exit_info| was_killed_by(Signal::KILL, exit_info));
            if !was_killed {
                return None;
            }
            attempt.host.resources.oom_detector.poll_recent_kill().then_some(TerminationReason::HostOutOfMemory)
        }
    }
}
