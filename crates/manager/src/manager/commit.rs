//! Tasks that have run well and whose files are being put in their places. They are COMPLETED only when the files are
//! there, so that tasks that wait for them find the files.

use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use crate::effect::{Effect, Kept, Record, Report};
use crate::task::TaskState;

impl Manager {
    /// Has the files of a task put in their places. The attempt's result is kept, and its worker is done with it.
    pub(super) fn commit(&mut self, kept: Kept) {
        let task = kept.task;
        self.leave_workers(task, TaskState::Committing, Some(kept.attempt));
        self.commits.insert(task, kept);
        self.effects.push(Effect::Record(Record::Kept(kept)));
        self.effects.push(Effect::Commit { task });
    }

    pub(super) fn on_committed(&mut self, task: TaskId, problem: Option<String>) {
        let Some(kept) = self.commits.remove(&task) else { return };
        let Some(reason) = problem else { return self.complete(kept) };
        let Kept { host, process, .. } = kept;
        let (attempt, wait) = (self.task(task).failures + 1, Duration::ZERO);
        let report = Report::AttemptFailed { task, host, reason: reason.clone(), attempt, of: attempt, wait, process };
        self.effects.push(Effect::Report(report));
        self.fail_task(task, reason, Some(kept.into()));
    }

    /// Gives a task up for this run only. Nothing is recorded, so the log still has its result as waiting to be committed.
    pub(super) fn on_undelivered(&mut self, task: TaskId) {
        if self.commits.remove(&task).is_some() {
            self.halt_other_jobs();
            self.cancel_task(task, None);
            self.effects
                .retain(|effect| !matches!(effect, Effect::Record(Record::Ended { end, .. }) if end.task == task));
        }
    }

    /// Interrupts a task, so that the loss of its result does not count as its failure.
    pub(super) fn on_unstored(&mut self, attempt: AttemptId) {
        if let Some(held) = self.attempts.get(&attempt).filter(|it| it.phase.is_live() && !self.is_service(it.task.job))
        {
            let task = held.task;
            self.halt_other_jobs();
            self.on_cancel_task(task);
        }
    }

    /// Other jobs must not take a task's interruption for its end: dependents would start, and services would shut down.
    fn halt_other_jobs(&mut self) {
        if self.jobs.len() > 1 {
            self.on_halt();
        }
    }

    pub(super) fn on_abandon(&mut self) {
        // A follower that has every result keeps them, even if it never hears of the end.
        if self.config.follows && self.all_ended() && self.ended.cancelled == 0 {
            self.followed = self.followed.or(Some(self.end()));
        }
        self.adoption.give_up();
        self.on_cancel();
        for worker in self.workers.which(|_| true) {
            self.on_session_lost(worker, true);
        }
        for task in std::mem::take(&mut self.commits).into_keys() {
            self.cancel_task(task, None);
        }
    }
}
