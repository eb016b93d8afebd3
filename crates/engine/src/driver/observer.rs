//! The interface through which a front end follows a running batch.

use titan_manager::{Manager, StartedAttempt, TaskCounts, TaskLifecycle};
use titan_proto::time::Timestamp;
use titan_store::job_progress::JobList;
use titan_store::naming::TaskNaming;

use super::notification::Notification;
use super::totals::BatchTotals;

/// Receives the notifications and status updates of a running batch.
pub trait BatchObserver {
    /// Called for each event. An event of the manager is held until the entries that precede it are committed.
    fn on_notification(&mut self, notification: &Notification);

    /// Returns true if the observer wants a notification for every protocol message.
    fn traces_messages(&self) -> bool;

    /// Called ten times per second to display the manager's current state.
    fn on_refresh(&mut self, view: ManagerView<'_>);

    /// Updates the status that other processes read. Called before a request is acknowledged, so that the client never
    /// reads a stale status afterward.
    fn publish_status(&mut self, _view: ManagerView<'_>) {}
}

/// The current state of a manager, which can be ahead of the notifications that the observer has received.
#[derive(Clone, Copy)]
pub struct ManagerView<'a> {
    pub manager: &'a Manager,
    pub totals: &'a BatchTotals,
    pub(super) now: Timestamp,
    /// The attempts that the leader last listed as running, if `manager` only follows it.
    pub(super) leader_attempts: &'a [StartedAttempt],
}

impl ManagerView<'_> {
    /// Returns the running attempts, in no particular order.
    pub fn running_attempts(self) -> impl Iterator<Item = StartedAttempt> {
        self.manager.running_attempts(self.now).chain(self.unfinished_leader_attempts())
    }

    fn unfinished_leader_attempts(self) -> impl Iterator<Item = StartedAttempt> {
        self.leader_attempts.iter().copied().filter(|attempt| self.manager.is_pending(attempt.task))
    }

    /// Returns the progress of each job.
    pub fn jobs(self, naming: &TaskNaming) -> JobList {
        let mut counts: Vec<TaskCounts> = self.manager.job_counts();
        for attempt in self.unfinished_leader_attempts() {
            counts[attempt.task.job.0 as usize].add(TaskLifecycle::Running);
        }
        JobList::new(naming, &counts, &self.totals.counters, &|job| self.manager.dependency_wait(job))
    }
}
