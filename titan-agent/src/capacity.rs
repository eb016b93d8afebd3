//! Estimates how many tasks the host's resource limits allow to run concurrently.
//!
//! The capacity is lower than the slot count if the limits on open files or processes are tight. Starting more tasks
//! would make them fail, along with their subprocesses and the processes that the agent and Titan need.

use std::io;

use rustix::io::Errno;
use titan_platform::machine::spare_processes;
use titan_proto::message::AttemptOutcome;

use crate::fd_limit;

/// File descriptors that the agent reserves for itself when the limit is tight.
const RESERVED_FDS: u64 = 24;
/// How much a task counts against the process limit: its thread in the agent, a shell, and two concurrent children of
/// the shell.
const PROCESSES_PER_TASK: u64 = 4;
/// Processes that are reserved for Titan, its connections and the user's other work.
const RESERVED_PROCESSES: u64 = 8;
/// If a process limit exceeds the needs of all slots by this much, there is no need to count the existing processes.
const AMPLE_HEADROOM_PROCESSES: u64 = 8_192;
/// Number of checks without a shortage after which the backoff limit is increased.
const CHECKS_PER_INCREASE: u32 = 5;
/// Each increase adds `1 / INCREASE_DIVISOR` of the backoff limit, and at least one task.
///
/// The growth is exponential, so that even a large host uses all its slots again within a minute or two of a brief
/// shortage.
const INCREASE_DIVISOR: u32 = 4;

/// The operating system's limits that apply to the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ResourceLimits {
    /// The per-process limit on open files.
    max_open_files: Option<u64>,
    /// Number of additional processes that the user's limit allows.
    spare_user_processes: Option<u64>,
    /// Number of additional processes that the cgroup's limit allows.
    spare_cgroup_processes: Option<u64>,
}

/// A shortage of threads, processes or file descriptors that prevented an attempt from starting.
#[derive(Debug, Clone)]
pub(crate) struct ResourceShortage {
    /// Number of attempts that were running at the time.
    pub(crate) running: u32,
    /// The operating system's error message, which is reported to the manager.
    pub(crate) reason: String,
}

/// Estimates the host's capacity from its resource limits and from recent shortages.
#[derive(Debug, Default)]
pub(crate) struct CapacityEstimator {
    /// A temporary limit after a shortage: the maximum number of tasks, the reason, and the number of checks since the
    /// shortage.
    backoff: Option<(u32, String, u32)>,
}

impl CapacityEstimator {
    /// Returns the number of usable slots, and the reason if that is less than `slots`.
    ///
    /// `fds_per_task` is `None` if there are only kernel jobs. Kernel tasks run on existing threads, so they need
    /// neither descriptors nor processes.
    pub(crate) fn estimate(
        &mut self,
        slots: u32,
        fds_per_task: Option<u64>,
        running: u32,
        shortage: Option<ResourceShortage>,
    ) -> (u32, String) {
        self.update_backoff(slots, shortage);
        let os_capacity =
            fds_per_task.map(|fds_per_task| capacity_for_limits(ResourceLimits::current(slots), fds_per_task, running));
        let (tasks, reason) = os_capacity.unwrap_or((slots, String::new()));
        match &self.backoff {
            Some((max_tasks, reason, _)) if *max_tasks < tasks.min(slots) => (*max_tasks, reason.clone()),
            _ if tasks < slots => (tasks, reason),
            _ => (slots, String::new()),
        }
    }

    fn update_backoff(&mut self, slots: u32, shortage: Option<ResourceShortage>) {
        if let Some(ResourceShortage { running, reason }) = shortage {
            self.backoff = Some((running.max(1), reason, 0));
        } else if let Some((max_tasks, _, checks)) = &mut self.backoff {
            *checks += 1;
            if checks.is_multiple_of(CHECKS_PER_INCREASE) {
                *max_tasks += (*max_tasks / INCREASE_DIVISOR).max(1);
            }
            if *max_tasks >= slots {
                self.backoff = None;
            }
        }
    }
}

