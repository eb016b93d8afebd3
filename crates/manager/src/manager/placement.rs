//! Gives pending tasks to workers. Free slots come first. Then each worker gets a short queue, so that a round trip
//! never leaves a core idle. Tasks come back from those queues when another worker is idle.
//!
//! A large request isn't starved by small ones. The first task in the queue's order that finds no room, though a worker
//! is large enough for it, reserves a worker: the one that lacks least of what the task asks for. Tasks that come later
//! in that order don't start there until it fits. There is one reservation at a time, and it stays where it is as long
//! as that makes sense. So at most one worker runs dry, and only as long as its attempts take.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Part, ToAgent};

use super::Manager;
use crate::backpressure::Backpressure;
use crate::effect::{Effect, Record};
use crate::event::{HostId, WorkerId};
use crate::state::queue::Reservation;
use crate::worker::{Phase, Worker};

/// Number of a job's tasks in a row that a host has to turn away, because it lacks what they need, before it gets no
/// more of that job while others can take them. A lower number would give the host up for one odd task, and a higher
/// one would send it more tasks only to be turned away.
const LACKS_TO_AVOID: u32 = 3;

impl Manager {
    /// Gives pending tasks to workers until no worker has room for any, or the next task has to wait.
    pub(super) fn place(&mut self) {
        self.admission.review(self.workers.healthy() as u64 >= u64::from(self.config.min_workers));
        let is_open = self.admission.is_open() && !self.is_stopping() && !self.may_be_about_to_halt();
        while is_open && !self.queue.is_empty() {
            if self.admission.must_wait(self.config.start_delay, self.now) {
                return;
            }
            let Some((task, worker)) = self.next_placement() else { return };
            self.start(task, worker);
        }
    }

    fn next_placement(&mut self) -> Option<(TaskId, WorkerId)> {
        if let Some(placement) = self.next_replica() {
            return Some(placement);
        }
        if self.controls.is_paused {
            return None;
        }
        let prefill = self.prefill_limit();
        let has_place = |worker: &Worker| self.gets_tasks(worker) && worker.has_place(prefill, self.jobs.max_depth());
        if !self.asked(prefill).any(|(_, worker, _)| has_place(worker)) {
            return None;
        }
        let (placement, reservation) = self.find_placement(prefill);
        if let Some(reservation) = reservation {
            self.queue.reserve(reservation);
        }
        placement
    }

    /// Returns the workers in the order in which they are asked for room: those with a free slot, as the policy ranks them,
    /// then those with a short queue. With each comes how many attempts it may hold beyond its slots: none, or `prefill`.
    fn asked(&self, prefill: u32) -> impl Iterator<Item = (WorkerId, &Worker, u32)> {
        let idle = self.workers.idle().map(|(id, worker)| (id, worker, 0));
        let queues = self.workers.shortest_queues(prefill, self.jobs.max_depth());
        idle.chain(queues.map(move |(id, worker)| (id, worker, prefill)))
    }

    /// Returns the first task that a worker could take, with that worker. Also returns the reservation for the first
    /// task before it that found no room.
    fn find_placement(&self, prefill: u32) -> (Option<(TaskId, WorkerId)>, Option<Reservation>) {
        let mut reservation: Option<Reservation> = None;
        let mut without_room: SortedSet<JobId> = SortedSet::new();
        for task in self.queue.heads() {
            if self.admission.backpressure().holds(task) {
                continue;
            }
            if without_room.contains(&task.job) || self.services.contains(task.job) || !self.is_served(task.job) {
                continue;
            }
            let reserved = reservation.map(|reservation| reservation.worker);
            let is_second_attempt = !self.jobs.is_pending(task);
            let own_prefill = if is_second_attempt { 0 } else { prefill };
            if let Some(worker) = self.find_worker(task, own_prefill, reserved) {
                return (Some((task, worker)), reservation);
            }
            reservation = reservation.or_else(|| self.reserve(task));
            if !self.has_room_for_others(task.job, prefill) {
                without_room.insert(task.job);
            }
        }
        (None, reservation)
    }

