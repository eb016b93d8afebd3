//! Estimates how many tasks the host's resource limits allow to run concurrently.
//!
//! This *capacity* is lower than the slot count if the limits on open files or processes are tight. Starting more tasks
//! would make them fail, along with their subprocesses and Titan's own processes.
//!
//! If a task cannot start despite the estimate, the capacity drops to a temporary *backoff limit*, which then grows
//! back to the slot count.

use titan_platform::fd_limit;
use titan_platform::machine::spare_processes;
use titan_proto::message::AttemptOutcome;

/// Number of file descriptors that the agent reserves for itself when the limit is tight.
const RESERVED_FDS: u64 = 24;
/// How much a task counts against the process limit: its thread in the agent, a shell, and two concurrent children of
/// the shell.
const PROCESSES_PER_TASK: u64 = 4;
/// Number of processes that are reserved for the `titan` command, its connections and the user's other work.
const RESERVED_PROCESSES: u64 = 8;
/// If a process limit exceeds the needs of all slots by this much, the existing processes are not counted, because
/// counting them is slow.
const AMPLE_HEADROOM_PROCESSES: u64 = 8_192;
/// Number of calls to [`CapacityEstimator::estimate`] without a shortage after which the backoff limit is increased.
const ESTIMATES_PER_INCREASE: u32 = 5;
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

/// A shortage of threads, processes or file descriptors that prevented a task from starting.
#[derive(Debug, Clone)]
pub(crate) struct ResourceShortage {
    /// Number of tasks that were running at the time.
    pub(crate) running_tasks: u32,
    /// The operating system's error message, which is reported to the manager.
    pub(crate) reason: String,
}

/// Estimates the host's capacity from its resource limits and from recent shortages.
#[derive(Debug, Default)]
pub(crate) struct CapacityEstimator {
    /// The backoff limit after a shortage, as `(maximum number of tasks, reason, number of estimates since the
    /// shortage)`.
    backoff: Option<(u32, String, u32)>,
}

impl CapacityEstimator {
    /// Returns the capacity, and a description of the limiting resource. The description is empty if all `slots` are
    /// usable.
    ///
    /// `fds_per_task` is `None` if all jobs run built-in kernels. Their tasks run on the agent's existing threads, so
    /// they need neither descriptors nor processes.
    pub(crate) fn estimate(
        &mut self,
        slots: u32,
        fds_per_task: Option<u64>,
        running_tasks: u32,
        shortage: Option<ResourceShortage>,
    ) -> (u32, String) {
        self.update_backoff(slots, shortage);
        let os_capacity = fds_per_task
            .map(|fds_per_task| capacity_for_limits(ResourceLimits::current(slots), fds_per_task, running_tasks));
        let (os_max_tasks, os_reason) = os_capacity.unwrap_or((slots, String::new()));
        match &self.backoff {
            Some((max_tasks, backoff_reason, _)) if *max_tasks < os_max_tasks.min(slots) => {
                (*max_tasks, backoff_reason.clone())
            }
            _ if os_max_tasks < slots => (os_max_tasks, os_reason),
            _ => (slots, String::new()),
        }
    }

    fn update_backoff(&mut self, slots: u32, shortage: Option<ResourceShortage>) {
        if let Some(ResourceShortage { running_tasks, reason }) = shortage {
            self.backoff = Some((running_tasks.max(1), reason, 0));
        } else if let Some((max_tasks, _, estimates_since_shortage)) = &mut self.backoff {
            *estimates_since_shortage += 1;
            if estimates_since_shortage.is_multiple_of(ESTIMATES_PER_INCREASE) {
                *max_tasks += (*max_tasks / INCREASE_DIVISOR).max(1);
            }
            if *max_tasks >= slots {
                self.backoff = None;
            }
        }
    }
}

/// Returns how many concurrent tasks `limits` allow (at least one), and a description of the tightest limit.
fn capacity_for_limits(limits: ResourceLimits, fds_per_task: u64, running_tasks: u32) -> (u32, String) {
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
        Some((u64::from(running_tasks) + additional_tasks, reason.to_owned()))
    });
    let tightest_bound = fd_bound.into_iter().chain(process_bounds).min_by_key(|(max_tasks, _)| *max_tasks);
    let (max_tasks, reason) = tightest_bound.unwrap_or((u64::MAX, String::new()));
    (u32::try_from(max_tasks).unwrap_or(u32::MAX).max(1), reason)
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

/// Returns the outcome of an attempt that timed out waiting for system resources.
pub(crate) fn starvation_outcome(host_name: &str, reason: &str) -> AttemptOutcome {
    let hint = "raise ulimit -u and ulimit -n on the host, or stop other processes";
    AttemptOutcome::host_degraded(format!(
        "not enough system resources on {host_name} to start a task: {reason} ({hint})"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FDS_PER_TASK: u64 = 10;

    fn max_tasks(max_open_files: Option<u64>, spare_processes: Option<u64>, running_tasks: u32) -> u32 {
        capacity_for_limits(
            ResourceLimits { max_open_files, spare_user_processes: spare_processes, spare_cgroup_processes: None },
            FDS_PER_TASK,
            running_tasks,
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
        const SLOTS: u32 = 8;
        const MANY_SLOTS: u32 = 256;
        let mut estimator = CapacityEstimator::default();
        let backoff_limit =
            |estimator: &CapacityEstimator| estimator.backoff.as_ref().map(|(max_tasks, ..)| *max_tasks);
        let shortage_while_running =
            |running_tasks| ResourceShortage { running_tasks, reason: "Resource temporarily unavailable".to_owned() };
        estimator.update_backoff(SLOTS, Some(shortage_while_running(6)));
        assert_eq!(backoff_limit(&estimator), Some(6));
        estimator.update_backoff(SLOTS, Some(shortage_while_running(0)));
        assert_eq!(backoff_limit(&estimator), Some(1));
        for _ in 0..ESTIMATES_PER_INCREASE {
            estimator.update_backoff(SLOTS, None);
        }
        assert_eq!(backoff_limit(&estimator), Some(2));
        for _ in 0..ESTIMATES_PER_INCREASE * 6 {
            estimator.update_backoff(SLOTS, None);
        }
        assert_eq!(backoff_limit(&estimator), None);
        estimator.update_backoff(MANY_SLOTS, Some(shortage_while_running(3)));
        for _ in 0..ESTIMATES_PER_INCREASE * 22 {
            estimator.update_backoff(MANY_SLOTS, None);
        }
        assert_eq!(backoff_limit(&estimator), None, "a host with many slots recovers quickly");
    }
}
