//! Collects statistics about a running batch, for progress displays and the summary. Prints nothing.
//!
//! - `host`: the state and counters of one host.
//! - [`progress`]: the snapshot of a running batch that other processes read.
//! - [`names`]: the ids and commands of tasks, for messages.
//! - [`files`]: messages about conflicting outputs and retained files.
//! - `transfers`: the progress of large file transfers.
//! - `outdated`: finds the jobs that ran before a dependency was retried.

pub mod files;
mod host;
pub mod names;
mod old_files;
mod outdated;
pub mod progress;
mod transfers;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use titan_launch::LaunchErrorKind;
use titan_manager::journal::{HostTraffic, RecoveredState};
use titan_manager::{ControlState, HostId, ManagerReport, TaskCounts, TaskOutcome};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::TransferReport;
use titan_spec::batch::{Batch, BatchKind, Job};
use titan_store::failures::FailureGroups;
use titan_store::host_status::HostStatus;

use crate::driver::ManagerView;
use crate::driver::notification::Notification;
pub use host::HostTally;
pub use transfers::TransferTally;

/// The link counts as the bottleneck only if data has waited for it at least this long.
const MIN_BOTTLENECK_TIME: Duration = Duration::from_secs(2);

/// Statistics about a running batch, collected from its notifications.
#[derive(Debug, Clone)]
pub struct BatchTally {
    pub started_at: Instant,
    pub hosts: Vec<HostTally>,
    pub first_task_started_at: Option<Instant>,
    /// When the most recent task finished, successfully or not.
    pub last_task_finished_at: Option<Instant>,
    /// Total run time of the completed attempts.
    pub compute_time: Duration,
    /// Total time from start to completion of those attempts, as observed by this process.
    pub turnaround_time: Duration,
    /// Number of attempts that failed or were lost while running, and were retried.
    pub retry_count: u64,
    /// Number of tasks that have completed.
    pub completed_count: u64,
    /// Number of tasks that the values will produce, if they have been counted.
    expected_task_count: Option<u64>,
    pub failure_groups: FailureGroups,
    pub transfers: TransferTally,
    /// The traffic of this process, if it downloads a detached batch. That of `hosts` is then the leader's.
    download_traffic: Option<HostTraffic>,
    /// True if the batch was asked to stop.
    pub is_stopping: bool,
    /// The ID and start time of each running attempt.
    pub running_attempts: BTreeMap<(TaskId, HostId), (AttemptId, Instant)>,
    /// The attempts that were running when their agents were lost.
    lost_attempts: BTreeSet<AttemptId>,
    /// For each job, how the user could have declared it idempotent, if at all.
    idempotence_options: Vec<Option<&'static str>>,
}

fn idempotence_option(batch: &Batch, job: &Job) -> Option<&'static str> {
    if job.service.is_some() || job.rerun.is_some() || job.is_idempotent {
        return None;
    }
    match batch.kind {
        BatchKind::Kernel => None,
        BatchKind::File(_) => Some("idempotent = true in the job"),
        // Only the Rust API stores no host request.
        BatchKind::Command if batch.host_request.is_none() => Some("Command::idempotent"),
        BatchKind::Command => Some("--idempotent"),
    }
}

impl BatchTally {
    /// Creates an empty tally for the given hosts.
    pub fn new(host_names: impl IntoIterator<Item = String>) -> Self {
        let new_host = |name| HostTally { name, ..HostTally::default() };
        Self {
            started_at: Instant::now(),
            hosts: host_names.into_iter().map(new_host).collect(),
            first_task_started_at: None,
            last_task_finished_at: None,
            compute_time: Duration::ZERO,
            turnaround_time: Duration::ZERO,
            retry_count: 0,
            completed_count: 0,
            expected_task_count: None,
            failure_groups: FailureGroups::default(),
            transfers: TransferTally::default(),
            download_traffic: None,
            is_stopping: false,
            running_attempts: BTreeMap::new(),
            lost_attempts: BTreeSet::new(),
            idempotence_options: Vec::new(),
        }
    }

    /// Creates a tally that includes the events recorded by the batch's earlier managers.
    pub fn from_recovered(batch: &Batch, host_names: &[String], recovered: &RecoveredState) -> Self {
        let mut tally = Self::new(host_names.iter().cloned());
        for host in tally.hosts.iter_mut().filter(|host| batch.cluster.find_host(&host.name).is_none()) {
            host.state = HostStatus::Removed;
        }
        tally.idempotence_options = batch.jobs.iter().map(|job| idempotence_option(batch, job)).collect();
        tally.restore(recovered);
        tally
    }

