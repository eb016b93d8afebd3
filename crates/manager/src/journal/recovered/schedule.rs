//! The scheduling state in a journal: timers, retry counters, host faults and the state of services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::service::ServiceEndpoint;
use titan_proto::time::Timestamp;

use crate::effect::{ManagerRecord, TaskOutcome};
use crate::event::HostId;
use crate::evidence::EvidenceTable;
use crate::row_limits::MemoryRaise;
use crate::saved_state::{SavedFaults, SavedRetries, SavedState};
use crate::status::TaskLifecycle;
use crate::task_durations::TaskDurations;

/// The latest value of each piece of scheduling state. A timestamp next to a value is the time of its journal entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RecoveredSchedule {
    /// The newest attempt that was assigned to a host.
    pub(crate) last_start: Option<(AttemptId, Timestamp)>,
    /// The start time of each running attempt.
    pub(crate) running_since: BTreeMap<AttemptId, Timestamp>,
    pub(crate) retries: BTreeMap<TaskId, (SavedRetries, Timestamp)>,
    /// How the memory of each task that has not completed was raised, by job and index.
    pub(crate) memory_raises: BTreeMap<JobId, BTreeMap<u32, Vec<MemoryRaise>>>,
    /// The last failure reason of each task that has not completed, by job and index. Only services need it, but the
    /// journal does not record which jobs are services.
    pub(crate) last_failures: BTreeMap<JobId, BTreeMap<u32, String>>,
    /// See [`SavedState::FailureInherited`].
    pub(crate) inherited_failures: BTreeSet<TaskId>,
    pub(crate) is_halted: bool,
    pub(crate) is_interrupted: bool,
    /// The durations of each job's recently completed tasks.
    pub(crate) durations: BTreeMap<JobId, TaskDurations>,
    /// The index of each job's first FAILED task.
    pub(crate) first_failed_index: BTreeMap<JobId, u32>,
    /// The host on which each task last became FAILED, until it completes.
    pub(crate) failed_hosts: BTreeMap<TaskId, HostId>,
    /// The longest lease that an agent on each host may hold.
    pub(crate) leases: BTreeMap<HostId, Duration>,
    pub(crate) hosts: RecoveredHosts,
    pub(crate) services: BTreeMap<JobId, RecoveredService>,
}

/// Faults and exclusions of hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RecoveredHosts {
    pub(crate) faults: BTreeMap<HostId, (SavedFaults, Timestamp)>,
    /// For each task, the hosts that cannot run it, each with the reason.
    pub(crate) excluded_by_task: BTreeMap<TaskId, BTreeMap<HostId, FailureReason>>,
    /// For each job, the hosts that cannot run it, each with the reason.
    pub(crate) excluded_by_job: BTreeMap<JobId, BTreeMap<HostId, String>>,
    pub(crate) evidence: EvidenceTable,
}

impl RecoveredHosts {
    /// Forgets everything that would keep tasks away from a host.
    pub(super) fn forget_faults(&mut self) {
        *self = Self { evidence: std::mem::take(&mut self.evidence).without_counts(), ..Self::default() };
    }
}

/// The recovered state of a service. The maps are keyed by replica index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RecoveredService {
    pub(crate) endpoints: BTreeMap<u32, ServiceEndpoint>,
    /// The attempt of each replica that most recently became ready, and when.
    pub(crate) ready_since: BTreeMap<u32, (AttemptId, Timestamp)>,
    pub(crate) update: RollingUpdate,
    /// Set once the service is shutting down permanently. The value is true if the service is retired (no longer
    /// needed), so that its replicas become COMPLETED.
    pub(crate) shutdown_decision: Option<bool>,
}

