//! Finds the first queued task that fits on a worker. Free slots are filled first, and then the workers' queues.

use titan_proto::id::TaskId;

use super::{Decision, Eligibility, Scheduler, SchedulerView};
use crate::event::{ResourceRequest, WorkerId};
use crate::state::queue::QueueEntry;
use crate::worker::Worker;

/// Maximum number of waiting tasks that try to reserve a worker before a later task gets it.
const MAX_RESERVING_TASKS: usize = 16;

/// Makes the scheduler's decisions for one state of the batch. It changes nothing.
pub(crate) struct Planner<'a, E> {
    pub(super) scheduler: &'a Scheduler,
    pub(super) view: SchedulerView<'a>,
    pub(super) eligibility: &'a E,
}

impl<'a, E: Eligibility> Planner<'a, E> {
    /// Returns the next decision, or `None` if no task fits.
    pub(crate) fn next_decision(&self) -> Option<Decision> {
        let max_queued = self.max_queued_attempts();
        let can_accept = |worker: &Worker| {
            self.eligibility.may_use(worker) && worker.can_accept_attempt(max_queued, self.view.jobs.max_queue_depth())
        };
        if !self.candidate_workers(max_queued).any(|(_, worker)| can_accept(worker)) {
            return None;
        }
        let mut waiting_tasks = Vec::new();
        let (task, worker) = self.first_fit(max_queued, &mut waiting_tasks)?;
        let overtaken_tasks = waiting_tasks.into_iter().filter(|task| {
            self.view.jobs.is_pending(*task)
                && self.view.workers[&worker].capacity.satisfies(&self.view.jobs.request(*task))
        });
        let reservation =
            overtaken_tasks.take(MAX_RESERVING_TASKS).find_map(|overtaken| self.reserve(overtaken, task.job, worker));
        reservation.or(Some(Decision::Start(task, worker)))
    }

    /// Returns the best worker that can start a task at once.
    pub(crate) fn find_free_worker(&self, task: TaskId) -> Option<WorkerId> {
        self.find_worker(task, /* max_queued */ 0)
    }

    /// Returns the first task that can be placed, with its worker. Adds the tasks before it to `waiting_tasks`.
    fn first_fit(&self, max_queued: u32, waiting_tasks: &mut Vec<TaskId>) -> Option<(TaskId, WorkerId)> {
        let SchedulerView { jobs, queue, locality, workers, .. } = self.view;
        // A job may have thousands of requeued tasks. If no worker has room for one, the equal ones are skipped.
        let mut task_without_room: Option<TaskId> = None;
        // A task that has stopped waiting for its preferred host still yields a worker to a task of its job that
        // prefers that worker.
        let mut fallback: Option<(TaskId, WorkerId)> = None;
        for task in queue.heads() {
            let preference = locality.get(task);
            if fallback.is_some_and(|(earlier_task, _)| earlier_task.job != task.job || preference.is_none()) {
                break;
            }
            let is_equal = |other: TaskId| other.job == task.job && jobs.request(other) == jobs.request(task);
            if task_without_room.is_some_and(is_equal) || !self.eligibility.may_start(task) {
                continue;
            }
            let task_max_queued = if !jobs.is_pending(task) {
                // A task whose first attempt is still live gets another one only in a free slot.
                0
            } else if preference.is_some() && self.eligibility.allows_queueing() {
                // The preferred host takes more than its equal share.
                u32::MAX
            } else {
                max_queued
            };
            if let Some(worker) = self.find_worker(task, task_max_queued) {
                if preference.is_none_or(|preference| preference.extra_bytes(workers[&worker].host) == 0) {
                    return Some((task, worker));
                }
                fallback.get_or_insert((task, worker));
            } else if fallback.is_none() {
                waiting_tasks.push(task);
                let is_requeued = queue.entry_of(task) == QueueEntry::Requeued(task);
                if is_requeued && self.workers_with_room(task, max_queued).next().is_none() {
                    task_without_room = Some(task);
                }
            }
        }
        fallback
    }

    /// Returns the best worker for a task. The worker may queue up to `max_queued` attempts beyond its slots.
    fn find_worker(&self, task: TaskId, max_queued: u32) -> Option<WorkerId> {
        let is_suitable = self.eligibility.worker_filter(task);
        let mut candidates = self
            .workers_with_room(task, max_queued)
            .filter(|(id, worker)| is_suitable(worker) && self.may_backfill(task, *id));
        if let Some(preference) = self.view.locality.get(task) {
            // A free slot comes first. Otherwise a recalled attempt would return to the queue that it came from.
            let rank = |worker: &Worker| (worker.free_slots() == 0, preference.extra_bytes(worker.host));
            return candidates.min_by_key(|(_, worker)| rank(worker)).map(|(id, _)| id);
        }
        let (first_id, first_worker) = candidates.next()?;
        if self.eligibility.last_choice(task) == Some(first_worker.host) {
            return Some(candidates.find(|(_, worker)| worker.free_slots() > 0).map_or(first_id, |(id, _)| id));
        }
        Some(first_id)
    }

    /// Returns the workers with a free slot, as ranked by the policy, and then those with a short queue.
    fn candidate_workers(&self, max_queued: u32) -> impl Iterator<Item = (WorkerId, &'a Worker)> {
        let SchedulerView { jobs, workers, .. } = self.view;
        workers.with_free_slot().chain(workers.shortest_queues(max_queued, jobs.max_queue_depth()))
    }

    /// Returns the candidates that could start or queue a task if they were suitable and had no reservations.
    fn workers_with_room(&self, task: TaskId, max_queued: u32) -> impl Iterator<Item = (WorkerId, &'a Worker)> {
        let request = self.view.jobs.request(task);
        let max_queued = if request.needs_extra_resources() { 0 } else { max_queued };
        self.candidate_workers(max_queued).filter(move |(id, worker)| {
            let has_room = if worker.free_slots() > 0 {
                worker.has_room(&worker.usage, &request) && self.leaves_room_for_successors(task, &request, *id)
            } else {
                worker.may_queue(&request) && self.has_room_in_queue(task, worker, max_queued)
            };
            has_room && self.eligibility.may_use(worker)
        })
    }

    /// Returns true if a task does not need the resources that committing tasks keep for better successors.
    fn leaves_room_for_successors(&self, task: TaskId, request: &ResourceRequest, id: WorkerId) -> bool {
        let Some(waits) = self.scheduler.commit_waits.get(&id) else { return true };
        let ranking = &self.scheduler.ranking;
        let worker = &self.view.workers[&id];
        let mut usage = worker.usage.clone();
        for (committing_task, _) in waits {
            if ranking[committing_task.job]
                .successor_position
                .is_some_and(|position| position < ranking[task.job].position)
            {
                usage.add(&self.view.jobs.request(*committing_task));
            }
        }
        worker.has_room(&usage, request)
    }
}
