//! The retry state of tasks. A task that is waiting for its retry occupies no slot and blocks no other task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::failure::FailureReason;
use titan_proto::id::TaskId;
use titan_proto::message::JobPayload;
use titan_proto::time::Timestamp;

use super::jobs::{JobTable, Task};
use crate::event::{HostId, JobSpec};
use crate::journal::recovered::schedule::RecoveredSchedule;
use crate::saved_state::{AttemptInfo, SavedRetries, SavedState};

/// Default retry delay for a task whose process could not be started. The cause is often transient, such as a full
/// process table or an unavailable disk.
const SPAWN_FAILURE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Upper limit of the exponential backoff, unless the initial delay is longer.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Number of times that a task's inputs may change before this counts as a failure of the task.
pub(crate) const MAX_INPUT_CHANGES: u32 = 10;
/// Number of times that an expiring allocation may kill a task before the task fails.
const MAX_ALLOCATION_EXPIRIES: u32 = 2;

/// Returns the delay before a task is retried after this number of failures. `had_process` is true if the last attempt
/// started a process.
pub(crate) fn retry_delay(spec: &JobSpec, failure_count: u32, had_process: bool) -> Duration {
    let is_spawn_failure = !had_process && matches!(spec.work, JobPayload::Command(_));
    let initial_delay =
        spec.retry_delay.unwrap_or(if is_spawn_failure { SPAWN_FAILURE_RETRY_DELAY } else { Duration::ZERO });
    initial_delay
        .saturating_mul(2_u32.saturating_pow(failure_count.saturating_sub(1)))
        .min(MAX_RETRY_DELAY.max(initial_delay))
}

/// How a task's earlier attempts constrain its next one.
#[derive(Debug, Default, PartialEq, Eq)]
struct RetryState {
    /// Host on which the task last failed or was lost. Other hosts are preferred for the retry.
    avoided_host: Option<HostId>,
    /// Earliest time of the retry.
    retry_at: Option<Timestamp>,
    /// When the task last failed under this manager.
    failed_at: Option<Timestamp>,
    /// The last attempt that failed.
    last_failure: Option<AttemptInfo>,
    /// Hosts that cannot run the task, each with the reason that it reported. Exclusions are permanent.
    excluded_hosts: BTreeMap<HostId, FailureReason>,
    /// Number of times that the task's inputs had changed when an attempt was about to start.
    input_changes: u32,
    /// Number of times that the task was running when its worker's allocation expired.
    allocation_expiries: u32,
}

/// The retry state of unfinished tasks. Invariant: a task in `delayed` is keyed by its `retry_at` time.
#[derive(Debug, Default)]
pub(crate) struct RetryTracker {
    states: BTreeMap<TaskId, RetryState>,
    /// Tasks that are waiting for their retry time.
    delayed: BTreeSet<(Timestamp, TaskId)>,
    /// The host on which each task became FAILED, until the task runs again at the user's request.
    failed_hosts: BTreeMap<TaskId, HostId>,
    /// When the user last asked to run FAILED tasks again, or when this manager restored the first of them.
    reopened_at: Timestamp,
}

impl RetryTracker {
    /// Records a failure that the task caused. The retry avoids the attempt's host.
    pub(crate) fn record_failure(&mut self, attempt: AttemptInfo, retry_at: Option<Timestamp>, now: Timestamp) {
        let state = self.state_mut(attempt.task);
        state.failed_at = Some(now);
        state.avoided_host = Some(attempt.host);
        state.last_failure = Some(attempt);
        state.retry_at = retry_at;
    }

    /// Records a failure that the host caused. If `exclusion_reason` is set, the host is excluded for this task.
    pub(crate) fn record_host_failure(&mut self, attempt: AttemptInfo, exclusion_reason: Option<&FailureReason>) {
        let state = self.state_mut(attempt.task);
        state.last_failure = Some(attempt);
        state.excluded_hosts.extend(exclusion_reason.map(|reason| (attempt.host, reason.clone())));
    }

    /// Records that a running attempt of the task was adopted from a previous manager. This clears the exclusion of the
    /// attempt's host, and any retry delay.
    pub(crate) fn record_adoption(&mut self, task: TaskId, host: HostId) {
        if let Some(state) = self.states.get_mut(&task) {
            state.excluded_hosts.remove(&host);
            state.retry_at = None;
        }
    }

    /// Records that a task's input files changed before it could start. Returns true if it may start again without
    /// using up a retry. The limit keeps a task from restarting forever while its inputs are being written
    /// continuously.
    pub(crate) fn record_input_change(&mut self, task: TaskId) -> bool {
        let state = self.state_mut(task);
        state.input_changes += 1;
        state.input_changes < MAX_INPUT_CHANGES
    }

    /// Records that an expiring allocation killed a task.
    pub(crate) fn record_allocation_expiry(&mut self, task: TaskId) {
        self.state_mut(task).allocation_expiries += 1;
    }

    pub(crate) fn has_expired_too_often(&self, task: TaskId) -> bool {
        self.states.get(&task).is_some_and(|state| state.allocation_expiries >= MAX_ALLOCATION_EXPIRIES)
    }

    pub(crate) fn failed_at(&self, task: TaskId) -> Option<Timestamp> {
        self.states.get(&task)?.failed_at
    }