/// The update state of a service.
///
/// Attempt IDs increase monotonically, so a single ID separates the outdated attempts from the current ones. This also
/// covers attempts on agents that have not reconnected yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RollingUpdate {
    /// Attempts up to and including this one run an older version of the service.
    pub(crate) last_old_version_attempt: Option<AttemptId>,
    /// Attempts up to and including this one were given the address of another service, and that address has changed.
    pub(crate) last_stale_address_attempt: Option<AttemptId>,
    /// Replicas that may be running an older version on a disconnected agent. This is derived, not journaled.
    pub(crate) unreachable_replicas: BTreeSet<TaskId>,
    /// True from the start of an update until all replicas are ready with the new version.
    pub(crate) is_in_progress: bool,
    /// Why the new version last failed, by replica. Any entry stops the update.
    pub(crate) failures: BTreeMap<u32, String>,
    /// Replicas that have exhausted their restarts during the update, each with its failure reason. They fail unless
    /// the service is updated again.
    pub(crate) suspended: BTreeMap<u32, FailureReason>,
}

impl RollingUpdate {
    pub(crate) fn is_old_version(&self, attempt: AttemptId) -> bool {
        Some(attempt) <= self.last_old_version_attempt
    }

    /// Returns true if an attempt must be replaced, because it runs an old version or uses a stale address.
    pub(crate) fn is_outdated(&self, attempt: AttemptId) -> bool {
        Some(attempt) <= self.last_old_version_attempt.max(self.last_stale_address_attempt)
    }
}

impl RecoveredSchedule {
    pub(super) fn apply(&mut self, record: &ManagerRecord, timestamp: Timestamp) {
        if let Some(attempt) = record.finished_attempt() {
            self.running_since.remove(&attempt);
        }
        match record {
            ManagerRecord::Saved(saved) => self.apply_saved_state(saved.clone(), timestamp),
            // This record is repeated when a new manager adopts a running attempt. The guard skips such repeats.
            ManagerRecord::AttemptAssigned { task, attempt, .. }
                if self.last_start.is_none_or(|(newest_attempt, _)| *attempt > newest_attempt) =>
            {
                self.last_start = Some((*attempt, timestamp));
                if let Some((retries, _)) = self.retries.get_mut(task) {
                    retries.remaining_delay = Duration::ZERO;
                }
            }
            ManagerRecord::AttemptFailed { task, attempt, host, reason, is_task_fault } => {
                self.hosts.evidence.record_failure(task.job, *host, reason, *is_task_fault, Duration::ZERO, timestamp);
                self.last_failures.entry(task.job).or_default().insert(task.index, reason.clone());
                let Some(RecoveredService { update, .. }) = self.services.get_mut(&task.job) else { return };
                if update.last_old_version_attempt.is_some_and(|last_old_attempt| *attempt > last_old_attempt) {
                    update.failures.insert(task.index, reason.clone());
                }
            }
            ManagerRecord::MemoryRaised { task, raise, .. } => {
                self.memory_raises.entry(task.job).or_default().entry(task.index).or_default().push(*raise);
            }
            ManagerRecord::TaskFinished { outcome, summary } => {
                self.apply_outcome(outcome, summary.map_or(0, |summary| summary.run_time_us));
            }
            _ => {}
        }
    }

