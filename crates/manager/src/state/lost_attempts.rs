//! The attempts of lost workers. Their agents may have stored their results, which the next agent on the host offers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::time::Timestamp;

use crate::event::HostId;

/// An attempt whose worker was lost. The part of its result that has arrived stays stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LostAttempt {
    pub(crate) attempt: AttemptId,
    pub(crate) host: HostId,
    pub(crate) was_running: bool,
    /// Whether the manager's own absence may have caused the loss. If so, it counts as a crash only once the host has
    /// reported without the attempt.
    pub(crate) may_be_managers_fault: bool,
}

/// The lost attempt of each task that has neither started again nor finished.
#[derive(Debug, Default)]
pub(crate) struct LostAttempts {
    by_task: BTreeMap<TaskId, LostAttempt>,
    /// The tasks that may have side effects, and whose last attempt had started but has no known outcome.
    unknown_effects: BTreeSet<TaskId>,
    /// The tasks of each host that were released for a rerun while no host responded.
    cut_off: BTreeMap<HostId, BTreeSet<TaskId>>,
    /// Until this time, hosts are expected to reconnect, because the manager has just regained contact with the first.
    hosts_expected_until: Timestamp,
    /// When any host was last heard from, or else when the manager started.
    last_contact: Timestamp,
    /// The time that the machine has slept since `last_contact`, which the manager's clock does not include.
    slept_since_contact: Duration,
}

impl LostAttempts {
    /// Adds an attempt, and returns the task's previous one.
    pub(crate) fn insert(&mut self, task: TaskId, lost_attempt: LostAttempt) -> Option<LostAttempt> {
        self.by_task.insert(task, lost_attempt)
    }

    pub(crate) fn remove(&mut self, task: TaskId) -> Option<LostAttempt> {
        self.by_task.remove(&task)
    }

    pub(crate) fn take_on_host(&mut self, host: HostId) -> Vec<(TaskId, LostAttempt)> {
        self.cut_off.remove(&host);
        self.by_task.extract_if(.., |_, lost_attempt| lost_attempt.host == host).collect()
    }

    pub(crate) fn contains(&self, task: TaskId, attempt: AttemptId, host: HostId) -> bool {
        self.by_task.get(&task).is_some_and(|lost_attempt| (lost_attempt.attempt, lost_attempt.host) == (attempt, host))
    }

    pub(crate) fn contains_attempt(&self, attempt: AttemptId) -> bool {
        self.by_task.values().any(|lost_attempt| lost_attempt.attempt == attempt)
    }

    /// Records that tasks were released for a rerun while no host responded.
    pub(crate) fn record_cut_off(&mut self, host: HostId, tasks: impl IntoIterator<Item = TaskId>) {
        self.cut_off.entry(host).or_default().extend(tasks);
    }

    pub(crate) fn take_cut_off(&mut self) -> BTreeMap<HostId, BTreeSet<TaskId>> {
        std::mem::take(&mut self.cut_off)
    }

    pub(crate) fn take_cut_off_on(&mut self, host: HostId) -> BTreeSet<TaskId> {
        self.cut_off.remove(&host).unwrap_or_default()
    }

    pub(crate) fn record_contact(&mut self, now: Timestamp) {
        self.last_contact = now;
        self.slept_since_contact = Duration::ZERO;
    }

    pub(crate) fn record_sleep(&mut self, duration: Duration) {
        self.slept_since_contact += duration;
    }

    /// Returns for how long no host has been heard from.
    pub(crate) fn silence(&self, now: Timestamp) -> Duration {
        now.since(self.last_contact) + self.slept_since_contact
    }

    pub(crate) fn expect_hosts_until(&mut self, deadline: Timestamp) {
        self.hosts_expected_until = deadline;
    }

    pub(crate) fn expects_hosts_back(&self, now: Timestamp) -> bool {
        now < self.hosts_expected_until
    }

    pub(crate) fn record_unknown_effects(&mut self, task: TaskId) {
        self.unknown_effects.insert(task);
    }

    /// Returns true, once, if [`Self::record_unknown_effects`] was called for a task.
    pub(crate) fn take_unknown_effects(&mut self, task: TaskId) -> bool {
        self.unknown_effects.remove(&task)
    }
}
