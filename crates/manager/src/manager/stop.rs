//! End of a batch: a person cancels it, the condition of `--halt` is met, nobody is left to work, or all is done.

use titan_collections::SortedMap;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::{Ended, Manager};
use crate::config::{Halt, HaltWhy};
use crate::effect::{Effect, End, Verdict};
use crate::saved::Saved;
use crate::task::TaskState;
use crate::worker::{Attempt, Health, Phase};

/// Reason why no more tasks start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Cancelled,
    /// The halt policy has triggered.
    Halted(Halt),
    /// Results cannot be stored.
    StorageFailed,
    /// No host can do what is left.
    Unable,
}

/// Least number of ended tasks for which a percentage of them counts.
const FEWEST_FOR_PERCENT: u64 = 3;

impl Manager {
    /// Returns true if no more tasks will start, because the batch is cancelled or halted.
    pub fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// Returns true if the running tasks have been told to stop.
    pub fn is_stopping_tasks(&self) -> bool {
        matches!(self.stop, Some(Stop::Cancelled | Stop::Halted(Halt { now: true, .. })))
    }

    /// Returns true if the batch stops for a reason that does not apply when it is resumed.
    pub(super) fn is_interrupted(&self) -> bool {
        self.stop.is_some_and(|stop| !matches!(stop, Stop::Halted(_)))
    }

    /// Returns true once the batch has ended and ignores events, even if [`Effect::Finished`] still waits for the log.
    pub fn has_finished(&self) -> bool {
        self.verdict.is_some()
    }

    pub(super) fn on_cancel(&mut self) {
        self.save(Saved::Interrupted);
        self.stop_for(Stop::Cancelled);
    }

    pub(super) fn on_stop_timed_out(&mut self) {
        let running = self.attempts.values().map(|held| held.task);
        let awaited = self.held.values().flat_map(|hold| hold.tasks.iter().copied());
        // Services are told to stop only after the tasks that use them.
        let tasks: Vec<TaskId> = running.chain(awaited).filter(|task| !self.is_service(task.job)).collect();
        tasks.into_iter().for_each(|task| self.on_cancel_task(task));
        if self.is_interrupted() {
            self.adoption.give_up();
            self.cancel_pending();
        }
    }

    /// Gives up unresponsive hosts instead of waiting for their leases, once nothing that they run is wanted any more.
    pub(super) fn give_up_unresponsive(&mut self) {
        if !matches!(self.stop, Some(Stop::Halted(Halt { now: true, .. }))) {
            return;
        }
        for worker in self.workers.which(|worker| worker.health == Health::Unhealthy) {
            self.on_session_lost(worker, false);
            self.effects.push(Effect::EndSession { worker });
        }
        if !self.is_adopting() {
            self.release_holds(|_| true);
        }
    }

    /// Cancels one task, and stops its attempts.
    pub(super) fn on_cancel_task(&mut self, task: TaskId) {
        if matches!(self.task(task).state, TaskState::Pending | TaskState::Live(_)) {
            self.queue.remove(task);
            self.cancel_task(task, None);
        }
    }

    pub(super) fn halt_if_due(&mut self) {
        // Who follows another manager doesn't halt: what ran when the other one did may have come to its end there.
        let may_halt = !self.is_stopping() && !self.config.follows;
        let was_halted = self.recovered.schedule.is_halted && !self.jobs.is_empty();
        if let Some(halt) = self.config.halt.filter(|halt| may_halt && (was_halted || self.is_due(halt.why, 0))) {
            self.save(Saved::Halted);
            self.stop_for(Stop::Halted(halt));
        }
    }

    /// Returns true if tasks that have finished running may trigger the halt: their hosts have not reported them to this manager
    /// yet, or their output files are not in place yet.
    pub(super) fn may_be_about_to_halt(&self) -> bool {
        self.config.halt.is_some_and(|halt| self.is_adopting() || self.is_due(halt.why, self.commits.len() as u64))
    }

    pub(super) fn on_halt(&mut self) {
        if !self.is_stopping() {
            self.stop_for(Stop::StorageFailed);
        }
    }

    fn stop_for(&mut self, reason: Stop) {
        self.stop = Some(reason);
        self.cancel_pending();
        match self.is_stopping_tasks() {
            true => self.stop_running(),
            // Attempts that wait in a worker's queue mustn't start any more.
            false => self.take_back(self.attempts.keys().copied().collect()),
        }
    }

    /// Returns true if the condition of a halt is met. Tasks that were CANCELLED because of others don't count, because nothing was tried.
    fn is_due(&self, why: HaltWhy, more_completed: u64) -> bool {
        let (completed, failed) = (self.ended.completed + more_completed, self.ended.failed);
        let ended = completed + failed;
        match why {
            HaltWhy::Failed(least) => failed >= least,
            HaltWhy::Completed(least) => completed >= least,
            HaltWhy::Ended(least) => ended >= least,
            HaltWhy::FailedPercent(percent) => {
                ended >= FEWEST_FOR_PERCENT && failed > 0 && failed * 100 >= ended * u64::from(percent)
            }
        }
    }