    fn apply_saved_state(&mut self, saved: SavedState, timestamp: Timestamp) {
        match saved {
            SavedState::Running { attempt, elapsed } => {
                self.running_since.insert(attempt, timestamp - elapsed);
            }
            SavedState::Retries { task, state } => {
                self.retries.insert(task, (*state, timestamp));
            }
            SavedState::OldTaskExcluded { task, host, message } => {
                self.hosts
                    .excluded_by_task
                    .entry(task)
                    .or_default()
                    .insert(host, FailureReason::from_old_message(&message));
            }
            SavedState::TaskExcluded { task, host, reason } => {
                self.hosts.excluded_by_task.entry(task).or_default().insert(host, reason);
            }
            SavedState::JobExcluded { job, host, reason } => {
                self.hosts.excluded_by_job.entry(job).or_default().insert(host, reason);
            }
            SavedState::Faults { host, state } => {
                self.hosts.faults.insert(host, (state, timestamp));
            }
            SavedState::FailureInherited { task } => {
                self.inherited_failures.insert(task);
            }
            SavedState::Halted => self.is_halted = true,
            SavedState::Interrupted => {
                self.is_interrupted = true;
                // The user may fix the cause of the failure before resuming, so the retry should not be delayed.
                for (retries, _) in self.retries.values_mut() {
                    retries.remaining_delay = Duration::ZERO;
                }
            }
            SavedState::ReplicaReady { task, attempt, endpoint } => {
                let service = self.service_mut(task.job);
                service.endpoints.insert(task.index, endpoint);
                service.ready_since.insert(task.index, (attempt, timestamp));
            }
            SavedState::ReplicasOutdated { job, last_attempt } => {
                self.service_mut(job).update.last_stale_address_attempt = Some(last_attempt);
            }
            SavedState::OldReplicaSuspended { task, message } => {
                self.service_mut(task.job)
                    .update
                    .suspended
                    .insert(task.index, FailureReason::from_old_message(&message));
            }
            SavedState::ReplicaSuspended { task, reason } => {
                self.service_mut(task.job).update.suspended.insert(task.index, reason);
            }
            SavedState::UpdateFinished { job } => self.service_mut(job).update.is_in_progress = false,
            SavedState::ServiceShutDown { job, is_retired } => {
                self.service_mut(job).shutdown_decision = Some(is_retired);
            }
            SavedState::Lease { host, lease } => {
                self.leases.insert(host, lease);
            }
            SavedState::DependentReopened { .. } | SavedState::AttemptUncounted { .. } => {}
        }
    }

    fn apply_outcome(&mut self, &TaskOutcome { task, state, host, .. }: &TaskOutcome, run_time_us: u64) {
        match (state, host) {
            (TaskLifecycle::Failed, Some(host)) => {
                self.failed_hosts.insert(task, host);
            }
            // A result without a run time was reused from another batch, and shows nothing about the host.
            (TaskLifecycle::Completed, Some(host)) if run_time_us > 0 => {
                self.failed_hosts.remove(&task);
                self.hosts.evidence.record_success(task.job, host);
            }
            _ => {}
        }
        // A task that was cancelled by an interruption runs again on resume, so its retry state is retained.
        if state != TaskLifecycle::Cancelled {
            self.retries.remove(&task);
            self.hosts.excluded_by_task.remove(&task);
        }
        if let (TaskLifecycle::Completed, Some(failures)) = (state, self.last_failures.get_mut(&task.job)) {
            failures.remove(&task.index);
        }
        if let (TaskLifecycle::Completed, Some(raises)) = (state, self.memory_raises.get_mut(&task.job)) {
            raises.remove(&task.index);
        }
        if state == TaskLifecycle::Failed {
            self.first_failed_index.entry(task.job).or_insert_with(|| task.index);
        }
        if run_time_us > 0 {
            self.durations.entry(task.job).or_default().record(Duration::from_micros(run_time_us));
        }
        if let Some(service) = self.services.get_mut(&task.job) {
            service.endpoints.remove(&task.index);
            service.update.suspended.remove(&task.index);
        }
    }

    /// Starts a rolling update, which marks all existing attempts as outdated.
    pub(super) fn start_update(&mut self, job: JobId) {
        let last_old_version_attempt = self.last_start.map(|(attempt, _)| attempt);
        let is_in_progress = last_old_version_attempt.is_some();
        self.service_mut(job).update =
            RollingUpdate { last_old_version_attempt, is_in_progress, ..RollingUpdate::default() };
        self.hosts.excluded_by_job.remove(&job);
        self.hosts.excluded_by_task.retain(|task, _| task.job != job);
    }

    /// Lets services that were shut down start again, because reopened tasks may need them.
    pub(super) fn reopen_services(&mut self) {
        for service in self.services.values_mut() {
            service.shutdown_decision = None;
        }
    }

    /// Clears the decisions that ended the batch, because the user is running it again.
    pub(super) fn reset_for_rerun(&mut self) {
        self.is_halted = false;
        self.retries.clear();
        self.reopen_services();
    }

    fn service_mut(&mut self, job: JobId) -> &mut RecoveredService {
        self.services.entry(job).or_default()
    }
}
