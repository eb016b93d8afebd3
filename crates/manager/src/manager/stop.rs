//! End of a batch: a person cancels it, the condition of `--halt` is met, nobody is left to work, or all is done.

use titan_proto::id::TaskId;
use titan_proto::message::ToAgent;

use super::Manager;
use crate::config::Halt;
use crate::effect::{Effect, End};
use crate::saved::Saved;
use crate::state::shutdown::{Stop, is_due};
use crate::status::Counts;

impl Manager {
    /// Returns true if no more tasks will start, because the batch is cancelled or halted.
    pub fn is_stopping(&self) -> bool {
        self.shutdown.reason().is_some()
    }

    /// Returns true if the running tasks have been told to stop.
    pub fn is_stopping_tasks(&self) -> bool {
        matches!(self.shutdown.reason(), Some(Stop::Cancelled | Stop::Halted(Halt { now: true, .. })))
    }

    /// Returns true once the batch has ended and ignores events, even if [`Effect::Finished`] still waits for the log.
    pub fn has_finished(&self) -> bool {
        self.shutdown.verdict().is_some()
    }

    pub(super) fn on_cancel(&mut self) {
        self.save(Saved::Interrupted);
        self.stop_for(Stop::Cancelled);
    }

    pub(super) fn on_stop_timed_out(&mut self) {
        let running = self.workers.attempts().values().map(|held| held.task);
        let awaited = self.fencing.holds().flat_map(|hold| hold.tasks.iter().copied());
        // Services are told to stop only after the tasks that use them.
        let tasks: Vec<TaskId> = running.chain(awaited).filter(|task| !self.services.contains(task.job)).collect();
        tasks.into_iter().for_each(|task| self.on_cancel_task(task, None));
        if self.shutdown.is_interrupted() {
            self.recovery.give_up();
            self.cancel_pending();
        }
    }

    /// Gives up unresponsive hosts instead of waiting for their leases, once nothing that they run is wanted any more.
    pub(super) fn give_up_unresponsive(&mut self) {
        if !matches!(self.shutdown.reason(), Some(Stop::Halted(Halt { now: true, .. }))) {
            return;
        }
        for worker in self.workers.which(|worker| !worker.is_healthy()) {
            self.on_session_lost(worker, false);
            self.effects.push(Effect::EndSession { worker });
        }
        if !self.recovery.is_adopting() {
            self.release_holds(|_| true);
        }
    }

    /// Cancels one task, and stops its attempts.
    pub(super) fn on_cancel_task(&mut self, task: TaskId, reason: Option<&str>) {
        if self.can_cancel(task) {
            self.queue.remove(task);
            self.cancel_task(task, reason.map(str::to_owned));
        }
    }

    pub(super) fn halt_if_due(&mut self) {
        // Who follows another manager doesn't halt: what ran when the other one did may have come to its end there.
        let may_halt = !self.is_stopping() && !self.config.follows;
        let Some(halt) = self.config.halt.filter(|_| may_halt) else { return };
        let was_halted = self.recovery.schedule().is_halted && !self.jobs.is_empty();
        if was_halted || is_due(halt.why, self.jobs.counts().completed, self.jobs.counts().failed) {
            self.save(Saved::Halted);
            self.stop_for(Stop::Halted(halt));
        }
    }

    /// Returns true if tasks that have finished running may trigger the halt: their hosts have not reported them to this manager
    /// yet, or their output files are not in place yet.
    pub(super) fn may_be_about_to_halt(&self) -> bool {
        let Some(halt) = self.config.halt else { return false };
        let Counts { completed, failed, running: committing, .. } = self.jobs.counts();
        self.recovery.is_adopting() || is_due(halt.why, completed + committing, failed)
    }

    pub(super) fn on_halt(&mut self) {
        if !self.is_stopping() {
            self.stop_for(Stop::StorageFailed);
        }
    }

    fn stop_for(&mut self, reason: Stop) {
        self.shutdown.stop(reason);
        self.cancel_pending();
        match self.is_stopping_tasks() {
            true => self.stop_running(),
            // Attempts that wait in a worker's queue mustn't start any more.
            false => self.workers.recall(self.workers.attempts_where(|_| true), &mut self.effects),
        }
    }

    /// Stops all live attempts, the last ones first. So queued attempts are gone before running ones make room for them. Services end when
    /// what needs them has ended.
    fn stop_running(&mut self) {
        for (&attempt, held) in self.workers.attempts().iter().rev().filter(|(_, held)| held.phase.is_live()) {
            if !self.services.contains(held.task.job) {
                self.effects.push(Effect::Send { worker: held.worker, message: ToAgent::Cancel { attempt } });
            }
        }
    }

    pub(super) fn cancel_pending(&mut self) {
        let mut waiting = self.queue.drain();
        for holder in self.fencing.holders(|hold| !self.recovery.awaits(hold.host)) {
            waiting.extend(self.fencing.release(holder).unwrap_or_default());
        }
        waiting.extend(self.retries.take_delayed());
        waiting.extend(self.fencing.stopping_or_reopening());
        waiting.extend(self.services.suspended().map(|(task, _)| task));
        // Tasks that wait for others are in no queue.
        let dependents = self.jobs.ids().filter(|job| !self.jobs[*job].spec.after.is_empty());
        waiting.extend(dependents.flat_map(|job| self.jobs.tasks(job)));
        self.cancel_waiting(waiting, None);
        self.jobs.clear_ended();
    }

    /// Cancels those of these tasks that are PENDING and not awaited.
    pub(super) fn cancel_waiting(&mut self, tasks: impl IntoIterator<Item = TaskId>, reason: Option<&str>) {
        for task in tasks {
            if self.jobs.is_pending(task) && !self.is_awaited(task) {
                self.cancel_task(task, reason.map(str::to_owned));
            }
        }
    }

    pub(super) fn finish(&mut self) {
        let followed = self.shutdown.followed();
        // Files can be put in their places without a worker.
        let may_give_up = !self.is_stopping() && self.jobs.commits().is_empty() && followed.is_none();
        let end = match self.jobs.have_all_ended(self.is_stopping()) {
            // The other manager says why tasks were cancelled, and may still have retried or added some.
            true if self.config.follows && followed.is_none() => return,
            true => self.shutdown.end(&self.config, self.jobs.counts()),
            // A follower ends as the other manager did, as soon as all files are in their places.
            false if followed.is_some() && self.jobs.commits().is_empty() => {
                self.cancel_pending();
                self.shutdown.end(&self.config, self.jobs.counts())
            }
            false if may_give_up && self.lacks_workers() => End::NoWorkers,
            false if may_give_up && self.waits_for_nobody() => match self.workers.attempts().is_empty() {
                true => End::NoWorkers,
                // Services end first.
                false => {
                    self.shutdown.stop(Stop::Unable);
                    self.cancel_pending();
                    return self.retire_unneeded();
                }
            },
            false => return,
        };
        if end == End::NoWorkers && followed.is_none() {
            self.shutdown.stop(Stop::Cancelled);
            self.recovery.give_up();
            self.give_up_workers();
            self.cancel_pending();
        }
        self.effects.push(Effect::Finished(self.shutdown.finish(end, self.jobs.counts())));
    }

    /// Gives up everything that workers hold, because the batch doesn't wait for it any more. Workers that are there
    /// still get their goodbye.
    fn give_up_workers(&mut self) {
        for worker in self.workers.which(|worker| worker.held() > 0) {
            let is_silent = !self.workers[&worker].is_healthy();
            self.on_session_lost(worker, false);
            self.effects.extend(is_silent.then_some(Effect::EndSession { worker }));
        }
    }
}
