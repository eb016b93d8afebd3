//! Replacing replicas on unreachable hosts, for services whose replicas may run twice.
//!
//! The replacement is a second attempt at the same task. The original keeps its place if its host responds before the replacement is
//! ready, so a short network outage restarts nothing. Either way, the surplus copy is stopped.

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::effect::Effect;
use crate::event::WorkerId;
use crate::worker::{Health, Phase};

impl Manager {
    /// Returns true if a task is a replica that may be started elsewhere while its host is silent.
    pub(super) fn may_be_replaced(&self, task: TaskId) -> bool {
        let is_running = self.services.all.get(&task.job).is_some_and(|service| !service.is_ending);
        is_running && self.may_run_twice(task) && self.may_begin(task) && !self.is_suspended(task)
    }

    /// Returns true if the worker of an attempt is HEALTHY.
    pub(super) fn is_heard(&self, attempt: AttemptId) -> bool {
        self.workers.get(self.attempts[&attempt].worker).is_some_and(|worker| worker.health == Health::Healthy)
    }

    /// Returns true if a live attempt is on a HEALTHY worker and is expected to keep running.
    pub(super) fn is_staying(&self, attempt: AttemptId) -> bool {
        self.is_heard(attempt) && !self.is_exiting(attempt)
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
            if !self.is_heard(other) {
                let task = self.attempts[&own].task;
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
        let held = &self.attempts[&attempt];
        held.phase == Phase::Stopping || self.is_leaving(held.task.job, attempt)
    }

    fn other_copy(&self, task: TaskId, attempt: AttemptId) -> Option<AttemptId> {
        let other = self.task(task).state.live().find(|other| *other != attempt);
        other.filter(|_| self.is_service(task.job) && self.may_run_twice(task))
    }

    /// Returns the live replicas of a worker that have a second copy, each with that copy.
    fn duplicates_on(&self, worker: WorkerId) -> Vec<(AttemptId, AttemptId)> {
        let live = self.workers[&worker].attempts.iter().copied().filter(|attempt| self.is_live(*attempt));
        live.filter_map(|own| Some((own, self.other_copy(self.attempts[&own].task, own)?))).collect()
    }

    fn stop_surplus(&mut self, attempt: AttemptId) {
        let held = self.attempts[&attempt];
        self.set_phase(attempt, Phase::Cancelling);
        self.detach(held.task, attempt);
        // The next manager must wait for the host of the remaining copy, not for this one.
        self.note_over(attempt);
        self.effects.push(Effect::Send { worker: held.worker, message: ToAgent::Cancel { attempt } });
        self.note_unready(held.task, attempt);
    }
}
