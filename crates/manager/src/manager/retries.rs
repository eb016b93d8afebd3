//! Tasks that failed and are to be tried again, but not yet. They hold no slot, and keep no other task waiting.

use std::time::Duration;

use titan_proto::id::TaskId;
use titan_proto::message::Work;
use titan_proto::time::Timestamp;

use super::Manager;
use crate::saved::{Saved, SavedRetries};
use crate::task::{Task, TaskState, Trouble};

/// Wait after a task that couldn't be started. A moment later it may start: a process table isn't full any more, or a disk comes back.
const WAIT_AFTER_NO_START: Duration = Duration::from_secs(1);
/// Longest wait between two tries, unless the first wait is longer. Each wait is twice as long as the one before, up to this.
const LONGEST_WAIT: Duration = Duration::from_secs(300);

impl Manager {
    /// Returns how long a task waits for its next try after a failure that has just been counted.
    pub(super) fn retry_wait(&self, task: TaskId, had_process: bool) -> Duration {
        let spec = &self.job(task.job).spec;
        let has_run = had_process || !matches!(spec.work, Work::Command(_));
        let first = spec.retry_wait.unwrap_or(if has_run { Duration::ZERO } else { WAIT_AFTER_NO_START });
        let factor = 2_u32.saturating_pow(self.task(task).failures.saturating_sub(1));
        first.saturating_mul(factor).min(LONGEST_WAIT.max(first))
    }

    /// Queues a task for a worker, or lets it wait until it may be tried again. A task that has had trouble is queued
    /// by itself, because other tasks of its kind may go to hosts where it may not.
    pub(super) fn queue_again(&mut self, task: TaskId) {
        let is_as_new = self.task(task).state == TaskState::Pending && !self.troubles.contains_key(&task);
        match self.retried_at(task) {
            Some(at) => drop(self.delayed.insert((at, task))),
            // The task is in the queue already: it waited beside an attempt that has gone since.
            None if self.queue.contains(task) => {}
            // A host may give back thousands of tasks. Queued as fresh ones, only the first of them is looked at at each event, not all.
            None if is_as_new => self.queue.add(task),
            None => self.queue.give_back(task),
        }
    }

    /// Removes a task from those that came back to the queue and from those that wait for their next try.
    pub(super) fn withdraw(&mut self, task: TaskId) {
        self.queue.withdraw(task);
        if let Some(at) = self.retried_at(task) {
            self.delayed.remove(&(at, task));
        }
    }

    /// Logs the counters and the retry wait of a task, unless it has finished.
    pub(super) fn save_retries(&mut self, task: TaskId) {
        let Task { state, tried, failures, losses } = *self.task(task);
        if state.is_over() {
            return;
        }
        let Trouble { avoid, retried_at, last_failed, moves, cuts, lacks: _ } =
            *self.troubles.get(&task).unwrap_or(&Trouble::default());
        let finished_attempts = tried.saturating_sub(state.live().count() as u32);
        let wait = retried_at.map_or(Duration::ZERO, |at| at.since(self.now));
        let state = SavedRetries { finished_attempts, failures, losses, moves, cuts, avoid, last_failed, wait };
        self.save(Saved::Retries { task, state: Box::new(state) });
    }

    /// Restores what [`Manager::save_retries`] has logged, and the hosts that cannot run the task.
    pub(super) fn restore_retries(&mut self, task: TaskId) {
        let schedule = &mut self.recovered.schedule;
        let Some((saved, at)) = schedule.retries.remove(&task) else { return };
        let lacks = schedule.hosts.excluded_by_task.remove(&task).unwrap_or_default();
        let SavedRetries { losses, moves, cuts, avoid, last_failed, wait, .. } = saved;
        let retried_at = Some(self.restore_time(at) + wait).filter(|at| *at > self.now);
        self.task_mut(task).losses = losses;
        let trouble = Trouble { avoid, retried_at, last_failed, lacks, moves, cuts };
        if trouble != Trouble::default() {
            self.troubles.insert(task, trouble);
        }
    }

    fn retried_at(&self, task: TaskId) -> Option<Timestamp> {
        self.troubles.get(&task).and_then(|trouble| trouble.retried_at)
    }

    /// Lets tasks wait for a worker when they have waited long enough for their next try.
    pub(super) fn release_delayed(&mut self) {
        while let Some(&(_, task)) = self.delayed.first().filter(|(at, _)| *at <= self.now) {
            self.delayed.pop_first();
            self.troubles.entry(task).or_default().retried_at = None;
            self.wait_again(task);
            self.recheck = true;
        }
    }

    /// Returns true if a task waits until it may be tried again.
    pub(super) fn is_delayed(&self, task: TaskId) -> bool {
        self.retried_at(task).is_some_and(|at| self.delayed.contains(&(at, task)))
    }
}
