//! The scheduling state in a journal: timers, retry counters, host faults and the state of services.

use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::service::Endpoint;
use titan_proto::time::Timestamp;

use crate::effect::{Record, TaskEnd};
use crate::event::HostId;
use crate::pace::Pace;
use crate::saved::{Saved, SavedFaults, SavedRetries};
use crate::status::Lifecycle;

/// The latest value of each piece. A timestamp beside a value is the time of its entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PastSchedule {
    /// The newest attempt that was given to a host.
    pub(crate) last_start: Option<(AttemptId, Timestamp)>,
    pub(crate) running_since: SortedMap<AttemptId, Timestamp>,
    pub(crate) retries: SortedMap<TaskId, (SavedRetries, Timestamp)>,
    /// The last failure of each task that has not completed, by job and index. The log does not say which jobs are services.
    pub(crate) last_failures: SortedMap<JobId, SortedMap<u32, String>>,
    pub(crate) is_halted: bool,
    pub(crate) is_interrupted: bool,
    pub(crate) paces: SortedMap<JobId, Pace>,
    /// The index of the task of each job that failed first.
    pub(crate) first_failed: SortedMap<JobId, u32>,
    pub(crate) hosts: PastHosts,
    pub(crate) services: SortedMap<JobId, PastService>,
}

/// The problems of hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PastHosts {
    pub(crate) faults: SortedMap<HostId, (SavedFaults, Timestamp)>,
    pub(crate) excluded_by_task: SortedMap<TaskId, SortedMap<HostId, String>>,
    pub(crate) excluded_by_job: SortedMap<JobId, SortedMap<HostId, String>>,
}

/// A service. Its maps are indexed by replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PastService {
    pub(crate) endpoints: SortedMap<u32, Endpoint>,
    pub(crate) ready_since: SortedMap<u32, (AttemptId, Timestamp)>,
    pub(crate) update: Update,
    /// Set once it is shutting down permanently; true if its replicas complete.
    pub(crate) is_retired: Option<bool>,
}

/// The update state of a service. Attempt ids only grow, so one id separates the outdated attempts from the rest, including attempts on
/// agents that have not reconnected yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Update {
    /// Attempts up to and including this one run an older version of the service.
    pub(crate) last_before_change: Option<AttemptId>,
    /// Attempts up to and including this one were given an address that is no longer valid.
    pub(crate) last_before_move: Option<AttemptId>,
    /// Replicas that may run an older version on an agent that is not connected. The manager derives them.
    pub(crate) unreached: SortedSet<TaskId>,
    /// True from a change until all replicas are ready with the new version.
    pub(crate) is_unfinished: bool,
    /// Why the new version last failed, by replica. Any entry stops the update.
    pub(crate) failures: SortedMap<u32, String>,
    /// Suspended replicas, each with the reason that it fails with if no change comes.
    pub(crate) suspended: SortedMap<u32, String>,
}

impl Update {
    pub(crate) fn is_old_version(&self, attempt: AttemptId) -> bool {
        Some(attempt) <= self.last_before_change
    }

    pub(crate) fn is_outdated(&self, attempt: AttemptId) -> bool {
        Some(attempt) <= self.last_before_change.max(self.last_before_move)
    }
}

impl PastSchedule {
    pub(super) fn add(&mut self, record: &Record, at: Timestamp) {
        if let Some(attempt) = record.ended_attempt() {
            self.running_since.remove(&attempt);
        }
        match record {
            Record::Saved(saved) => self.add_saved(saved.clone(), at),
            // An adoption repeats this record for an older attempt.
            Record::Given { task, attempt, .. } if self.last_start.is_none_or(|(last, _)| *attempt > last) => {
                self.last_start = Some((*attempt, at));
                if let Some((retries, _)) = self.retries.get_mut(task) {
                    retries.wait = Duration::ZERO;
                }
            }
            Record::AttemptFailed { task, attempt, reason, .. } => {
                self.last_failures.entry(task.job).or_default().insert(task.index, reason.clone());
                let Some(PastService { update, .. }) = self.services.get_mut(&task.job) else { return };
                if update.last_before_change.is_some_and(|last| *attempt > last) {
                    update.failures.insert(task.index, reason.clone());
                }
            }
            Record::Ended { end, summary } => self.add_end(end, summary.map_or(0, |summary| summary.compute_us)),
            _ => {}
        }
    }

