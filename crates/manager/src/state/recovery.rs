//! The journaled state of previous managers, and the progress of adopting (taking over) their running attempts.
//!
//! A resumed batch submits its jobs and tasks to the new manager again. Their state is restored as they are
//! resubmitted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::effect::{FinishReason, TaskOutcome};
use crate::event::{HostId, JobSpec};
use crate::journal::RecoveredState;
use crate::journal::recovered::schedule::RecoveredSchedule;
use crate::journal::recovered::{JournalLoss, RecoveredTask};

/// What remains of the previous manager.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PreviousManager {
    /// The batch is new.
    #[default]
    None,
    /// Only its journal remains.
    JournalOnly,
    /// Its agents may still be running.
    AgentsRunning,
}

/// The journaled state that has not been restored yet, and the progress of adoption.
///
/// Each value is removed when it is restored, so it is applied only once. The manager waits for hosts to reconnect only
/// if the previous manager left its agents running.
#[derive(Debug, Default)]
pub(crate) struct RecoveryTracker {
    previous_manager: PreviousManager,
    tasks: BTreeMap<TaskId, RecoveredTask>,
    /// Failures whose tasks the user retried before the failure was reported.
    superseded_failures: BTreeMap<TaskId, TaskOutcome>,
    schedule: RecoveredSchedule,
    /// Attempts that may be running, oldest first, for tasks that have not been resubmitted yet.
    journaled_attempts: BTreeMap<TaskId, Vec<(AttemptId, HostId)>>,
    /// Hosts that may be running any task, because the journal may be missing assignments.
    uncertain_hosts: BTreeSet<HostId>,
    losses: Vec<JournalLoss>,
    /// Attempts of unknown tasks that are being stopped, on the hosts that have no other attempts to account for.
    stopping_unknown_attempts: BTreeMap<HostId, BTreeSet<AttemptId>>,
    /// Attempts whose outcomes are already journaled, although they did not finish their tasks.
    accounted_attempts: BTreeSet<AttemptId>,
    /// Tasks whose restored attempt count already includes their latest attempt, which may yet be adopted.
    counted_tasks: BTreeSet<TaskId>,
    /// Hosts whose agents are expected to reconnect, and have not reported their attempts yet.
    awaited_hosts: BTreeSet<HostId>,
    /// Set during the adoption phase. After this time, the remaining hosts count as unresponsive.
    adoption_deadline: Option<Timestamp>,
}

impl RecoveryTracker {
    pub(crate) fn new(recovered: RecoveredState, is_follower: bool) -> Self {
        let RecoveredState { tasks, superseded_failures, .. } = recovered;
        let mut recovery =
            Self { previous_manager: PreviousManager::JournalOnly, tasks, superseded_failures, ..Self::default() };
        // A follower only replays the leader's records, so it needs no scheduling state.
        if is_follower {
            return recovery;
        }
        if recovered.may_have_running_agents
            && recovered.previous_finish_reason.is_none_or(|reason| reason == FinishReason::NoWorkers)
        {
            recovery.previous_manager = PreviousManager::AgentsRunning;
        }
        for (attempt, (task, host)) in recovered.assigned_attempts {
            recovery.expect_attempt(task, attempt, host);
        }
        let hosts = (0..recovered.host_names.len() as u32).map(HostId);
        let uncertain_hosts = hosts
            .filter(|host| recovered.may_be_missing_assignments && !recovered.controls.dead_hosts.contains(host))
            .collect();
        let is_counted = |task: &TaskId| recovery.tasks.get(task).is_some_and(|task| task.is_latest_attempt_counted);
        Self {
            counted_tasks: recovery.journaled_attempts.keys().copied().filter(is_counted).collect(),
            schedule: recovered.schedule,
            uncertain_hosts,
            losses: recovered.losses,
            accounted_attempts: recovered.accounted_attempts,
            ..recovery
        }
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.previous_manager != PreviousManager::None
    }

    /// Returns the journaled scheduling state, from which each component takes its own values.
    ///
    /// Callers must clamp journaled timestamps to the current time. The previous manager's clock may have been ahead,
    /// which must not lengthen a delay.
    pub(crate) fn schedule_mut(&mut self) -> &mut RecoveredSchedule {
        &mut self.schedule
    }

    /// Returns true if tasks that have not been resubmitted yet may have journaled state or running attempts.
    pub(crate) fn may_have_unrestored_tasks(&self) -> bool {
        !self.tasks.is_empty() || !self.journaled_attempts.is_empty() || !self.uncertain_hosts.is_empty()
    }

    pub(crate) fn take_tasks(&mut self, tasks: Range<TaskId>) -> Vec<(TaskId, RecoveredTask)> {
        self.tasks.extract_if(tasks, |_, _| true).collect()
    }

    pub(crate) fn take_superseded_failure(&mut self, task: TaskId) -> Option<TaskOutcome> {
        self.superseded_failures.remove(&task)
    }

