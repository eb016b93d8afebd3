//! Sizes the workers' queues.
//!
//! A queued attempt starts without a round trip, and fetches its inputs meanwhile. But it also takes the next free
//! shared slot from any better task that becomes ready. Short tasks are therefore always queued, and long ones only if
//! they delay nothing urgent. An attempt that is in the wrong queue is *recalled*: the worker gives it back.

use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};

use super::ranking::{Contention, JobRank};
use super::{Eligibility, Planner, SchedulerView};
use crate::worker::{AttemptPhase, Worker};

/// Long tasks are worth queueing if a slot would otherwise be idle for this fraction of their duration.
const MIN_IDLE_FRACTION: f64 = 0.1;
/// Number of attempts per slot, from the end of a queue, that may move to a free slot. Only short tasks have deeper
/// queues, which would be too slow to search after each event.
const MAX_MOVABLE_DEPTH: usize = 8;

impl<E: Eligibility> Planner<'_, E> {
    /// Returns the maximum number of attempts to queue on one worker, which is an equal share of the tasks in the
    /// manager's queue.
    pub(super) fn max_queued_attempts(&self) -> u32 {
        if !self.eligibility.allows_queueing() {
            return 0;
        }
        u32::try_from(self.view.queue.len() / self.view.host_count.max(1)).unwrap_or(u32::MAX)
    }

    pub(super) fn has_room_in_queue(&self, task: TaskId, worker: &Worker, max_queued: u32) -> bool {
        let depth = self.queue_depth(task, worker);
        worker.has_space_in_queue(max_queued, depth) && self.eligibility.may_queue(task, worker, depth)
    }

    /// Returns the number of attempts per slot up to which a worker's queue accepts a task.
    fn queue_depth(&self, task: TaskId, worker: &Worker) -> u32 {
        let SchedulerView { jobs, queue, host_count, .. } = self.view;
        let JobRank { contention, estimate, .. } = self.scheduler.ranking[task.job];
        let idle_time = worker.slot_idle_time.unwrap_or_default().max(worker.round_trip);
        let saves_time = idle_time.as_secs_f64() >= estimate.duration_s * MIN_IDLE_FRACTION;
        let (max_delay, queues_long_tasks) = match contention {
            Contention::None => {
                // A job's last tasks should get the first free slot on any host, before another job takes it.
                let is_among_last =
                    queue.fresh_len(task.job) < host_count && host_count > 1 && queue.has_other_jobs(task.job);
                (Duration::MAX, saves_time || !is_among_last)
            }
            Contention::Tolerable => (Duration::MAX, saves_time),
            Contention::Urgent { max_delay } => (max_delay, estimate.duration_s <= max_delay.as_secs_f64()),
        };
        jobs[task.job].durations.queue_depth_within(max_delay, worker.round_trip).max(queues_long_tasks.into())
    }

    /// Returns a queued attempt that could run in a free slot of another worker, from the longest queue. There is at
    /// most one recall in flight per free slot.
    pub(crate) fn next_attempt_to_move(&self) -> Option<AttemptId> {
        let workers = self.view.workers;
        workers.longest_queues().next()?;
        let free_workers = workers.with_free_slot().filter(|(_, worker)| self.eligibility.may_use(worker));
        if free_workers.map(|(_, worker)| worker.free_slots()).sum::<u32>() <= workers.pending_recalls() {
            return None;
        }
        workers.longest_queues().find_map(|worker| {
            let mut attempts = self.recallable_attempts(worker).take(MAX_MOVABLE_DEPTH * worker.usable_slots as usize);
            attempts.find(|(_, task)| self.find_free_worker(*task).is_some()).map(|(attempt, _)| attempt)
        })
    }

    /// Returns the attempts that were queued as short ones, but whose job has turned out to have long tasks.
    pub(crate) fn excess_attempts(&self) -> Vec<AttemptId> {
        let mut excess_attempts = Vec::new();
        for worker in self.view.workers.longest_queues() {
            let excess_count = worker.unrecalled_queue_len().saturating_sub(worker.usage.shared_slots);
            let is_long = |task: TaskId| self.view.jobs[task.job].durations.queue_depth(worker.round_trip) == 1;
            let attempts = self.recallable_attempts(worker).take(excess_count as usize);
            excess_attempts.extend(attempts.map_while(|(attempt, task)| is_long(task).then_some(attempt)));
        }
        excess_attempts
    }

    /// Returns the attempts that wait for a worker's shared slots, newest first.
    fn recallable_attempts(&self, worker: &Worker) -> impl Iterator<Item = (AttemptId, TaskId)> {
        self.view.workers.shared_attempts(worker).rev().filter_map(|id| {
            let attempt = self.view.workers.attempt(id);
            (attempt.phase == AttemptPhase::Scheduled).then_some((id, attempt.task))
        })
    }
}