    fn restore(&mut self, recovered: &RecoveredState) {
        recovered.reported_failures().for_each(|outcome| self.add_failure(outcome));
        self.retry_count = recovered.retry_count();
        for (host, id) in self.hosts.iter_mut().zip((0..).map(HostId)) {
            let counts = recovered.host_counts(id);
            host.completed_count = counts.completed;
            host.failed_attempt_count = counts.failed_attempts;
            host.fault_count = counts.faults;
        }
    }

    /// Returns the tally as of the manager's current state, so that the two agree however long a commit takes.
    fn caught_up_with(&self, view: ManagerView<'_>) -> Cow<'_, Self> {
        let mut tally = Cow::Borrowed(self);
        view.held_notifications().for_each(|notification| tally.to_mut().on_notification(&notification));
        tally
    }

    /// Returns the hosts that still belong to the batch.
    pub fn current_hosts(&self) -> impl Iterator<Item = &HostTally> {
        self.hosts.iter().filter(|host| host.state != HostStatus::Removed)
    }

    /// Returns the manager's counts with the final total, if that is known before all values are read.
    pub fn expected_counts(&self, counts: TaskCounts) -> TaskCounts {
        match self.expected_task_count.filter(|task_count| counts.is_growing && *task_count >= counts.total) {
            Some(total) => TaskCounts { total, is_growing: false, ..counts },
            None => counts,
        }
    }

    pub fn host_name(&self, host: HostId) -> &str {
        self.hosts.get(host.0 as usize).map_or("", |host| &host.name)
    }

    fn host_mut(&mut self, host: HostId) -> &mut HostTally {
        // A download may receive a notification about an added host before it has replayed the entry with the host's
        // name.
        self.hosts.resize_with(self.hosts.len().max(host.0 as usize + 1), HostTally::default);
        &mut self.hosts[host.0 as usize]
    }

    pub fn on_notification(&mut self, notification: &Notification) {
        match notification {
            Notification::HostJoined { host, info } => {
                let host_tally = self.host_mut(*host);
                host_tally.state = HostStatus::Healthy;
                host_tally.has_joined = true;
                host_tally.has_permanent_error = false;
                host_tally.slots = info.slots;
                host_tally.agent_binary_upload_bytes += info.launch_stats.sent_bytes.unwrap_or(0);
            }
            Notification::LaunchFailed { host, error } => {
                self.host_mut(*host).last_error = Some((error.reason.clone(), error.hint.clone()));
            }
            Notification::SessionLost { host, reason } => {
                self.transfers.add(Instant::now(), *host, TransferReport::default(), 0);
                let host = self.host_mut(*host);
                // A recorded connection error is more informative than the timeout that follows it.
                let has_specific_reason = host.state != HostStatus::Healthy && host.last_error.is_some();
                host.state = HostStatus::Restarting;
                if !has_specific_reason {
                    host.last_error = Some((reason.clone(), None));
                }
            }
            Notification::HostDown { host, error } => {
                let host = self.host_mut(*host);
                host.state = HostStatus::Down;
                host.has_permanent_error =
                    !host.has_joined && matches!(error.kind, LaunchErrorKind::Permanent | LaunchErrorKind::Rejected);
                host.last_error = Some((error.reason.clone(), error.hint.clone()));
            }
            Notification::Disconnected { host, reason } => {
                self.host_mut(*host).state = HostStatus::Disconnected;
                self.host_mut(*host).last_error = Some((reason.clone(), None));
            }
            Notification::AllocationQueued { host, reason } => {
                self.host_mut(*host).state = HostStatus::Queued;
                self.host_mut(*host).last_error = Some((reason.clone(), None));
            }
            Notification::HostUnneeded { host } => {
                self.transfers.add(Instant::now(), *host, TransferReport::default(), 0);
                self.host_mut(*host).state = HostStatus::Unused;
                self.host_mut(*host).last_error = None;
            }
            Notification::Reconnected { host } => self.host_mut(*host).state = HostStatus::Healthy,
            Notification::HostAdded { host, name } => {
                let host = self.host_mut(*host);
                host.name.clone_from(name);
                if matches!(host.state, HostStatus::Down | HostStatus::Removed) {
                    host.state = HostStatus::Starting;
                }
            }
            Notification::Manager(report) => self.on_manager_report(report),
            Notification::TaskNotCompleted(outcome) => {
                self.add_failure(outcome);
                self.remove_running_attempts(outcome.task, None);
                self.last_task_finished_at = Some(Instant::now());
            }
            Notification::Stopping(_) | Notification::Cancelling => self.is_stopping = true,
            Notification::TasksCounted { task_count } => self.expected_task_count = Some(*task_count),
            Notification::BytesTransferred { host, traffic } => self.host_mut(*host).traffic += *traffic,
            Notification::Transfers { host, report, repeated_input_bytes } => {
                self.transfers.add(Instant::now(), *host, *report, *repeated_input_bytes);
            }
            Notification::ExecutableUploads(sample) => self.transfers.add_executables(Instant::now(), *sample),
            Notification::DownloadProgress { results, traffic } => {
                *self.download_traffic.get_or_insert_default() += *traffic;
                let report = TransferReport { results: *results, ..TransferReport::default() };
                self.transfers.add(Instant::now(), HostId(0), report, 0);
            }
            Notification::ManagersUnreachable { .. }
            | Notification::DownloadCaughtUp
            | Notification::Blocked { .. }
            | Notification::FeedFailed { .. }
            | Notification::StrayProcesses { .. }
            | Notification::CheckpointSaved { .. }
            | Notification::HostWarning { .. }
            | Notification::RerunExplained { .. }
            | Notification::RowsWarning { .. }
            | Notification::ProtocolMessage { .. } => {}
        }
    }

    fn on_manager_report(&mut self, report: &ManagerReport) {
        match report {
            ManagerReport::Started { task, host, attempt } => self.on_started(*task, *host, *attempt, Duration::ZERO),
            ManagerReport::Adopted { task, host, attempt, elapsed } => {
                self.on_started(*task, *host, *attempt, *elapsed);
            }
            ManagerReport::Completed { task, attempt, host, run_time, process } => {
                // The attempt was counted as retried when its agent was lost, but the next agent has delivered its
                // result.
                self.retry_count -= u64::from(self.lost_attempts.remove(attempt));
                self.on_completed(*task, *host, *run_time);
                // A result that is reused from an earlier batch does not count as work of the host.
                let has_run_on_host = process.is_some() || !run_time.is_zero();
                self.host_mut(*host).completed_count += u64::from(has_run_on_host);
            }
            ManagerReport::AttemptFailed { task, host, attempt_number, max_attempts, .. } => {
                self.retry_count += u64::from(attempt_number < max_attempts);
                self.on_attempt_failed(*task, *host);
            }
            ManagerReport::MemoryRaised { task, host, .. } => {
                self.retry_count += 1;
                self.on_attempt_failed(*task, *host);
            }
            ManagerReport::Unhealthy { host, .. } => self.host_mut(*host).state = HostStatus::Unhealthy,
            ManagerReport::HealthyAgain { host } => self.host_mut(*host).state = HostStatus::Healthy,
            ManagerReport::WorkerLost { host, .. } => self.on_worker_lost(*host),
            ManagerReport::InsufficientMemory { host, slot_bytes, required_bytes } => {
                let format_size = titan_config::units::human_size;
                let reason = format!(
                    "each slot has {} of memory, but a task needs {}",
                    format_size(*slot_bytes),
                    format_size(*required_bytes)
                );
                self.host_mut(*host).last_error = Some((reason, None));
                self.host_mut(*host).has_insufficient_memory = true;
            }
            ManagerReport::HostExcluded { task, host, .. } => self.on_attempt_failed(*task, *host),
            ManagerReport::Requeued { task, host, .. } => {
                self.remove_running_attempts(*task, Some(*host));
            }
            ManagerReport::AttemptLost { task, host } => {
                self.retry_count += 1;
                self.remove_running_attempts(*task, Some(*host));
            }
            ManagerReport::HostFault { host } => self.host_mut(*host).fault_count += 1,
            ManagerReport::Quarantined { host, consecutive_faults, reason, .. } => {
                self.host_mut(*host).is_quarantined = true;
                self.host_mut(*host).last_error =
                    Some((format!("{consecutive_faults} consecutive host failures (last: {reason})"), None));
            }
            ManagerReport::QuarantineLifted { host, .. } => self.host_mut(*host).is_quarantined = false,
            ManagerReport::SetupFailed { task, host, reason } => {
                self.on_attempt_failed(*task, *host);
                self.host_mut(*host).last_error = Some((reason.clone(), None));
            }
            ManagerReport::Reopened { tasks } => self.retry_count += self.failure_groups.remove(tasks),
            ManagerReport::NoHostsUp { .. }
            | ManagerReport::Control(_)
            | ManagerReport::ReplicaReady { .. }
            | ManagerReport::ReplicaUnready { .. }
            | ManagerReport::LateOutcome { .. }
            | ManagerReport::HostAvoided { .. }
            | ManagerReport::RunsAgain { .. }
            | ManagerReport::TasksHeld { .. }
            | ManagerReport::SpeculationStarted { .. }
            | ManagerReport::SlotsReduced { .. } => {}
        }
    }

    fn on_started(&mut self, task: TaskId, host: HostId, attempt: AttemptId, elapsed: Duration) {
        let now = Instant::now();
        self.first_task_started_at.get_or_insert(now);
        if self.running_attempts.insert((task, host), (attempt, now.checked_sub(elapsed).unwrap_or(now))).is_none() {
            self.host_mut(host).running_count += 1;
        }
    }

    fn on_attempt_failed(&mut self, task: TaskId, host: HostId) {
        self.host_mut(host).failed_attempt_count += 1;
        self.remove_running_attempts(task, Some(host));
    }

    fn on_completed(&mut self, task: TaskId, host: HostId, compute_time: Duration) {
        let now = Instant::now();
        self.completed_count += 1;
        self.last_task_finished_at = Some(now);
        self.compute_time += compute_time;
        self.turnaround_time +=
            self.running_attempts.get(&(task, host)).map_or(compute_time, |(_, started_at)| now - *started_at);
        self.remove_running_attempts(task, None);
    }

    fn on_worker_lost(&mut self, host: HostId) {
        self.retry_count += self.host_mut(host).running_count;
        self.host_mut(host).running_count = 0;
        let lost_attempts = self.running_attempts.extract_if(.., |(_, running_host), _| *running_host == host);
        self.lost_attempts.extend(lost_attempts.map(|(_, (attempt, _))| attempt));
    }

    /// Records that a task has stopped running on the host in `host_filter`, or on all hosts if that is `None`.
    fn remove_running_attempts(&mut self, task: TaskId, host_filter: Option<HostId>) {
        let (first_host, last_host) = match host_filter {
            Some(host) => (host, host),
            None => (HostId(0), HostId(u32::MAX)),
        };
        for ((_, host), _) in self.running_attempts.extract_if((task, first_host)..=(task, last_host), |_, _| true) {
            self.hosts[host.0 as usize].running_count -= 1;
        }
    }

    /// Counts a task that is FAILED or CANCELLED.
    pub(crate) fn add_failure(&mut self, outcome: &TaskOutcome) {
        // A task without a reason was cancelled with the whole batch, and is not reported individually.
        if let Some(reason) = &outcome.reason {
            self.failure_groups.add(outcome.task, outcome.state, reason, outcome.host);
        }
    }

    /// Applies the user's changes to hosts, including those made under earlier managers.
    pub fn apply_controls(&mut self, controls: &ControlState) {
        for (host, id) in self.hosts.iter_mut().zip((0..).map(HostId)) {
            host.is_drained = controls.drained_hosts.contains(&id);
            host.is_declared_dead = controls.dead_hosts.contains(&id);
            host.slots = controls.slot_overrides.get(&id).copied().unwrap_or(host.slots);
        }
    }

    /// Estimates the time until the batch finishes.
    ///
    /// Returns `None` until a few tasks have completed. Also returns `None` if no tasks are waiting, because the
    /// duration of the last running tasks is unknown.
    pub fn estimate_remaining_time(&self, waiting_task_count: u64) -> Option<Duration> {
        const MIN_COMPLETED_TASKS: u64 = 4;
        if self.completed_count < MIN_COMPLETED_TASKS || waiting_task_count == 0 {
            return None;
        }
        let elapsed = self.first_task_started_at?.elapsed();
        let running_count: u64 = self.hosts.iter().map(|host| host.running_count).sum();
        // On average, a running task is half done.
        let remaining_tasks = waiting_task_count as f64 + running_count as f64 / 2.0;
        Some(elapsed.mul_f64(remaining_tasks / self.completed_count as f64))
    }

    /// Returns the bytes that this process has sent to and received from all hosts, after compression.
    pub fn total_traffic(&self) -> HostTraffic {
        let mut total = HostTraffic::default();
        self.hosts.iter().for_each(|host| total += host.traffic);
        self.download_traffic.unwrap_or(total)
    }

    /// Returns true if data waited for the link during most of the run, while the slots were mostly idle.
    pub fn was_link_bottleneck(&self, ended_at: Instant) -> bool {
        let half_of_run = (ended_at - self.started_at) / 2;
        let total_slots: u32 = self.hosts.iter().map(|host| host.slots).sum();
        // The tasks of a detached batch do not wait for its download.
        let has_idle_slots = self.download_traffic.is_some()
            || self.compute_time.checked_div(total_slots).unwrap_or_default() < half_of_run;
        // An agent exits without reporting the end of its last transfer, and encoding may continue long after that.
        let transfers_ended_at = self.last_task_finished_at.unwrap_or(ended_at);
        has_idle_slots && self.transfers.busy_time(transfers_ended_at) > half_of_run.max(MIN_BOTTLENECK_TIME)
    }

    /// Breaks the batch's wall time down into phases. `encoding_time` is a part of the time after the last task.
    pub fn wall_time_breakdown(&self, ended_at: Instant, encoding_time: Duration) -> WallTimeBreakdown {
        let first_start = self.first_task_started_at.unwrap_or(ended_at);
        let last_finish = self.last_task_finished_at.unwrap_or(first_start).max(first_start);
        let work_time = last_finish - first_start;
        let compute_fraction = match self.turnaround_time.as_secs_f64() {
            0.0 => 1.0,
            turnaround_secs => (self.compute_time.as_secs_f64() / turnaround_secs).clamp(0.0, 1.0),
        };
        // `compute_fraction` can be too low, because a task's turnaround includes its wait in the agent's queue, during
        // which the slots compute other tasks. The compute time per slot is therefore used as a lower bound.
        let total_slots: u32 = self.hosts.iter().map(|host| host.slots).sum();
        let compute_per_slot = self.compute_time.checked_div(total_slots).unwrap_or_default();
        let compute = work_time.mul_f64(compute_fraction).max(compute_per_slot).min(work_time);
        let encoding = encoding_time.min(ended_at - last_finish);
        WallTimeBreakdown {
            startup: first_start - self.started_at,
            compute,
            transfer: work_time - compute,
            encoding,
            shutdown: ended_at - last_finish - encoding,
        }
    }
}

/// The phases of a batch. They add up to its wall time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WallTimeBreakdown {
    /// Time until the first task started.
    pub startup: Duration,
    /// The share of the time between the first start and the last completion that was spent computing.
    pub compute: Duration,
    /// The rest of the time between the first start and the last completion, which is attributed to data transfer.
    pub transfer: Duration,
    /// Time after the last completion, spent encoding, flushing and renaming the outputs of kernels.
    pub encoding: Duration,
    /// The rest of the time after the last completion, such as a wait for a host to disconnect.
    pub shutdown: Duration,
}

