//! Follows the hosts and the timing of a running batch, for progress displays and the summary. Prints nothing. The
//! counts are in [`BatchTotals`](crate::driver::BatchTotals).
//!
//! - `host`: the state of one host.
//! - [`progress`]: the snapshot of a running batch that other processes read.
//! - [`names`]: the ids and commands of tasks, for messages.
//! - [`files`]: messages about conflicting outputs and retained files.
//! - `transfers`: the progress of large file transfers.
//! - `outdated`: finds the jobs that ran before a dependency was retried.

pub mod files;
mod host;
mod input_copies;
pub mod names;
mod outdated;
pub mod progress;
mod result_errors;
mod transfers;

use std::time::{Duration, Instant};

use titan_launch::LaunchErrorKind;
use titan_manager::journal::HostTraffic;
use titan_manager::{HostId, ManagerReport, TaskCounts};
use titan_proto::message::TransferReport;
use titan_spec::batch::{Batch, BatchKind, Job, Rerun};
use titan_store::host_status::HostStatus;

use crate::driver::ManagerView;
use crate::driver::notification::Notification;
pub use host::HostTally;
use input_copies::InputCopyTally;
pub use transfers::TransferTally;

/// The link counts as the bottleneck only if data has waited for it at least this long.
const MIN_BOTTLENECK_TIME: Duration = Duration::from_secs(2);

/// The hosts and the timing of one run of a batch, collected from its notifications.
#[derive(Debug, Clone)]
pub struct BatchTally {
    pub started_at: Instant,
    pub hosts: Vec<HostTally>,
    pub first_task_started_at: Option<Instant>,
    /// When the most recent task finished, successfully or not.
    pub last_task_finished_at: Option<Instant>,
    /// Total run time of the completed attempts.
    pub compute_time: Duration,
    /// Number of tasks that have completed during this run, from which its rate is estimated.
    pub completed_count: u64,
    /// Number of tasks that the values will produce, if they have been counted.
    expected_task_count: Option<u64>,
    pub transfers: TransferTally,
    input_copies: InputCopyTally,
    /// The traffic of this process, if it downloads a detached batch. That of `hosts` is then the leader's.
    download_traffic: Option<HostTraffic>,
    /// True if the batch was asked to stop.
    pub is_stopping: bool,
    /// For each job, how the user could have declared it idempotent, if at all.
    idempotence_options: Vec<Option<&'static str>>,
}

