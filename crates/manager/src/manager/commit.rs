//! Commits the output files of successful tasks: the files are extracted from the stored result to their destinations.
//!
//! A task becomes COMPLETED only after its commit, so that dependent tasks can read the files.

use std::time::Duration;

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use crate::effect::{AcceptedResult, ManagerEffect, ManagerRecord, ManagerReport};

impl Manager {
    /// Starts committing a task's output files. The result is already stored, so the task no longer needs a worker.
    pub(super) fn start_commit(&mut self, result: AcceptedResult) {
        let task = result.task;
        let previous_state = self.jobs.start_commit(result);
        self.unschedule_task(task, previous_state, Some(result.attempt));
        self.effects.push(ManagerEffect::Record(ManagerRecord::ResultAccepted(result)));
        self.effects.push(ManagerEffect::Commit { task });
    }

    /// Completes a task whose commit has finished, or fails it if `error` is set.
    pub(super) fn on_committed(&mut self, task: TaskId, error: Option<FailureReason>) {
        let Some(&result) = self.jobs.commits().get(&task) else { return };
        let Some(reason) = error else { return self.complete_task(result) };
        let AcceptedResult { host, process, .. } = result;
        // A failed commit is not retried, so report the attempt as the task's last one.
        let attempt_number = self.jobs[task].failures + 1;
        let retry_after = Duration::ZERO;
        let report = ManagerReport::AttemptFailed {
            task,
            host,
            reason: reason.to_string(),
            attempt_number,
            max_attempts: attempt_number,
            retry_after,
            process,
        };
        self.effects.push(ManagerEffect::Report(report));
        self.fail_task(task, reason, Some(result.into()));
    }

    /// Cancels a committing task without journaling the cancellation, so that the next manager retries the commit.
    pub(super) fn on_commit_aborted(&mut self, task: TaskId) {
        if self.jobs.commits().contains_key(&task) {
            self.halt_if_multiple_jobs();
            self.cancel_task(task, None);
            // Drop the journal record that `cancel_task` has just emitted.
            self.effects.retain(|effect| match effect {
                ManagerEffect::Record(ManagerRecord::TaskFinished { outcome, .. }) => outcome.task != task,
                _ => true,
            });
        }
    }

    /// Cancels the task of an attempt whose result could not be stored, so that the error does not count as a failure
    /// of the task.
    pub(super) fn on_store_failed(&mut self, attempt: AttemptId) {
        if let Some(assignment) = self
            .workers
            .attempts()
            .get(&attempt)
            .filter(|assignment| assignment.phase.is_live() && !self.services.contains(assignment.task.job))
        {
            let task = assignment.task;
            self.halt_if_multiple_jobs();
            self.on_cancel_task(task, None);
        }
    }

    /// Halts the batch if it has several jobs. Called before a task is cancelled because of a local error: the other
    /// jobs would otherwise treat the task as finished, so dependent tasks would start, and services would shut down.
    fn halt_if_multiple_jobs(&mut self) {
        if self.jobs.ids().len() > 1 {
            self.on_halt();
        }
    }

    /// Ends the batch immediately. All unfinished tasks are cancelled, including those that are being committed.
    pub(super) fn on_abandon(&mut self) {
        // If this manager only follows a leader and has received every result, it finishes normally, even if the
        // leader's final notification never arrives.
        let counts = self.jobs.counts();
        if self.config.is_follower && self.jobs.have_all_finished(self.is_stopping()) && counts.cancelled == 0 {
            self.shutdown.record_leader_finish(self.shutdown.finish_reason(&self.config, counts));
        }
        self.recovery.stop_awaiting_all();
        self.on_cancel();
        for worker in self.workers.ids_where(|_| true) {
            self.on_session_lost(worker, /* is_dead */ true);
        }
        while let Some((&task, _)) = self.jobs.commits().first_key_value() {
            self.cancel_task(task, None);
        }
    }
}
