//! End of a batch: a person cancels it, the condition of `--halt` is met, nobody is left to work, or all is done.

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::{Ended, Manager};
use crate::config::{Halt, HaltWhy};
use crate::effect::{Effect, End, Verdict};
use crate::task::TaskState;
use crate::worker::{Attempt, Phase};

/// Reason why no more tasks start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Cancelled,
    Halted(HaltWhy),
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

    /// Returns true once the batch has ended and ignores events, even if [`Effect::Finished`] still waits for the log.
    pub fn has_finished(&self) -> bool {
        self.verdict.is_some()
    }

    pub(super) fn on_cancel(&mut self) {
        self.stop = Some(Stop::Cancelled);
        self.cancel_pending();
        self.stop_running();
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
        let due = self.config.halt.filter(|halt| may_halt && self.is_due(halt.why));
        if let Some(halt) = due {
            self.halt(halt);
        }
    }

    pub(super) fn on_halt(&mut self) {
        if !self.is_stopping() {
            self.halt(Halt { now: false, why: HaltWhy::Failed(1) });
        }
    }

    fn halt(&mut self, Halt { now, why }: Halt) {
        self.stop = Some(Stop::Halted(why));
        self.cancel_pending();
        match now {
            true => self.stop_running(),
            // Attempts that wait in a worker's queue mustn't start any more.
            false => self.take_back(self.attempts.keys().copied().collect()),
        }
    }

    /// Returns true if the condition of a halt is met. Tasks that were CANCELLED because of others don't count, because nothing was tried.
    fn is_due(&self, why: HaltWhy) -> bool {
        let Ended { completed, failed, .. } = self.ended;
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
        waiting.extend(std::mem::take(&mut self.held).into_values().flat_map(|hold| hold.tasks));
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

    /// Cancels those of these tasks that are PENDING.
    pub(super) fn cancel_waiting(&mut self, tasks: impl IntoIterator<Item = TaskId>, reason: Option<&str>) {
        for task in tasks {
            if self.task(task).state == TaskState::Pending {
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
            self.give_up_workers();
            self.cancel_pending();
        }
        let Ended { completed, failed, cancelled } = self.ended;
        let verdict = Verdict { end, completed, failed, cancelled };
        self.verdict = Some(verdict);
        self.effects.push(Effect::Finished(verdict));
    }

    pub(super) fn end(&self) -> End {
        let halted = self.config.halt.filter(|halt| self.config.follows && self.is_due(halt.why));
        match self.stop.or(halted.map(|halt| Stop::Halted(halt.why))) {
            None => End::Done,
            Some(Stop::Cancelled) => End::Cancelled,
            Some(Stop::Unable) => End::NoWorkers,
            Some(Stop::Halted(HaltWhy::Completed(_))) => End::Halted(true),
            Some(Stop::Halted(HaltWhy::Ended(_))) => End::Halted(self.ended.failed == 0),
            Some(Stop::Halted(HaltWhy::Failed(_) | HaltWhy::FailedPercent(_))) => End::Halted(false),
        }
    }

    pub(super) fn all_ended(&self) -> bool {
        let Ended { completed, failed, cancelled } = self.ended;
        !self.jobs.is_empty()
            && (self.is_stopping() || self.open_jobs == 0)
            && completed + failed + cancelled == self.total
    }
}