#[cfg(test)]
mod tests {
    use titan_proto::message::TransferSample;

    use super::*;

    #[test]
    fn encoding_after_last_task_does_not_make_link_the_bottleneck() {
        let mut tally = BatchTally::new(["a".to_owned()]);
        let start = tally.started_at;
        let at = |seconds| start + Duration::from_secs(seconds);
        let results = TransferSample { transferred_bytes: 0, remaining_bytes: 1 << 20 };
        tally.transfers.add(at(1), HostId(0), TransferReport { results, ..TransferReport::default() }, 0);
        tally.last_task_finished_at = Some(at(2));
        assert!(!tally.was_link_bottleneck(at(12)));
        tally.last_task_finished_at = Some(at(11));
        assert!(tally.was_link_bottleneck(at(12)));
    }

    #[test]
    fn waiting_for_busy_slot_is_not_transfer_time() {
        let mut tally = BatchTally::new(["a".to_owned()]);
        let one_second = Duration::from_secs(1);
        let start = Instant::now();
        tally.first_task_started_at = Some(start);
        tally.last_task_finished_at = Some(start + 10 * one_second);
        tally.hosts[0].slots = 2;
        tally.compute_time = 18 * one_second;
        tally.turnaround_time = 40 * one_second;
        let WallTimeBreakdown { compute, transfer, .. } =
            tally.wall_time_breakdown(start + 10 * one_second, Duration::ZERO);
        assert_eq!((compute, transfer), (9 * one_second, one_second));
    }
}
