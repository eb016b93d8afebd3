//! Replacing replicas on unreachable hosts, for services whose replicas may run twice.
//!
//! The replacement is a second attempt at the same task. The original keeps its place if its host responds before the replacement is
//! ready, so a short network outage restarts nothing. Either way, the surplus copy is stopped.

use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use crate::event::WorkerId;
use crate::worker::Phase;

impl Manager {
    /// Returns true if a live attempt is on a HEALTHY worker and is expected to keep running.
    pub(super) fn is_staying(&self, attempt: AttemptId) -> bool {
        self.workers.is_heard(attempt) && !self.is_exiting(attempt)
    }

    /// Leaves one copy of each replica on a worker that responds again.
    pub(super) fn stop_replacements_of(&mut self, worker: WorkerId) {
        for (own, other) in self.duplicates_on(worker) {
            self.stop_surplus(if self.is_exiting(own) { own } else { other });
        }
    }

    /// Gives up replacements on a worker that has fallen silent too, so that another replacement can start.
    pub(super) fn stop_silent_replacements(&mut self, worker: WorkerId) {
        for (own, other) in self.duplicates_on(worker) {
            if !self.workers.is_heard(other) {
                let task = self.workers.attempt(own).task;
                self.stop_surplus(own);
                self.wait_again(task);
            }
        }
    }

    /// Stops the other copy of a replica that reports ready. Returns false if the report is void, because this copy is the one exiting.
    pub(super) fn keep_ready_copy(&mut self, task: TaskId, attempt: AttemptId) -> bool {
        let Some(other) = self.other_copy(task, attempt) else { return true };
        let is_kept = !self.is_exiting(attempt);
        if is_kept {
            self.stop_surplus(other);
        }
        is_kept
    }

    fn is_exiting(&self, attempt: AttemptId) -> bool {
        let held = self.workers.attempt(attempt);
        held.phase == Phase::Stopping || self.services.is_leaving(held.task.job, attempt)
    }

    fn other_copy(&self, task: TaskId, attempt: AttemptId) -> Option<AttemptId> {
        let other = self.jobs.state(task).live().find(|other| *other != attempt);
        other.filter(|_| self.services.contains(task.job) && self.jobs.may_run_twice(task))
    }

    /// Returns the live replicas of a worker that have a second copy, each with that copy.
    fn duplicates_on(&self, worker: WorkerId) -> Vec<(AttemptId, AttemptId)> {
        let live = self.workers[&worker].attempts.iter().copied().filter(|attempt| self.is_live(*attempt));
        live.filter_map(|own| Some((own, self.other_copy(self.workers.attempt(own).task, own)?))).collect()
    }

    fn stop_surplus(&mut self, attempt: AttemptId) {
        let held = *self.workers.attempt(attempt);
        self.jobs.remove_attempt(held.task, attempt);
        // The next manager must wait for the host of the remaining copy, not for this one.
        self.note_over(attempt);
        self.workers.cancel(attempt, &mut self.effects);
        self.note_unready(held.task, attempt);
    }
}
