//! Workers that an engine such as Slurm lends. They come when tasks wait, end at a set time, and are let go when they are idle.

use std::time::Duration;

use titan_proto::id::JobId;
use titan_proto::message::Work;

use super::Manager;
use crate::effect::Effect;
use crate::event::{Allocation, Capacity, WorkerId};
use crate::state::hosts::HostState;
use crate::worker::{Attempt, Phase, Worker};

/// Time that a task's start and end take, beyond the task itself.
const AROUND: Duration = Duration::from_secs(5);
/// Part of its time that a fresh worker still has.
const FRESH: f64 = 0.9;

impl Manager {
    /// Lets a worker go that holds nothing. Another one may come in its place when tasks wait.
    pub(super) fn let_go(&mut self, worker: WorkerId) {
        let Some(host) = self.workers.get(worker).filter(|idle| idle.attempts.is_empty()).map(|idle| idle.host) else {
            return;
        };
        self.workers.remove(worker);
        self.hosts.set(host, HostState::Starting);
        self.effects.push(Effect::EndSession { worker });
    }

    /// Returns true if a worker like this one could take any of the tasks that wait.
    pub fn could_use(&self, like: &Capacity) -> bool {
        self.queue.heads().any(|task| like.meets(&self.jobs[task.job].spec.request))
    }

    /// Returns the number of tasks that could begin and for which there is no room, and of workers that are missing to begin at all.
    pub fn wanting(&self) -> (u64, u64) {
        let is_held_back = || self.queue.heads().all(|task| self.admission.backpressure().holds(task));
        if self.is_stopping() || self.controls.is_paused || is_held_back() {
            return (0, 0);
        }
        let needed = if self.admission.is_open() { 0 } else { u64::from(self.config.min_workers) };
        (self.queue.len(), needed.saturating_sub(self.workers.healthy() as u64))
    }

    /// Returns true if a worker that holds nothing ends too soon for all that waits.
    pub fn is_spent(&self, worker: WorkerId) -> bool {
        let Some(idle) = self.workers.get(worker).filter(|idle| idle.attempts.is_empty() && idle.until.is_some())
        else {
            return false;
        };
        !self.queue.is_empty() && self.queue.heads().all(|task| !self.has_time(task.job, idle))
    }

    /// Returns true if a worker holds nothing.
    pub fn is_idle(&self, worker: WorkerId) -> bool {
        self.workers.get(worker).is_some_and(|worker| worker.attempts.is_empty())
    }

    /// Returns true if a worker lasts long enough for a task of that job: for the time that it may take, or that such tasks have taken.
    pub(super) fn has_time(&self, job: JobId, worker: &Worker) -> bool {
        self.has_time_for(1, job, worker)
    }

    /// Returns true if a worker lasts long enough for so many tasks of that job, one after another.
    pub(super) fn has_time_for(&self, number: u32, job: JobId, worker: &Worker) -> bool {
        let loan = worker.capacity.loan.as_ref().and_then(|loan| loan.left);
        let Some((until, whole)) = worker.until.zip(loan) else { return true };
        let job = &self.jobs[job];
        let limit_ms = match &job.spec.work {
            Work::Command(command) => command.timeout_ms,
            Work::Kernel { timeout_ms, .. } => *timeout_ms,
        };
        let (needed, is_known) = match limit_ms {
            0 => (job.pace.straggles_after().unwrap_or_default(), false),
            limit_ms => (Duration::from_millis(limit_ms), true),
        };
        let span = needed.saturating_mul(number) + AROUND;
        // What may fit into all of the time gets a fresh worker, and what others have taken is no promise.
        let may_try = number == 1 && (!is_known || needed < whole);
        until >= self.now + if may_try { span.min(whole.mul_f64(FRESH)) } else { span }
    }

    /// Returns the time that a worker was lent for, and its user's words for that, if it is over now.
    pub(super) fn cut_off(&self, worker: &Worker) -> Option<(Duration, String)> {
        let loan = worker.capacity.loan.as_ref()?;
        worker.until.filter(|until| self.now + Allocation::NEAR_END >= *until)?;
        Some((loan.left?, loan.asked.clone()))
    }

    /// Returns true if an attempt ran for most of the time that its worker was lent for.
    pub(super) fn ran_for_most_of(&self, whole: Duration, attempt: &Attempt) -> bool {
        let ran = attempt.since.map_or(Duration::ZERO, |since| self.now.since(since));
        attempt.phase == Phase::Running && !self.services.contains(attempt.task.job) && ran * 2 >= whole
    }
}