fn idempotence_option(batch: &Batch, job: &Job) -> Option<&'static str> {
    if !job.is_command() || job.service.is_some() || job.rerun != Rerun::Unspecified {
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

fn format_idempotence_hint(option: &str) -> String {
    format!("to rerun such tasks at once, start the batch with {option}")
}

impl BatchTally {
    /// Explains how tasks could avoid the wait for a lease, unless the user has chosen a policy for every job.
    pub fn idempotence_hint(&self) -> Option<String> {
        self.idempotence_options.iter().find_map(|option| option.map(format_idempotence_hint))
    }

    /// Creates an empty tally for the given hosts.
    pub fn new(host_names: impl IntoIterator<Item = String>) -> Self {
        let new_host = |name| HostTally { name, ..HostTally::default() };
        Self {
            started_at: Instant::now(),
            hosts: host_names.into_iter().map(new_host).collect(),
            first_task_started_at: None,
            last_task_finished_at: None,
            compute_time: Duration::ZERO,
            completed_count: 0,
            expected_task_count: None,
            transfers: TransferTally::default(),
            input_copies: InputCopyTally::default(),
            download_traffic: None,
            is_stopping: false,
            idempotence_options: Vec::new(),
        }
    }

    /// Creates a tally for all hosts that a batch has ever had.
    pub fn for_batch(batch: &Batch, host_names: &[String]) -> Self {
        let mut tally = Self::new(host_names.iter().cloned());
        for host in tally.hosts.iter_mut().filter(|host| batch.cluster.find_host(&host.name).is_none()) {
            host.state = HostStatus::Removed;
        }
        tally.idempotence_options = batch.jobs.iter().map(|job| idempotence_option(batch, job)).collect();
        tally
    }

    /// Returns the hosts that still belong to the batch.
    pub fn current_hosts(&self) -> impl Iterator<Item = (HostId, &HostTally)> {
        (0..).map(HostId).zip(&self.hosts).filter(|(_, host)| host.state != HostStatus::Removed)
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
            Notification::TaskNotCompleted(_) => self.last_task_finished_at = Some(Instant::now()),
            Notification::Stopping(_) | Notification::Cancelling => self.is_stopping = true,
            Notification::TasksCounted { task_count } => self.expected_task_count = Some(*task_count),
            Notification::BytesTransferred { host, traffic } => self.host_mut(*host).traffic += *traffic,
            Notification::Transfers { host, report, repeated_input_bytes } => {
                self.transfers.add(Instant::now(), *host, *report, *repeated_input_bytes);
            }
            Notification::InputCopied { path, copy_time } => self.input_copies.add(path, *copy_time),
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
            ManagerReport::Started { .. } | ManagerReport::Adopted { .. } => {
                self.first_task_started_at.get_or_insert_with(Instant::now);
            }
            // A reused task would distort the rate.
            ManagerReport::Completed { .. } if report.reused_task().is_some() => {}
            ManagerReport::Completed { run_time, .. } => {
                self.completed_count += 1;
                self.last_task_finished_at = Some(Instant::now());
                self.compute_time += *run_time;
            }
            ManagerReport::Unhealthy { host, .. } => self.host_mut(*host).state = HostStatus::Unhealthy,
            ManagerReport::HealthyAgain { host } => self.host_mut(*host).state = HostStatus::Healthy,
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
            ManagerReport::Quarantined { host, consecutive_faults, reason, .. } => {
                self.host_mut(*host).is_quarantined = true;
                self.host_mut(*host).last_error =
                    Some((format!("{consecutive_faults} consecutive host failures (last: {reason})"), None));
            }
            ManagerReport::QuarantineLifted { host, .. } => self.host_mut(*host).is_quarantined = false,
            ManagerReport::SetupFailed { host, reason, .. } => {
                self.host_mut(*host).last_error = Some((reason.clone(), None));
            }
            _ => {}
        }
    }

    /// Copies the running tasks of the hosts from the manager, and the changes that the user has made to them.
    pub fn refresh(&mut self, view: ManagerView<'_>) {
        let controls = view.manager.controls();
        for (host, id) in self.hosts.iter_mut().zip((0..).map(HostId)) {
            host.is_drained = controls.drained_hosts.contains(&id);
            host.is_declared_dead = controls.dead_hosts.contains(&id);
            host.slots = controls.slot_overrides.get(&id).copied().unwrap_or(host.slots);
            host.running_count = 0;
        }
        for attempt in view.running_attempts() {
            self.host_mut(attempt.host).running_count += 1;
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
        for host in &self.hosts {
            total += host.traffic;
        }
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

    /// Returns an input that should be read-only, if copies of such inputs took much of the tasks' time.
    pub fn costly_input(&self) -> Option<&str> {
        self.input_copies.costly_input(self.compute_time)
    }

    /// Breaks the batch's wall time down into phases. `encoding_time` is a part of the time after the last task.
    /// `attempt_overhead` is the time that the completed attempts took beyond their run time.
    pub fn wall_time_breakdown(
        &self,
        ended_at: Instant,
        encoding_time: Duration,
        attempt_overhead: Duration,
    ) -> WallTimeBreakdown {
        let first_start = self.first_task_started_at.unwrap_or(ended_at);
        let last_finish = self.last_task_finished_at.unwrap_or(first_start).max(first_start);
        let work_time = last_finish - first_start;
        let compute_fraction = match (self.compute_time + attempt_overhead).as_secs_f64() {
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
        let WallTimeBreakdown { compute, transfer, .. } = tally.wall_time_breakdown(
            start + 10 * one_second,
            Duration::ZERO,
            /* attempt_overhead */ 22 * one_second,
        );
        assert_eq!((compute, transfer), (9 * one_second, one_second));
    }
}