    /// Returns true if some worker has room for tasks of that job, whatever troubles a single one of them has had.
    fn has_room_for_others(&self, job: JobId, prefill: u32) -> bool {
        self.asked(prefill).any(|(_, worker, most)| self.gets_tasks(worker) && self.has_room(job, worker, most))
    }

    /// Reserves the worker that lacks least of what a task asks for. If the task has a reservation that still makes sense, it stays.
    fn reserve(&self, task: TaskId) -> Option<Reservation> {
        if !self.jobs.is_pending(task) {
            return None;
        }
        let request = &self.jobs[task.job].spec.request;
        let suits = self.suits(task);
        let is_able = |worker: &Worker| suits(worker) && !self.config.throttles(worker);
        let before = self.queue.reservation().filter(|before| before.task == task);
        if let Some(before) = before.filter(|before| self.workers.get(before.worker).is_some_and(is_able)) {
            return Some(before);
        }
        let able = self.workers.iter().filter(|(_, worker)| is_able(worker));
        let (worker, _) = able.min_by_key(|(id, worker)| (worker.missing(request), worker.held(), *id))?;
        Some(Reservation { task, worker })
    }

    /// Returns how many attempts a worker may hold beyond its slots, if its slots and the tasks' pace allow as many: a
    /// fair share of what waits. Returns 0 if each start has to be checked or timed by itself.
    fn prefill_limit(&self) -> u32 {
        let config = &self.config;
        // A queued attempt might start before its agent is told of a halt.
        if !config.start_delay.is_zero() || config.has_gate() || config.halt.is_some() {
            return 0;
        }
        u32::try_from(self.queue.len() / self.hosts.expected().max(1)).unwrap_or(u32::MAX)
    }

    /// Returns the worker that is to take that task. It may hold up to `prefill` attempts beyond its slots.
    pub(super) fn find_worker(&self, task: TaskId, prefill: u32, reserved: Option<WorkerId>) -> Option<WorkerId> {
        let suits = self.suits(task);
        let mut asked = self.asked(prefill).filter(|(id, ..)| Some(*id) != reserved);
        let could = |worker: &Worker, most: u32| self.has_room(task.job, worker, most) && suits(worker);
        asked.find(|(_, worker, most)| could(worker, *most)).map(|(id, ..)| id)
    }

    /// Returns a test whether a worker could take that task, whatever else it holds.
    pub(super) fn suits(&self, task: TaskId) -> impl Fn(&Worker) -> bool {
        // A worker that already holds the task counts too: the task isn't taken from there to go to a host that it avoids.
        let could = |worker: &&Worker| self.gets_tasks(worker) && self.could_take(task, worker);
        let avoids_any = self.retries.avoided_host(task).is_some() || !self.jobs[task.job].lacks.is_empty();
        let is_avoiding = avoids_any && self.workers.values().filter(could).any(|it| !self.avoids(task, it.host));
        move |worker| self.fits(task, worker) && !(is_avoiding && self.avoids(task, worker.host))
    }

    /// Returns true if a task shouldn't go to that host while there is another one.
    fn avoids(&self, task: TaskId, host: HostId) -> bool {
        let lacks = &self.jobs[task.job].lacks;
        self.retries.avoided_host(task) == Some(host) || lacks.get(&host).is_some_and(|&times| times >= LACKS_TO_AVOID)
    }

    /// Returns true if a worker is HEALTHY and its host is neither quarantined nor draining.
    pub(super) fn gets_tasks(&self, worker: &Worker) -> bool {
        worker.is_healthy() && !self.quarantines.contains(worker.host) && !self.is_draining(worker.host)
    }