    /// Stops all live attempts, the last ones first. So queued attempts are gone before running ones make room for them. Services end when
    /// what needs them has ended.
    fn stop_running(&mut self) {
        for (&attempt, held) in self.attempts.iter().rev().filter(|(_, held)| held.phase.is_live()) {
            if self.is_service(held.task.job) {
                continue;
            }
            self.effects.push(Effect::Send { worker: held.worker, message: ToAgent::Cancel { attempt } });
        }
    }

    /// Asks for those of these attempts back that haven't begun.
    pub(super) fn take_back(&mut self, attempts: Vec<AttemptId>) {
        for attempt in attempts {
            let Attempt { phase, worker, .. } = self.attempts[&attempt];
            if phase == Phase::Scheduled {
                self.set_phase(attempt, Phase::Recalling);
                self.effects.push(Effect::Send { worker, message: ToAgent::Recall { attempt } });
            }
        }
    }

    pub(super) fn cancel_pending(&mut self) {
        let mut waiting = self.queue.drain();
        let (awaited, fenced): (SortedMap<_, _>, SortedMap<_, _>) =
            std::mem::take(&mut self.held).into_iter().partition(|(_, hold)| self.adoption.awaits(hold.host));
        self.held = awaited;
        waiting.extend(fenced.into_values().flat_map(|hold| hold.tasks));
        waiting.extend(std::mem::take(&mut self.delayed).into_iter().map(|(_, task)| task));
        waiting.extend(self.leftovers.iter().map(|(task, _)| *task));
        waiting.extend(&self.reopening);
        waiting.extend(self.suspended().map(|(task, _)| task));
        // Tasks that wait for others are in no queue.
        for (number, job) in self.jobs.iter().enumerate().filter(|(_, job)| !job.spec.after.is_empty()) {
            waiting.extend((0..job.tasks.len() as u32).map(|index| TaskId { job: JobId(number as u32), index }));
        }
        self.cancel_waiting(waiting, None);
        self.just_ended.clear();
    }

    /// Cancels those of these tasks that are PENDING and not awaited.
    pub(super) fn cancel_waiting(&mut self, tasks: impl IntoIterator<Item = TaskId>, reason: Option<&str>) {
        for task in tasks {
            if self.task(task).state == TaskState::Pending && !self.is_awaited(task) {
                self.cancel_task(task, reason.map(str::to_owned));
            }
        }
    }

    pub(super) fn finish(&mut self) {
        // Files can be put in their places without a worker.
        let may_give_up = !self.is_stopping() && self.commits.is_empty() && self.followed.is_none();
        let end = match self.all_ended() {
            // The other manager says why tasks were cancelled, and may still have retried or added some.
            true if self.config.follows && self.followed.is_none() => return,
            true => self.followed.unwrap_or_else(|| self.end()),
            false if self.followed.is_some() => match self.end_followed() {
                Some(end) => end,
                None => return,
            },
            false if may_give_up && self.lacks_workers() => End::NoWorkers,
            false if may_give_up && self.waits_for_nobody() => match self.attempts.is_empty() {
                true => End::NoWorkers,
                // Services end first.
                false => {
                    self.stop = Some(Stop::Unable);
                    self.cancel_pending();
                    return self.retire_unneeded();
                }
            },
            false => return,
        };
        if end == End::NoWorkers && self.followed.is_none() {
            self.stop = Some(Stop::Cancelled);
            self.adoption.give_up();
            self.give_up_workers();
            self.cancel_pending();
        }
        let Ended { completed, failed, cancelled } = self.ended;
        let verdict = Verdict { end, completed, failed, cancelled };
        self.verdict = Some(verdict);
        self.effects.push(Effect::Finished(verdict));
    }

    pub(super) fn end(&self) -> End {
        let halted = self.config.halt.filter(|halt| self.config.follows && self.is_due(halt.why, 0));
        match self.stop.or(halted.map(Stop::Halted)) {
            None => End::Done,
            Some(Stop::Cancelled) => End::Cancelled,
            Some(Stop::Unable) => End::NoWorkers,
            Some(Stop::StorageFailed) => End::Halted(false),
            Some(Stop::Halted(Halt { why, .. })) => End::Halted(match why {
                HaltWhy::Completed(_) => true,
                HaltWhy::Ended(_) => self.ended.failed == 0,
                HaltWhy::Failed(_) | HaltWhy::FailedPercent(_) => false,
            }),
        }
    }

    pub(super) fn all_ended(&self) -> bool {
        let Ended { completed, failed, cancelled } = self.ended;
        !self.jobs.is_empty()
            && (self.is_stopping() || self.open_jobs == 0)
            && completed + failed + cancelled == self.total
    }
}
