//! Tasks that have run well and whose files are being put in their places. They are COMPLETED only when the files are
//! there, so that tasks that wait for them find the files.

use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use crate::effect::{Effect, Kept, Record, Report};

impl Manager {
    /// Has the files of a task put in their places. The attempt's result is kept, and its worker is done with it.
    pub(super) fn commit(&mut self, kept: Kept) {
        let task = kept.task;
        let before = self.jobs.start_commit(kept);
        self.leave_workers(task, before, Some(kept.attempt));
        self.effects.push(Effect::Record(Record::Kept(kept)));
        self.effects.push(Effect::Commit { task });
    }

    pub(super) fn on_committed(&mut self, task: TaskId, problem: Option<String>) {
        let Some(&kept) = self.jobs.commits().get(&task) else { return };
        let Some(reason) = problem else { return self.complete(kept) };
        let Kept { host, process, .. } = kept;
        let attempt = self.jobs[task].failures + 1;
        let wait = Duration::ZERO;
        let report = Report::AttemptFailed { task, host, reason: reason.clone(), attempt, of: attempt, wait, process };
        self.effects.push(Effect::Report(report));
        self.fail_task(task, reason, Some(kept.into()));
    }

    /// Gives a task up for this run only. Nothing is recorded, so the log still has its result as waiting to be committed.
    pub(super) fn on_undelivered(&mut self, task: TaskId) {
        if self.jobs.commits().contains_key(&task) {
            self.halt_other_jobs();
            self.cancel_task(task, None);
            self.effects
                .retain(|effect| !matches!(effect, Effect::Record(Record::Ended { end, .. }) if end.task == task));
        }
    }

    /// Interrupts a task, so that the loss of its result does not count as its failure.
    pub(super) fn on_unstored(&mut self, attempt: AttemptId) {
        if let Some(held) = self
            .workers
            .attempts()
            .get(&attempt)
            .filter(|it| it.phase.is_live() && !self.services.contains(it.task.job))
        {
            let task = held.task;
            self.halt_other_jobs();
            self.on_cancel_task(task, None);
        }
    }

    /// Other jobs must not take a task's interruption for its end: dependents would start, and services would shut down.
    fn halt_other_jobs(&mut self) {
        if self.jobs.ids().len() > 1 {
            self.on_halt();
        }
    }

    pub(super) fn on_abandon(&mut self) {
        // A follower that has every result keeps them, even if it never hears of the end.
        let counts = self.jobs.counts();
        if self.config.follows && self.jobs.have_all_ended(self.is_stopping()) && counts.cancelled == 0 {
            self.shutdown.follow(self.shutdown.end(&self.config, counts));
        }
        self.recovery.give_up();
        self.on_cancel();
        for worker in self.workers.which(|_| true) {
            self.on_session_lost(worker, true);
        }
        while let Some((&task, _)) = self.jobs.commits().first_key_value() {
            self.cancel_task(task, None);
        }
    }
}