    /// Sets or clears the host on which a task became FAILED.
    pub(crate) fn set_failed_host(&mut self, task: TaskId, host: Option<HostId>) {
        match host {
            Some(host) => self.failed_hosts.insert(task, host),
            None => self.failed_hosts.remove(&task),
        };
    }

    /// Returns the host on which a task became FAILED, and when the user asked to run it again.
    pub(crate) fn failed_host(&self, task: TaskId) -> Option<(HostId, Timestamp)> {
        Some((*self.failed_hosts.get(&task)?, self.reopened_at))
    }

    /// Records that the user has asked to run FAILED tasks again.
    pub(crate) fn record_reopening(&mut self, now: Timestamp) {
        self.reopened_at = now;
    }

    pub(crate) fn restore_failed_hosts(&mut self, schedule: &mut RecoveredSchedule, now: Timestamp) {
        self.failed_hosts.append(&mut schedule.failed_hosts);
        self.reopened_at = now;
    }

    pub(crate) fn avoid_host(&mut self, task: TaskId, host: HostId) {
        self.state_mut(task).avoided_host = Some(host);
    }

    pub(crate) fn avoided_host(&self, task: TaskId) -> Option<HostId> {
        self.states.get(&task)?.avoided_host
    }

    /// Returns the hosts that cannot run a task, each with the reason.
    pub(crate) fn excluded_hosts(&self, task: TaskId) -> Option<&BTreeMap<HostId, FailureReason>> {
        self.states.get(&task).map(|state| &state.excluded_hosts)
    }

    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.states.contains_key(&task)
    }

    /// Removes the state of a task, which must not be delayed. Returns its last failed attempt.
    pub(crate) fn remove(&mut self, task: TaskId) -> Option<AttemptInfo> {
        self.states.remove(&task)?.last_failure
    }

    /// Delays a task if it has a retry time. Returns true in that case.
    pub(crate) fn try_delay(&mut self, task: TaskId) -> bool {
        self.delay_key(task).map(|key| self.delayed.insert(key)).is_some()
    }

    pub(crate) fn cancel_delay(&mut self, task: TaskId) {
        if let Some(key) = self.delay_key(task) {
            self.delayed.remove(&key);
        }
    }

    pub(crate) fn is_delayed(&self, task: TaskId) -> bool {
        self.delay_key(task).is_some_and(|key| self.delayed.contains(&key))
    }

    /// Returns the delayed tasks with their retry times, earliest first.
    pub(crate) fn delayed(&self) -> &BTreeSet<(Timestamp, TaskId)> {
        &self.delayed
    }

    /// Removes and returns a task whose retry is due.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<TaskId> {
        let &(_, task) = self.delayed.first().filter(|(retry_at, _)| *retry_at <= now)?;
        self.delayed.pop_first();
        self.state_mut(task).retry_at = None;
        Some(task)
    }

    pub(crate) fn take_delayed(&mut self) -> impl Iterator<Item = TaskId> + use<> {
        std::mem::take(&mut self.delayed).into_iter().map(|(_, task)| task)
    }

    /// Returns a task's counters and remaining retry delay, for the journal.
    pub(crate) fn saved_state(&self, task: TaskId, jobs: &JobTable, now: Timestamp) -> SavedState {
        let Task { attempt_count, failures, losses, .. } = jobs[task];
        let RetryState {
            avoided_host,
            retry_at,
            last_failure,
            input_changes,
            allocation_expiries,
            excluded_hosts: _,
            failed_at: _,
        } = *self.states.get(&task).unwrap_or(&RetryState::default());
        let finished_attempts = attempt_count.saturating_sub(jobs.state(task).live_attempts().count() as u32);
        let remaining_delay = retry_at.map_or(Duration::ZERO, |retry_at| retry_at.since(now));
        let state = SavedRetries {
            finished_attempts,
            failures,
            losses,
            input_changes,
            allocation_expiries,
            avoided_host,
            last_failure,
            remaining_delay,
        };
        SavedState::Retries { task, state: Box::new(state) }
    }

    /// Restores the state from [`RetryTracker::saved_state`], along with the task's excluded hosts.
    pub(crate) fn restore(
        &mut self,
        task: TaskId,
        jobs: &mut JobTable,
        schedule: &mut RecoveredSchedule,
        now: Timestamp,
    ) {
        let Some((saved, saved_at)) = schedule.retries.remove(&task) else { return };
        let excluded_hosts = schedule.hosts.excluded_by_task.remove(&task).unwrap_or_default();
        let SavedRetries {
            losses,
            input_changes,
            allocation_expiries,
            avoided_host,
            last_failure,
            remaining_delay,
            ..
        } = saved;
        let retry_at = Some(saved_at.min(now) + remaining_delay).filter(|retry_at| *retry_at > now);
        jobs[task].losses = losses;
        let state = RetryState {
            avoided_host,
            retry_at,
            failed_at: None,
            last_failure,
            excluded_hosts,
            input_changes,
            allocation_expiries,
        };
        if state != RetryState::default() {
            self.states.insert(task, state);
        }
    }

    fn delay_key(&self, task: TaskId) -> Option<(Timestamp, TaskId)> {
        Some((self.states.get(&task)?.retry_at?, task))
    }

    fn state_mut(&mut self, task: TaskId) -> &mut RetryState {
        self.states.entry(task).or_default()
    }
}
