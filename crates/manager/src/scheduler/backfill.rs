//! Backfilling: later tasks use the resources that a waiting task does not need.
//!
//! Before a task overtakes an earlier one that does not fit, the earlier one reserves its request on a worker. From
//! then on, a task may start on that worker only if the reserving task still fits once the attempts from before the
//! reservation have finished. The reserving task therefore starts by that time, whatever the durations are.
//!
//! A reservation belongs to a [`QueueEntry`], so that equal tasks start in order on whichever worker is free first. If the
//! overtaking job keeps several of them off a worker, they reserve it together. A single one would only ever replace
//! its predecessor, and a host's second GPU could stay idle for lack of cores.
//!
//! A worker has several reservations only if their tasks can run together. The older one takes precedence: if its task
//! starts and leaves too little for a newer one, that is renewed, so that the task counts as an earlier attempt.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use titan_proto::id::{AttemptId, JobId, TaskId};

use super::reservations::Reservation;
use super::{Decision, Eligibility, Planner, SchedulerView, estimates};
use crate::event::{ResourceRequest, WorkerId};
use crate::resources::ResourceUsage;
use crate::state::queue::QueueEntry;
use crate::worker::{StartMode, Worker};

impl<E: Eligibility> Planner<'_, E> {
    /// Returns the decisions that cancel or reduce the reservations that their tasks can no longer use.
    pub(crate) fn obsolete_reservations(&self) -> Vec<Decision> {
        if self.scheduler.reservations.is_empty() {
            return Vec::new();
        }
        let mut decisions = Vec::new();
        let mut unreserved_counts: BTreeMap<QueueEntry, usize> = BTreeMap::new();
        for (id, reservation @ Reservation { entry, request, .. }) in self.scheduler.reservations.iter() {
            let unreserved_count = unreserved_counts.entry(*entry).or_insert_with(|| {
                let max_count = self.scheduler.reservations.of(*entry).map(|(_, other)| other.task_count).sum();
                self.waiting_count(*entry, max_count)
            });
            let is_usable = |(task, worker): (TaskId, &Worker)| {
                *self.view.jobs.request(task) == *request
                    && (self.eligibility.may_start(task) || self.is_waiting_replica(task, id))
                    && self.eligibility.worker_filter(task)(worker)
                    && self.fits_when_idle(worker, request, [])
            };
            if *unreserved_count == 0 || !self.holder(reservation).zip(self.view.workers.get(id)).is_some_and(is_usable)
            {
                decisions.push(Decision::CancelReservation(id, *entry));
                continue;
            }
            let outstanding_count = self.outstanding_count(&self.view.workers[&id], reservation);
            if outstanding_count > *unreserved_count {
                let task_count = reservation.task_count - (outstanding_count - *unreserved_count);
                decisions.push(Decision::Reserve(id, Reservation { task_count, ..reservation.clone() }));
            }
            *unreserved_count = unreserved_count.saturating_sub(outstanding_count);
        }
        decisions
    }

    /// Returns the changes to a worker's reservations after it has got a task from `entry`.
    pub(crate) fn reservations_after_start(&self, task: TaskId, entry: QueueEntry, id: WorkerId) -> Vec<Decision> {
        let revise = |reservation: &Reservation| {
            let worker = &self.view.workers[&id];
            let cancellation = Decision::CancelReservation(id, reservation.entry);
            if reservation.entry == entry {
                let is_fulfilled =
                    self.count_equal_attempts(worker, &reservation.request, None) >= reservation.task_count;
                is_fulfilled.then_some(cancellation)
            } else if self.will_fit(worker, reservation) {
                None
            } else if self.fits_when_idle(worker, &self.view.jobs.request(task), [reservation]) {
                let last_earlier_attempt = worker.newest_attempt();
                Some(Decision::Reserve(id, Reservation { task_count: 1, last_earlier_attempt, ..reservation.clone() }))
            } else {
                Some(cancellation)
            }
        };
        self.scheduler.reservations.on(id).iter().filter_map(revise).collect()
    }

    /// Returns the number of an entry's tasks that may reserve, up to `max_count`.
    fn waiting_count(&self, entry: QueueEntry, max_count: usize) -> usize {
        let SchedulerView { jobs, queue, .. } = self.view;
        let is_single_row = queue.head_of(entry).is_some_and(|task| jobs.rows_differ(task.job));
        if is_single_row { 1 } else { queue.count_equal_tasks(entry, max_count) }
    }

    /// Returns the next step in protecting a waiting task from `later_job`, which is about to use a worker.
    pub(super) fn reserve(&self, task: TaskId, later_job: JobId, contested_worker: WorkerId) -> Option<Decision> {
        let table = &self.scheduler.reservations;
        let entry = self.view.queue.entry_of(task);
        let request = self.view.jobs.request(task);
        let is_suitable = self.eligibility.worker_filter(task);
        let has_lower_priority =
            |other: &Reservation| self.holder(other).is_none_or(|holder| self.priority(holder) < self.priority(task));
        let is_reservable = |id: WorkerId, worker: &Worker| {
            let others = table.on(id).iter().filter(|other| !has_lower_priority(other));
            let lacks_resources = || !worker.has_free_resources(&worker.usage, &request);
            let may_need_reservation =
                || !request.is_slotless || (lacks_resources() && self.is_waiting_replica(task, id));
            !table.contains(id, entry)
                && is_suitable(worker)
                && self.fits_when_idle(worker, &request, others)
                && may_need_reservation()
        };
        if !is_reservable(contested_worker, &self.view.workers[&contested_worker]) {
            return None;
        }
        let reserved_counts = table.of(entry).map(|(id, other)| self.outstanding_count(&self.view.workers[&id], other));
        let reserved_count: usize = reserved_counts.sum();
        let count_unreserved =
            |max_count: usize| self.waiting_count(entry, reserved_count + max_count).saturating_sub(reserved_count);
        if count_unreserved(1) == 0 {
            return None;
        }
        let candidates = self.view.workers.iter().filter(|(id, worker)| is_reservable(*id, worker));
        let (id, worker) =
            candidates.min_by_key(|(id, worker)| (worker.shortfall(&request), worker.assigned_count(), *id))?;
        if !self.fits_when_idle(worker, &request, table.on(id)) {
            let displaced = table.on(id).iter().rfind(|other| has_lower_priority(other))?;
            return Some(Decision::CancelReservation(id, displaced.entry));
        }
        let task_count = count_unreserved(self.count_to_reserve(worker, &request, later_job));
        let last_earlier_attempt = worker.newest_attempt();
        Some(Decision::Reserve(
            id,
            Reservation { entry, request: request.into_owned(), task_count, last_earlier_attempt },
        ))
    }

    /// Returns how many tasks with this request a worker could run without `later_job`, or 1 if that job is not in
    /// their way. Reserving more would only leave resources idle.
    fn count_to_reserve(&self, worker: &Worker, request: &ResourceRequest, later_job: JobId) -> usize {
        let mut usage = ResourceUsage::default();
        let in_shared_slots = self.view.workers.shared_attempts(worker).take(worker.usage.shared_slots as usize);
        for id in worker.dedicated_attempts.iter().copied().chain(in_shared_slots) {
            let attempt = self.view.workers.attempt(id);
            let held = self.view.jobs.attempt_request(attempt);
            if attempt.task.job != later_job || *held == *request {
                usage.add(&held);
            }
        }
        let mut additional_count = 0;
        while worker.has_room(&usage, request) {
            usage.add(request);
            additional_count += 1;
        }
        if additional_count == 0 {
            return 1;
        }
        // The equal attempts include queued ones, which cannot all run at once.
        let max_count = worker.capacity.concurrency(request) as usize;
        (additional_count + self.count_equal_attempts(worker, request, None)).min(max_count)
    }

    /// Returns true if a worker's reservations allow it to get a task.
    pub(super) fn may_backfill(&self, task: TaskId, id: WorkerId, mode: StartMode) -> bool {
        let mut has_older_reservation = false;
        for reservation in self.scheduler.reservations.on(id) {
            let worker = &self.view.workers[&id];
            has_older_reservation |= reservation.entry == self.view.queue.entry_of(task);
            if self.overrides(task, reservation, worker, has_older_reservation) {
                continue;
            }
            let mut usage = self.usage_after(worker, reservation.last_earlier_attempt);
            match mode {
                StartMode::Immediate => usage.add(&self.view.jobs.request(task)),
                // The reserving task would wait behind the queue, even if another slot became free.
                StartMode::Queued if reservation.request.needs_only_slot() => return false,
                // A queue keeps all shared slots in use.
                StartMode::Queued => usage.set_shared_slots(worker.usage.shared_slots),
            }
            if !self.fits_reserving_tasks(worker, reservation, usage) {
                return false;
            }
        }
        true
    }

    /// Returns true if a worker's reservations allow its queue to take a free slot.
    pub(super) fn may_add_shared_slot(&self, id: WorkerId) -> bool {
        let worker = &self.view.workers[&id];
        self.scheduler.reservations.on(id).iter().all(|reservation| {
            let mut usage = self.usage_after(worker, reservation.last_earlier_attempt);
            let slots = worker.usage.shared_slots + 1;
            let later_slots = self.count_later_shared_attempts(worker, reservation.last_earlier_attempt, slots);
            usage.set_shared_slots(later_slots);
            // Earlier attempts may use any slot, because the reserving task waits for them anyway.
            later_slots < slots || self.fits_reserving_tasks(worker, reservation, usage)
        })
    }

    /// Returns true if a task is a replica that would start on a worker once that has the resources.
    fn is_waiting_replica(&self, task: TaskId, id: WorkerId) -> bool {
        self.eligibility.startable_replicas().any(|replica| replica == task)
            && !self.would_block_task(&self.view.jobs.request(task), id)
    }

    /// Returns true if a replica would take the only worker that a task can use. The replica may run until that task
    /// has finished, so the task must go first. That is possible if it is ready, or does not depend on any service.
    pub(crate) fn would_block_task(&self, replica_request: &ResourceRequest, id: WorkerId) -> bool {
        let SchedulerView { jobs, queue, workers, .. } = self.view;
        let worker = &workers[&id];
        let mut usage = self.usage_after(worker, worker.newest_attempt());
        usage.add(replica_request);
        let is_blocked = |request: &ResourceRequest, is_suitable: &dyn Fn(&Worker) -> bool| {
            let usable_workers =
                workers.iter().filter(|(_, other)| is_suitable(other) && self.fits_when_idle(other, request, []));
            !worker.has_room(&usage, request) && usable_workers.map(|(other_id, _)| other_id).eq([id])
        };
        let mut ready_tasks = queue.heads().filter(|task| self.eligibility.may_start(*task));
        let mut later_requests = jobs
            .possibly_unfinished()
            .filter(|(_, job)| !job.involves_service && !job.is_finished())
            .map(|(job, _)| jobs.largest_request(job));
        ready_tasks.any(|task| is_blocked(&jobs.request(task), &self.eligibility.worker_filter(task)))
            || later_requests.any(|request| is_blocked(&request, &|other| other.capacity.satisfies(&request)))
    }

    /// Returns true if the replicas on a worker leave too little for a request, however long it waits.
    pub(crate) fn is_blocked_by_replicas(&self, worker: &Worker, request: &ResourceRequest) -> bool {
        worker.has_room(&ResourceUsage::default(), request) && !self.fits_when_idle(worker, request, [])
    }

    /// Returns true if a task may ignore a reservation.
    fn overrides(&self, task: TaskId, reservation: &Reservation, worker: &Worker, has_older_reservation: bool) -> bool {
        let Some(holder) = self.holder(reservation) else { return true };
        let ranks_first = self.scheduler.position(task.job) < self.scheduler.position(holder.job);
        // A better task takes over only where that starves nothing: if it is an alternative that is at least as large,
        // or if the first of the reserving tasks has started.
        let is_alternative = || {
            !self.fits_when_idle(worker, &self.view.jobs.request(task), [reservation])
                && self.concurrency(task) <= self.concurrency(holder)
        };
        let has_started_task = || self.outstanding_count(worker, reservation) < reservation.task_count;
        let takes_over = ranks_first && (is_alternative() || has_started_task());
        match self.priority(task).cmp(&self.priority(holder)) {
            Ordering::Greater => true,
            Ordering::Equal => has_older_reservation || takes_over,
            Ordering::Less => false,
        }
    }

    /// Returns true if the reserving tasks fit once their earlier attempts have finished.
    fn will_fit(&self, worker: &Worker, reservation: &Reservation) -> bool {
        self.fits_reserving_tasks(worker, reservation, self.usage_after(worker, reservation.last_earlier_attempt))
    }

    fn fits_reserving_tasks(&self, worker: &Worker, reservation: &Reservation, mut usage: ResourceUsage) -> bool {
        for _ in 1..self.outstanding_count(worker, reservation) {
            usage.add(&reservation.request);
        }
        worker.has_room(&usage, &reservation.request)
    }

    /// Returns the number of tasks for which a reservation must still keep room; at least 1.
    fn outstanding_count(&self, worker: &Worker, reservation: &Reservation) -> usize {
        if reservation.task_count == 1 {
            return 1;
        }
        let started_count = self.count_equal_attempts(worker, &reservation.request, reservation.last_earlier_attempt);
        reservation.task_count.saturating_sub(started_count).max(1)
    }

    /// Counts a worker's attempts after `last_attempt` that have this request.
    fn count_equal_attempts(
        &self,
        worker: &Worker,
        request: &ResourceRequest,
        last_attempt: Option<AttemptId>,
    ) -> usize {
        let attempts = if request.needs_only_slot() { &worker.attempts } else { &worker.dedicated_attempts };
        let later_attempts = attempts.iter().rev().take_while(|id| Some(**id) > last_attempt);
        later_attempts.filter(|id| *self.view.jobs.attempt_request(self.view.workers.attempt(**id)) == *request).count()
    }

    /// Returns true if a request fits beside the tasks of these reservations, once the worker's attempts have finished.
    fn fits_when_idle<'r>(
        &self,
        worker: &Worker,
        request: &ResourceRequest,
        reservations: impl IntoIterator<Item = &'r Reservation>,
    ) -> bool {
        let mut usage = self.usage_after(worker, worker.newest_attempt());
        for reservation in reservations {
            usage.add(&reservation.request);
        }
        worker.has_room(&usage, request)
    }

    /// Returns what remains in use once the attempts up to `last_attempt` have finished, which replicas never do.
    fn usage_after(&self, worker: &Worker, last_attempt: Option<AttemptId>) -> ResourceUsage {
        let has_replicas = worker.usage.slotless_attempt_count > 0;
        let mut usage = ResourceUsage::default();
        for &id in worker.dedicated_attempts.iter().rev().take_while(|id| has_replicas || Some(**id) > last_attempt) {
            let request = self.view.jobs.attempt_request(self.view.workers.attempt(id));
            if request.is_slotless || Some(id) > last_attempt {
                usage.add(&request);
            }
        }
        usage.set_shared_slots(self.count_later_shared_attempts(worker, last_attempt, worker.usage.shared_slots));
        usage
    }

    /// Counts a worker's attempts after `last_attempt` that need only a slot, up to `max_count`.
    fn count_later_shared_attempts(&self, worker: &Worker, last_attempt: Option<AttemptId>, max_count: u32) -> u32 {
        let later_attempts = self.view.workers.shared_attempts(worker).rev().take_while(|id| Some(*id) > last_attempt);
        later_attempts.take(max_count as usize).count() as u32
    }

    /// Returns how many tasks like this one the idle cluster could run at once.
    fn concurrency(&self, task: TaskId) -> u64 {
        if self.view.jobs.limits(task, None).is_some() {
            // The ranking may have used the request of another row.
            estimates::concurrency(&self.view.jobs.request(task), self.view)
        } else {
            self.scheduler.ranking[task.job].estimate.concurrency
        }
    }

    fn holder(&self, reservation: &Reservation) -> Option<TaskId> {
        self.view.queue.head_of(reservation.entry)
    }

    fn priority(&self, task: TaskId) -> i32 {
        self.view.jobs[task.job].spec.priority
    }
}