    fn add_saved(&mut self, saved: Saved, at: Timestamp) {
        match saved {
            Saved::Running { attempt, elapsed } => drop(self.running_since.insert(attempt, at - elapsed)),
            Saved::Retries { task, state } => drop(self.retries.insert(task, (*state, at))),
            Saved::TaskExcluded { task, host, reason } => {
                self.hosts.excluded_by_task.entry(task).or_default().insert(host, reason);
            }
            Saved::JobExcluded { job, host, reason } => {
                self.hosts.excluded_by_job.entry(job).or_default().insert(host, reason);
            }
            Saved::Faults { host, state } => drop(self.hosts.faults.insert(host, (state, at))),
            Saved::Halted => self.is_halted = true,
            Saved::Interrupted => {
                self.is_interrupted = true;
                // The user may fix the cause of a failure, and then expects the retry at once.
                self.retries.values_mut().for_each(|(retries, _)| retries.wait = Duration::ZERO);
            }
            Saved::Ready { task, attempt, endpoint } => {
                let service = self.service(task.job);
                service.endpoints.insert(task.index, endpoint);
                service.ready_since.insert(task.index, (attempt, at));
            }
            Saved::Outdated { job, last } => self.service(job).update.last_before_move = Some(last),
            Saved::Suspended { task, reason } => {
                self.service(task.job).update.suspended.insert(task.index, reason);
            }
            Saved::Updated { job } => self.service(job).update.is_unfinished = false,
            Saved::ShutDown { job, is_retired } => self.service(job).is_retired = Some(is_retired),
        }
    }

    fn add_end(&mut self, &TaskEnd { task, state, .. }: &TaskEnd, compute_us: u64) {
        // A task that an interruption has cancelled continues when the batch is resumed.
        if state != Lifecycle::Cancelled {
            self.retries.remove(&task);
            self.hosts.excluded_by_task.remove(&task);
        }
        if let (Lifecycle::Completed, Some(failures)) = (state, self.last_failures.get_mut(&task.job)) {
            failures.remove(&task.index);
        }
        if state == Lifecycle::Failed {
            self.first_failed.entry(task.job).or_insert_with(|| task.index);
        }
        if compute_us > 0 {
            self.paces.entry(task.job).or_default().add(Duration::from_micros(compute_us));
        }
        if let Some(service) = self.services.get_mut(&task.job) {
            service.endpoints.remove(&task.index);
            service.update.suspended.remove(&task.index);
        }
    }

    /// Starts a rolling update, which outdates all attempts so far.
    pub(super) fn change_service(&mut self, job: JobId) {
        let last_before_change = self.last_start.map(|(attempt, _)| attempt);
        let is_unfinished = last_before_change.is_some();
        self.service(job).update = Update { last_before_change, is_unfinished, ..Update::default() };
        self.hosts.excluded_by_job.remove(&job);
        self.hosts.excluded_by_task.retain(|task, _| task.job != job);
    }

    /// Lets services start again, because tasks that had finished may need them.
    pub(super) fn reopen_services(&mut self) {
        self.services.values_mut().for_each(|service| service.is_retired = None);
    }

    /// Forgets the decisions that ended the batch, because the user runs it again.
    pub(super) fn restart(&mut self) {
        self.is_halted = false;
        self.retries.clear();
        self.reopen_services();
    }

    fn service(&mut self, job: JobId) -> &mut PastService {
        self.services.entry(job).or_default()
    }
}