    pub(crate) fn take_attempts(&mut self, tasks: Range<TaskId>) -> Vec<(TaskId, Vec<(AttemptId, HostId)>)> {
        self.journaled_attempts.extract_if(tasks, |_, _| true).collect()
    }

    /// Records an attempt that may still be running when its task is resubmitted.
    pub(crate) fn expect_attempt(&mut self, task: TaskId, attempt: AttemptId, host: HostId) {
        self.journaled_attempts.entry(task).or_default().push((attempt, host));
    }

    pub(crate) fn add_job(&mut self, job: JobId, spec: &JobSpec) {
        for loss in &mut self.losses {
            loss.add_job(job, spec);
        }
    }

    /// Returns true if an attempt may have had other values or inputs than its task has now.
    pub(crate) fn is_stale(&self, attempt: AttemptId, task: TaskId) -> bool {
        self.losses.iter().any(|loss| loss.is_stale(attempt, task))
    }

    /// Records that a host is clean once these attempts have stopped.
    pub(crate) fn set_stopping_unknown_attempts(&mut self, host: HostId, attempts: BTreeSet<AttemptId>) {
        self.stopping_unknown_attempts.insert(host, attempts);
    }

    /// Returns true if this was the last attempt of an unknown task that the host had to stop.
    pub(crate) fn record_unknown_attempt_stopped(&mut self, host: HostId, attempt: AttemptId) -> bool {
        let Some(attempts) = self.stopping_unknown_attempts.get_mut(&host) else { return false };
        let was_stopping = attempts.remove(&attempt);
        was_stopping && attempts.is_empty()
    }

    /// Returns a service's replicas that have a journaled attempt from before the service's latest update.
    pub(crate) fn outdated_replicas(&self, job: JobId) -> BTreeSet<TaskId> {
        let last_old_attempt =
            self.schedule.services.get(&job).and_then(|service| service.update.last_old_version_attempt);
        let job_tasks = self.journaled_attempts.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        let outdated_tasks =
            job_tasks.filter(|(_, attempts)| attempts.iter().any(|(attempt, _)| Some(*attempt) <= last_old_attempt));
        outdated_tasks.map(|(task, _)| *task).collect()
    }

    pub(crate) fn uncertain_hosts(&self) -> &BTreeSet<HostId> {
        &self.uncertain_hosts
    }

    /// Records that the outcome of a previous manager's attempt was applied. A later agent may offer it again.
    pub(crate) fn mark_accounted_for(&mut self, attempt: AttemptId) {
        self.accounted_attempts.insert(attempt);
    }

    pub(crate) fn is_accounted_for(&self, attempt: AttemptId) -> bool {
        self.accounted_attempts.contains(&attempt)
    }

    /// Returns true, once, if a previous manager has counted the task's latest attempt.
    pub(crate) fn take_counted(&mut self, task: TaskId) -> bool {
        self.counted_tasks.remove(&task)
    }

    /// Starts waiting for a host to report its attempts, if the previous manager left its agents running.
    pub(crate) fn start_awaiting(&mut self, host: HostId) {
        self.awaited_hosts.extend((self.previous_manager == PreviousManager::AgentsRunning).then_some(host));
    }

    pub(crate) fn stop_awaiting(&mut self, host: HostId) {
        self.awaited_hosts.remove(&host);
    }

    pub(crate) fn awaits(&self, host: HostId) -> bool {
        self.awaited_hosts.contains(&host)
    }

    /// Stops waiting for all hosts, so that the tasks that were waiting for them can be cancelled.
    pub(crate) fn stop_awaiting_all(&mut self) {
        self.awaited_hosts.clear();
    }

    /// Discards the journaled attempts of a host, because its actual state is now known.
    pub(crate) fn forget_host(&mut self, host: HostId) {
        self.uncertain_hosts.remove(&host);
        self.journaled_attempts.retain(|_, attempts| {
            attempts.retain(|(_, other_host)| *other_host != host);
            !attempts.is_empty()
        });
    }

    /// Starts the adoption phase, if the previous manager left its agents running.
    pub(crate) fn start_adoption(&mut self, deadline: Timestamp) {
        self.adoption_deadline = (self.previous_manager == PreviousManager::AgentsRunning).then_some(deadline);
    }

    /// Returns true during the adoption phase. It lasts until the attempts on the awaited hosts are adopted, and the
    /// outcomes that their agents had buffered are processed.
    pub(crate) fn is_adopting(&self) -> bool {
        self.adoption_deadline.is_some()
    }

    /// Ends the adoption phase if it is complete or has timed out, and returns true if so.
    pub(crate) fn finish_adoption(&mut self, is_complete: bool, now: Timestamp) -> bool {
        self.adoption_deadline.take_if(|deadline| is_complete || now >= *deadline).is_some()
    }
}
