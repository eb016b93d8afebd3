//! Scheduling for workers that run in a temporary allocation, such as a Slurm job.
//!
//! These workers are requested when tasks are waiting, expire at their time limit, and are released when they are idle.

use std::time::Duration;

use titan_proto::id::TaskId;

use super::Manager;
use crate::effect::ManagerEffect;
use crate::event::{Allocation, WorkerCapacity, WorkerId};
use crate::state::hosts::HostAvailability;
use crate::worker::{AssignedAttempt, AttemptPhase, Worker};

/// Estimated time for a task's setup and teardown, in addition to its run time.
const TASK_OVERHEAD: Duration = Duration::from_secs(5);
/// A worker counts as fresh while at least this fraction of its allocation remains.
const FRESH_ALLOCATION_FRACTION: f64 = 0.9;

impl Manager {
    /// Releases a worker if it has no attempts. Its host may be allocated again when tasks are waiting.
    pub(super) fn on_release_worker(&mut self, worker: WorkerId) {
        let Some(host) = self.workers.get(worker).filter(|worker| worker.attempts.is_empty()).map(|worker| worker.host)
        else {
            return;
        };
        self.workers.remove(worker);
        // The host counts as starting, so that the batch waits for its next allocation.
        self.hosts.set_state(host, HostAvailability::Starting);
        self.effects.push(ManagerEffect::CloseSession { worker });
    }

    /// Returns true if a worker with this capacity could run any queued task.
    pub fn has_tasks_for(&self, capacity: &WorkerCapacity) -> bool {
        self.queue.heads().any(|task| capacity.satisfies(&self.jobs.request(task)))
    }

    /// Returns the number of queued tasks that are waiting for capacity, and the number of additional workers that are
    /// needed to reach `min_workers`.
    pub fn unmet_demand(&self) -> (u64, u64) {
        let is_backpressured = || self.queue.heads().all(|task| self.admission.backpressure().blocks(task));
        if self.is_stopping() || self.controls.is_paused || is_backpressured() {
            return (0, 0);
        }
        // `min_workers` applies only until admission opens, which allows the first task to start.
        let required_workers = if self.admission.is_open() { 0 } else { u64::from(self.config.min_workers) };
        (self.queue.len(), required_workers.saturating_sub(self.workers.healthy_count() as u64))
    }

    /// Returns true if a worker is idle and its allocation expires too soon for any queued task. A worker whose agent is
    /// exiting shows nothing about the time limit.
    pub fn is_idle_and_expiring(&self, worker: WorkerId) -> bool {
        let Some(worker) = self
            .workers
            .get(worker)
            .filter(|worker| worker.attempts.is_empty() && worker.expires_at.is_some() && !worker.is_exiting)
        else {
            return false;
        };
        !self.queue.is_empty() && self.queue.heads().all(|task| !self.has_time_for_task(task, worker))
    }

    /// Returns true if a worker has no attempts.
    pub fn is_idle(&self, worker: WorkerId) -> bool {
        self.workers.get(worker).is_some_and(|worker| worker.attempts.is_empty())
    }

    /// Returns true if a worker's allocation has enough time left for a task.
    pub(super) fn has_time_for_task(&self, task: TaskId, worker: &Worker) -> bool {
        self.has_time_for_tasks(1, task, worker)
    }

    /// Returns true if a worker's allocation has enough time left to run `task_count` tasks like `task` sequentially.
    ///
    /// A task is assumed to run until its timeout. If it has none, the estimate is based on the durations of the
    /// job's completed tasks.
    pub(super) fn has_time_for_tasks(&self, task_count: u32, task: TaskId, worker: &Worker) -> bool {
        let time_left_at_join = worker.capacity.allocation.as_ref().and_then(|allocation| allocation.remaining_time);
        let Some((expires_at, time_left_at_join)) = worker.expires_at.zip(time_left_at_join) else { return true };
        let job = &self.jobs[task.job];
        let (task_duration, has_timeout) = match self.jobs.timeout_ms(task) {
            // A timeout of 0 means that there is none. Assume the longest run time that is still normal for the job.
            0 => (job.durations.straggler_threshold().unwrap_or_default(), false),
            task_timeout_ms => (Duration::from_millis(task_timeout_ms), true),
        };
        let required_time = task_duration.saturating_mul(task_count) + TASK_OVERHEAD;
        // A fresh worker accepts any single task, unless the task's timeout is at least as long as the time that the
        // worker had left when it joined. An estimate from the durations of other tasks is too uncertain to reject the
        // task.
        let fresh_worker_suffices = task_count == 1 && (!has_timeout || task_duration < time_left_at_join);
        let min_time_left = if fresh_worker_suffices {
            required_time.min(time_left_at_join.mul_f64(FRESH_ALLOCATION_FRACTION))
        } else {
            required_time
        };
        expires_at >= self.now + min_time_left
    }

    /// If a worker's allocation has expired or is about to, returns the time that was left when the worker joined, and
    /// the label of the time limit.
    pub(super) fn expired_allocation(&self, worker: &Worker) -> Option<(Duration, String)> {
        let allocation = worker.capacity.allocation.as_ref()?;
        worker.expires_at.filter(|expires_at| self.now + Allocation::EXPIRY_MARGIN >= *expires_at)?;
        Some((allocation.remaining_time?, allocation.time_limit_label.clone()))
    }

    /// Returns the label of a worker's time limit if an attempt may need more time than that: the allocation has expired,
    /// and the attempt has run for at least half of it. Always returns `None` for a service replica.
    pub(super) fn exceeded_time_limit(&self, worker: &Worker, attempt: &AssignedAttempt) -> Option<String> {
        let (time_left_at_join, label) = self.expired_allocation(worker)?;
        let elapsed = attempt.started_at.map_or(Duration::ZERO, |started_at| self.now.since(started_at));
        let is_running_task = attempt.phase == AttemptPhase::Running && !self.services.contains(attempt.task.job);
        (is_running_task && elapsed * 2 >= time_left_at_join).then_some(label)
    }
}
