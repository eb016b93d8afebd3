//! Finds the first queued task that fits on a worker. Free slots are filled first, and then the workers' queues.

use titan_proto::id::TaskId;

use super::{Decision, Eligibility, Scheduler, SchedulerView};
use crate::event::{ResourceRequest, WorkerId};
use crate::state::queue::QueueEntry;
use crate::worker::{StartMode, Worker};

/// Maximum number of waiting tasks that try to reserve a worker before a later task gets it.
const MAX_RESERVING_TASKS: usize = 16;

/// A worker that can take a task.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    id: WorkerId,
    worker: &'a Worker,
    mode: StartMode,
}

/// Makes the scheduler's decisions for one state of the batch. It changes nothing.
pub(crate) struct Planner<'a, E> {
    pub(super) scheduler: &'a Scheduler,
    pub(super) view: SchedulerView<'a>,
    pub(super) eligibility: &'a E,
}

impl<'a, E: Eligibility> Planner<'a, E> {
    /// Returns the next decision, or `None` if no task fits.
    pub(crate) fn next_decision(&self) -> Option<Decision> {
        let mut waiting_tasks = Vec::new();
        let first_fit = self.first_fit(&mut waiting_tasks);
        if let Some((queued_task, id)) = self.queued_task_for_free_slot() {
            let position = |task: TaskId| self.scheduler.position(task.job);
            if first_fit.is_none_or(|(task, _)| position(queued_task) <= position(task)) {
                return Some(Decision::AddSharedSlot(id));
            }
        }
        let (task, Candidate { id, worker, mode }) = first_fit?;
        let overtaken_tasks = self.eligibility.startable_replicas().chain(waiting_tasks).filter(|task| {
            self.view.jobs.is_pending(*task) && worker.capacity.satisfies(&self.view.jobs.request(*task))
        });
        let reservation =
            overtaken_tasks.take(MAX_RESERVING_TASKS).find_map(|overtaken| self.reserve(overtaken, task.job, id));
        reservation.or(Some(Decision::Start(task, id, mode)))
    }

    /// Returns the best worker that can start a task at once.
    pub(crate) fn find_free_worker(&self, task: TaskId) -> Option<WorkerId> {
        self.find_worker(task, /* max_queued */ 0).map(|candidate| candidate.id)
    }

    /// Returns the next task in a worker's queue, if it may use a slot that has become free there.
    fn queued_task_for_free_slot(&self) -> Option<(TaskId, WorkerId)> {
        let SchedulerView { jobs, workers, .. } = self.view;
        let candidates = workers.with_queue_and_free_slot();
        candidates.filter(|(id, _)| self.may_add_shared_slot(*id)).find_map(|(id, worker)| {
            let attempt = workers.shared_attempts(worker).nth(worker.usage.shared_slots as usize)?;
            let task = workers.attempt(attempt).task;
            self.leaves_room_for_successors(task, &jobs.request(task), id).then_some((task, id))
        })
    }

    /// Returns the first task that can be placed, with its worker. Adds the tasks before it to `waiting_tasks`.
    fn first_fit(&self, waiting_tasks: &mut Vec<TaskId>) -> Option<(TaskId, Candidate<'a>)> {
        let SchedulerView { jobs, queue, locality, .. } = self.view;
        let max_queued = self.max_queued_attempts();
        if !self.candidates(max_queued).any(|candidate| self.eligibility.may_use(candidate.worker)) {
            return None;
        }
        // A job may have thousands of requeued tasks. If no worker has room for one, the equal ones are skipped.
        let mut task_without_room: Option<TaskId> = None;
        // A task that has stopped waiting for its preferred host still yields a worker to a task of its job that
        // prefers that worker.
        let mut fallback: Option<(TaskId, Candidate<'a>)> = None;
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
            if let Some(candidate) = self.find_worker(task, task_max_queued) {
                if preference.is_none_or(|preference| preference.extra_bytes(candidate.worker.host) == 0) {
                    return Some((task, candidate));
                }
                fallback.get_or_insert((task, candidate));
            } else if fallback.is_none() {
                waiting_tasks.push(task);
                let is_requeued = queue.entry_of(task) == QueueEntry::Requeued(task);
                if is_requeued && self.candidates_with_room(task, max_queued).next().is_none() {
                    task_without_room = Some(task);
                }
            }
        }
        fallback
    }

    /// Returns the best worker for a task. The worker may queue up to `max_queued` attempts beyond its slots.
    fn find_worker(&self, task: TaskId, max_queued: u32) -> Option<Candidate<'a>> {
        let is_suitable = self.eligibility.worker_filter(task);
        let mut candidates = self
            .candidates_with_room(task, max_queued)
            .filter(|&Candidate { id, worker, mode }| is_suitable(worker) && self.may_backfill(task, id, mode));
        if let Some(preference) = self.view.locality.get(task) {
            // A free slot comes first. Otherwise a recalled attempt would return to the queue that it came from.
            return candidates.min_by_key(|candidate| (candidate.mode, preference.extra_bytes(candidate.worker.host)));
        }
        let first = candidates.next()?;
        if self.eligibility.last_choice(task) == Some(first.worker.host) {
            return candidates.find(|candidate| candidate.mode == StartMode::Immediate).or(Some(first));
        }
        Some(first)
    }

    /// Returns the workers with a free slot, as ranked by the policy, and then those with a short queue.
    fn candidates(&self, max_queued: u32) -> impl Iterator<Item = Candidate<'a>> + use<'a, E> {
        let SchedulerView { jobs, workers, .. } = self.view;
        let max_depth = jobs.max_queue_depth();
        let free_slots =
            workers.with_free_slot().map(|(id, worker)| Candidate { id, worker, mode: StartMode::Immediate });
        let queues = workers
            .shortest_queues(max_queued, max_depth)
            .filter(move |(_, worker)| worker.has_space_in_queue(max_queued, max_depth))
            .map(|(id, worker)| Candidate { id, worker, mode: StartMode::Queued });
        free_slots.chain(queues)
    }

    /// Returns the candidates that could start or queue a task if they were suitable and had no reservations.
    fn candidates_with_room(&self, task: TaskId, max_queued: u32) -> impl Iterator<Item = Candidate<'a>> {
        let request = self.view.jobs.request(task);
        let max_queued = if request.needs_only_slot() { max_queued } else { 0 };
        self.candidates(max_queued).filter(move |&Candidate { id, worker, mode }| {
            let has_room = match mode {
                StartMode::Immediate => {
                    worker.has_room(&worker.usage, &request) && self.leaves_room_for_successors(task, &request, id)
                }
                StartMode::Queued => self.has_room_in_queue(task, worker, max_queued),
            };
            has_room && self.eligibility.may_use(worker)
        })
    }

    /// Returns true if a task does not need the resources that finished tasks keep for better successors.
    fn leaves_room_for_successors(&self, task: TaskId, request: &ResourceRequest, id: WorkerId) -> bool {
        let Some(finished_tasks) = self.scheduler.successor_waits.tasks_on(id) else { return true };
        let ranking = &self.scheduler.ranking;
        let worker = &self.view.workers[&id];
        let mut usage = worker.usage.clone();
        for finished_task in finished_tasks {
            if ranking[finished_task.job]
                .successor_position
                .is_some_and(|position| position < ranking[task.job].position)
            {
                usage.add(&self.view.jobs.request(finished_task));
            }
        }
        worker.has_room(&usage, request)
    }
}