/// Returns how many concurrent tasks `limits` allow (at least one), and a description of the tightest limit.
fn capacity_for_limits(limits: ResourceLimits, fds_per_task: u64, running: u32) -> (u32, String) {
    let fd_bound = limits.max_open_files.map(|max_open_files| {
        let reason = format!("the open file limit is {max_open_files} (raise ulimit -n)");
        (max_open_files.saturating_sub(RESERVED_FDS) / fds_per_task, reason)
    });
    let process_limits = [
        (limits.spare_user_processes, "the user has almost reached the process limit (raise ulimit -u)"),
        (
            limits.spare_cgroup_processes,
            "the cgroup has almost reached its process limit (raise pids.max, or TasksMax in systemd)",
        ),
    ];
    let process_bounds = process_limits.into_iter().filter_map(|(spare, reason)| {
        let additional_tasks = spare?.saturating_sub(RESERVED_PROCESSES) / PROCESSES_PER_TASK;
        Some((u64::from(running) + additional_tasks, reason.to_owned()))
    });
    let tightest_bound = fd_bound.into_iter().chain(process_bounds).min_by_key(|(tasks, _)| *tasks);
    let (tasks, reason) = tightest_bound.unwrap_or((u64::MAX, String::new()));
    (u32::try_from(tasks).unwrap_or(u32::MAX).max(1), reason)
}

impl ResourceLimits {
    fn current(slots: u32) -> Self {
        let ample_processes = u64::from(slots) * PROCESSES_PER_TASK + AMPLE_HEADROOM_PROCESSES;
        let spare = spare_processes(ample_processes);
        Self {
            max_open_files: fd_limit::soft_limit(),
            spare_user_processes: spare.under_user_limit,
            spare_cgroup_processes: spare.under_cgroup_limit,
        }
    }
}

/// Returns true if `error` indicates a shortage of processes, file descriptors or memory, which may be temporary.
pub(crate) fn is_resource_shortage(error: &io::Error) -> bool {
    let shortage_errors = [Errno::AGAIN, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    error.raw_os_error().is_some_and(|errno| shortage_errors.contains(&Errno::from_raw_os_error(errno)))
}

/// Returns the outcome of an attempt that timed out waiting for system resources.
pub(crate) fn starvation_outcome(host: &str, reason: &str) -> AttemptOutcome {
    let hint = "raise ulimit -u and ulimit -n on the host, or stop other processes";
    AttemptOutcome::host_degraded(format!("not enough system resources on {host} to start a task: {reason} ({hint})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FDS_PER_TASK: u64 = 10;

    fn max_tasks(max_open_files: Option<u64>, spare_processes: Option<u64>, running: u32) -> u32 {
        capacity_for_limits(
            ResourceLimits { max_open_files, spare_user_processes: spare_processes, spare_cgroup_processes: None },
            FDS_PER_TASK,
            running,
        )
        .0
    }

    #[test]
    fn capacity_follows_tightest_limit_and_is_at_least_one() {
        assert_eq!(max_tasks(None, None, 0), u32::MAX);
        assert_eq!(max_tasks(Some(64), None, 0), 4);
        assert_eq!(max_tasks(Some(64), Some(16), 0), 2);
        assert_eq!(max_tasks(Some(20), Some(4_000), 0), 1);
        assert_eq!(max_tasks(None, Some(0), 0), 1);
        assert_eq!(max_tasks(None, Some(3), 5), 5, "running tasks already have their processes");
        let limits =
            ResourceLimits { max_open_files: Some(64), spare_user_processes: Some(400), spare_cgroup_processes: None };
        assert!(capacity_for_limits(limits, FDS_PER_TASK, 0).1.contains("the open file limit is 64"));
        assert!(
            capacity_for_limits(ResourceLimits { spare_cgroup_processes: Some(12), ..limits }, FDS_PER_TASK, 0)
                .1
                .contains("pids.max")
        );
    }

    #[test]
    fn shortage_lowers_capacity_which_then_recovers() {
        let mut estimator = CapacityEstimator::default();
        let backoff_limit =
            |estimator: &CapacityEstimator| estimator.backoff.as_ref().map(|(max_tasks, ..)| *max_tasks);
        let shortage = |running| ResourceShortage { running, reason: "Resource temporarily unavailable".to_owned() };
        estimator.update_backoff(8, Some(shortage(6)));
        assert_eq!(backoff_limit(&estimator), Some(6));
        estimator.update_backoff(8, Some(shortage(0)));
        assert_eq!(backoff_limit(&estimator), Some(1));
        (0..CHECKS_PER_INCREASE).for_each(|_| estimator.update_backoff(8, None));
        assert_eq!(backoff_limit(&estimator), Some(2));
        (0..CHECKS_PER_INCREASE * 6).for_each(|_| estimator.update_backoff(8, None));
        assert_eq!(backoff_limit(&estimator), None);
        estimator.update_backoff(256, Some(shortage(3)));
        (0..CHECKS_PER_INCREASE * 22).for_each(|_| estimator.update_backoff(256, None));
        assert_eq!(backoff_limit(&estimator), None, "a host with many slots recovers quickly");
    }
}
