//! Replaces replicas on unresponsive hosts, for services whose attempts may overlap.
//!
//! The replacement is a second attempt of the same task. If the original's host responds before the replacement is
//! ready, the replacement is stopped, so a brief network outage causes no restart. Otherwise the original is stopped.
//! While both attempts exist, each is called the *duplicate* of the other.

use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use crate::effect::WasteReason;
use crate::event::WorkerId;
use crate::worker::AttemptPhase;

impl Manager {
    /// Returns true if a live attempt is on a HEALTHY worker and is expected to keep running.
    pub(super) fn is_healthy_attempt(&self, attempt: AttemptId) -> bool {
        self.workers.is_on_healthy_worker(attempt) && !self.is_exiting(attempt)
    }

    /// Handles a worker that has become responsive again. For each of its replica attempts that has a duplicate, stops
    /// that duplicate. If the worker's own attempt is already exiting, stops that one instead.
    pub(super) fn stop_duplicate_replicas(&mut self, worker: WorkerId) {
        for (attempt, duplicate) in self.duplicates_on(worker) {
            self.stop_duplicate(if self.is_exiting(attempt) { attempt } else { duplicate });
        }
    }

    /// Stops the replacements on a newly unresponsive worker if their originals are also unresponsive, so that new
    /// replacements can start elsewhere.
    pub(super) fn stop_unresponsive_replacements(&mut self, worker: WorkerId) {
        for (attempt, duplicate) in self.duplicates_on(worker) {
            if !self.workers.is_on_healthy_worker(duplicate) {
                let task = self.workers.attempt(attempt).task;
                self.stop_duplicate(attempt);
                self.reschedule(task);
            }
        }
    }

    /// Stops the duplicate of an attempt that has reported ready. Returns false if the report must be ignored, because
    /// the attempt has a duplicate and is itself exiting.
    pub(super) fn try_keep_ready_attempt(&mut self, task: TaskId, attempt: AttemptId) -> bool {
        let Some(duplicate) = self.duplicate_attempt(task, attempt) else { return true };
        let should_keep = !self.is_exiting(attempt);
        if should_keep {
            self.stop_duplicate(duplicate);
        }
        should_keep
    }

    fn is_exiting(&self, attempt: AttemptId) -> bool {
        let assignment = self.workers.attempt(attempt);
        assignment.phase == AttemptPhase::Stopping || self.services.is_being_replaced(assignment.task.job, attempt)
    }

    fn duplicate_attempt(&self, task: TaskId, attempt: AttemptId) -> Option<AttemptId> {
        let other = self.jobs.state(task).live_attempts().find(|other| *other != attempt);
        let other = other?;
        let may_have_duplicate = self.services.contains(task.job) && self.jobs.allows_overlap(task);
        may_have_duplicate.then_some(other)
    }

    /// Returns the live replica attempts on a worker that have a duplicate, each paired with that duplicate.
    fn duplicates_on(&self, worker: WorkerId) -> Vec<(AttemptId, AttemptId)> {
        let live_attempts = self.workers[&worker].attempts.iter().copied().filter(|attempt| self.is_live(*attempt));
        live_attempts
            .filter_map(|attempt| Some((attempt, self.duplicate_attempt(self.workers.attempt(attempt).task, attempt)?)))
            .collect()
    }

    fn stop_duplicate(&mut self, attempt: AttemptId) {
        let assignment = *self.workers.attempt(attempt);
        self.jobs.remove_attempt(assignment.task, attempt);
        // The next manager must wait for the host of the remaining attempt, not for this attempt's host.
        self.record_attempt_dropped(attempt);
        self.report_cancellation(attempt, WasteReason::Superseded);
        self.workers.cancel(attempt, &mut self.effects);
        self.remove_replica_attempt(assignment.task, attempt);
    }
}