    /// Returns true if that worker gets tasks, holds neither this one nor one that must not run beside it, and could take it
    /// if nothing else ran there.
    fn fits(&self, task: TaskId, worker: &Worker) -> bool {
        let holds_it = self.jobs.state(task).live().any(|attempt| worker.attempts.contains(&attempt));
        // Tasks that are lost together are retried together. Unless they are separated, one that crashes its agent fails the others too.
        let must_be_separated = self.is_near_crash_limit(task)
            && self.workers.attempts_of(worker).any(|held| self.is_near_crash_limit(held.task));
        self.gets_tasks(worker)
            && !holds_it
            && !must_be_separated
            && self.could_take(task, worker)
            && self.has_time(task.job, worker)
    }

    /// Returns true if a task has been lost with its agent, and one more loss fails it. Replicas do not count: they never finish.
    fn is_near_crash_limit(&self, task: TaskId) -> bool {
        let losses = self.jobs[task].losses;
        losses > 0 && losses + 1 >= self.config.crash_limit && !self.services.contains(task.job)
    }

    /// Returns true if a worker has a place and everything that tasks of that job ask for, at the moment.
    fn has_room(&self, job: JobId, worker: &Worker, prefill: u32) -> bool {
        let request = &self.jobs[job].spec.request;
        let depth = self.jobs[job].pace.depth();
        // What is queued begins when something else has ended.
        let may_queue = prefill > 0
            && worker.may_queue(request)
            && worker.has_place(prefill, depth)
            && self.has_time_for(depth.saturating_add(1), job, worker);
        let may_start = worker.free_slots() > 0 && worker.has_free(request);
        (may_start || may_queue) && !self.config.throttles(worker) && self.has_time(job, worker)
    }

    pub(super) fn start(&mut self, task: TaskId, worker: WorkerId) {
        let request = &self.jobs[task.job].spec.request;
        let (attempt, is_new_job) = self.workers.start(self.config.epoch, task, worker, request);
        self.admission.note_start(self.now);
        self.queue.remove(task);
        self.jobs.add_attempt(task, attempt);
        let tried = self.jobs[task].tried;
        let host = self.workers[&worker].host;
        if is_new_job {
            self.introduce_services(worker, task.job);
            let work = self.jobs[task.job].spec.work.clone();
            self.effects.push(Effect::Send { worker, message: ToAgent::Job { job: task.job, work } });
        }
        self.effects.push(Effect::Record(Record::Given { task, attempt, host }));
        self.effects.push(Effect::Send { worker, message: ToAgent::Start { attempt, task, tried, part: Part::OfJob } });
    }

    /// Asks workers to give back attempts that they haven't begun, when another worker is idle and nothing that waits can go there.
    pub(super) fn take_back_for_idle(&mut self) {
        let has_queues = self.workers.longest_queues().next().is_some();
        if !has_queues || self.admission.delayed_until().is_some() || self.is_stopping() || !self.admission.is_open() {
            return;
        }
        let idle = self.workers.idle().filter(|(_, worker)| self.gets_tasks(worker));
        let idle: u32 = idle.map(|(_, worker)| worker.free_slots()).sum();
        for _ in self.workers.recalling()..idle {
            let Some(attempt) = self.longest_queue_end() else { return };
            self.workers.recall([attempt], &mut self.effects);
        }
    }

    /// Returns the last attempt of the longest queue that a free slot elsewhere could take.
    fn longest_queue_end(&self) -> Option<AttemptId> {
        let reserved = self.queue.reservation().map(|reservation| reservation.worker);
        self.workers.longest_queues().find_map(|donor| {
            donor.attempts.iter().rev().copied().find(|id| {
                let attempt = self.workers.attempt(*id);
                attempt.phase == Phase::Scheduled && self.find_worker(attempt.task, 0, reserved).is_some()
            })
        })
    }

    pub(super) fn on_backpressure(&mut self, backpressure: Backpressure) {
        self.admission.set_backpressure(backpressure);
        let is_held_back = |task: TaskId| backpressure.holds(task) && !self.services.contains(task.job);
        let held = self.workers.attempts_where(|held| is_held_back(held.task));
        self.workers.recall(held, &mut self.effects);
    }
}
