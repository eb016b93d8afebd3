//! Backfilling: later tasks use the resources that a waiting task does not need.
//!
//! Before a task overtakes an earlier one that does not fit, the earlier one reserves its request on a worker. From
//! then on, a task may start on that worker only if the reserving task still fits once the attempts from before the
//! reservation have finished. The reserving task therefore starts by that time, whatever the durations are.
//!
//! A reservation belongs to a [`QueueEntry`], so that equal tasks start in order on whichever worker is free first. An
//! entry has at most one reservation per worker, and one per task.
//!
//! A worker has several reservations only if their tasks can run together. The older one takes precedence: if its task
//! starts and leaves too little for a newer one, that is renewed, so that the task counts as an earlier attempt.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use titan_proto::id::{AttemptId, TaskId};

use super::{Decision, Eligibility, Planner, SchedulerView};
use crate::event::{ResourceRequest, WorkerId};
use crate::resources::ResourceUsage;
use crate::state::queue::QueueEntry;
use crate::worker::Worker;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) entry: QueueEntry,
    pub(crate) request: ResourceRequest,
    /// The worker's newest attempt when the reservation was made.
    pub(crate) last_earlier_attempt: Option<AttemptId>,
}

/// The reservations of each worker that has any, oldest first.
#[derive(Debug, Default)]
pub(super) struct ReservationTable(BTreeMap<WorkerId, Vec<Reservation>>);

impl ReservationTable {
    pub(super) fn iter(&self) -> impl Iterator<Item = (WorkerId, &Reservation)> {
        self.0.iter().flat_map(|(worker, reservations)| reservations.iter().map(|reservation| (*worker, reservation)))
    }

    fn on(&self, worker: WorkerId) -> &[Reservation] {
        self.0.get(&worker).map_or(&[], Vec::as_slice)
    }

    fn of(&self, entry: QueueEntry) -> impl Iterator<Item = (WorkerId, &Reservation)> {
        self.iter().filter(move |(_, reservation)| reservation.entry == entry)
    }

    fn contains(&self, worker: WorkerId, entry: QueueEntry) -> bool {
        self.on(worker).iter().any(|reservation| reservation.entry == entry)
    }

    /// Adds a reservation, or renews one without changing its precedence.
    pub(super) fn insert(&mut self, worker: WorkerId, reservation: Reservation) {
        let reservations = self.0.entry(worker).or_default();
        match reservations.iter_mut().find(|other| other.entry == reservation.entry) {
            Some(previous) => *previous = reservation,
            None => reservations.push(reservation),
        }
    }

    pub(super) fn remove(&mut self, worker: WorkerId, entry: QueueEntry) {
        let reservations = self.0.entry(worker).or_default();
        reservations.retain(|reservation| reservation.entry != entry);
        if reservations.is_empty() {
            self.0.remove(&worker);
        }
    }

    /// Removes a reservation of an entry whose first task starts: the one on its worker, or else the newest.
    pub(super) fn consume(&mut self, worker: WorkerId, entry: QueueEntry) {
        let used =
            self.of(entry).max_by_key(|(other, reservation)| (*other == worker, reservation.last_earlier_attempt));
        if let Some((worker, _)) = used {
            self.remove(worker, entry);
        }
    }
}

impl<E: Eligibility> Planner<'_, E> {
    /// Returns the cancellations of the reservations that their tasks can no longer use.
    pub(crate) fn obsolete_reservations(&self) -> Vec<Decision> {
        let mut decisions = Vec::new();
        let mut allowances: BTreeMap<QueueEntry, usize> = BTreeMap::new();
        for (id, reservation @ Reservation { entry, request, .. }) in self.scheduler.reservations.iter() {
            let allowance = allowances.entry(*entry).or_insert_with(|| self.max_reservations(*entry));
            let is_usable = |(task, worker): (TaskId, &Worker)| {
                *allowance > 0
                    && *self.view.jobs.request(task) == *request
                    && self.eligibility.may_start(task)
                    && self.eligibility.worker_filter(task)(worker)
                    && self.fits_when_idle(worker, request, [])
            };
            if self.holder(reservation).zip(self.view.workers.get(id)).is_some_and(is_usable) {
                *allowance -= 1;
            } else {
                decisions.push(Decision::CancelReservation(id, *entry));
            }
        }
        decisions
    }

    /// Returns the changes to the reservations that a worker's newest attempt has overridden.
    pub(crate) fn overridden_reservations(&self, task: TaskId, id: WorkerId) -> Vec<Decision> {
        let worker = &self.view.workers[&id];
        let is_broken = |reservation: &&Reservation| {
            !worker.has_room(&self.usage_after(worker, reservation.last_earlier_attempt), &reservation.request)
        };
        let revise = |reservation: &Reservation| {
            if self.fits_when_idle(worker, &self.view.jobs.request(task), [reservation]) {
                Decision::Reserve(
                    id,
                    Reservation { last_earlier_attempt: worker.newest_attempt(), ..reservation.clone() },
                )
            } else {
                Decision::CancelReservation(id, reservation.entry)
            }
        };
        self.scheduler.reservations.on(id).iter().filter(is_broken).map(revise).collect()
    }

    fn max_reservations(&self, entry: QueueEntry) -> usize {
        let SchedulerView { jobs, queue, workers, .. } = self.view;
        let is_single_row = queue.head_of(entry).is_some_and(|task| jobs.rows_differ(task.job));
        if is_single_row { 1 } else { queue.count_equal_tasks(entry, workers.len()) }
    }

    /// Returns the next step in protecting a waiting task from a later one that is about to use `contested_worker`.
    pub(super) fn reserve(&self, task: TaskId, contested_worker: WorkerId) -> Option<Decision> {
        let table = &self.scheduler.reservations;
        let entry = self.view.queue.entry_of(task);
        let request = self.view.jobs.request(task);
        let is_suitable = self.eligibility.worker_filter(task);
        let has_lower_priority =
            |other: &Reservation| self.holder(other).is_none_or(|holder| self.priority(holder) < self.priority(task));
        let is_reservable = |id: WorkerId, worker: &Worker| {
            let others = table.on(id).iter().filter(|other| !has_lower_priority(other));
            !table.contains(id, entry) && is_suitable(worker) && self.fits_when_idle(worker, &request, others)
        };
        if !is_reservable(contested_worker, &self.view.workers[&contested_worker])
            || table.of(entry).count() >= self.max_reservations(entry)
        {
            return None;
        }
        let candidates = self.view.workers.iter().filter(|(id, worker)| is_reservable(*id, worker));
        let (id, worker) =
            candidates.min_by_key(|(id, worker)| (worker.shortfall(&request), worker.assigned_count(), *id))?;
        if !self.fits_when_idle(worker, &request, table.on(id)) {
            let displaced = table.on(id).iter().rfind(|other| has_lower_priority(other))?;
            return Some(Decision::CancelReservation(id, displaced.entry));
        }
        let last_earlier_attempt = worker.newest_attempt();
        Some(Decision::Reserve(id, Reservation { entry, request: request.into_owned(), last_earlier_attempt }))
    }

    /// Returns true if a worker's reservations allow it to get a task.
    pub(super) fn may_backfill(&self, task: TaskId, id: WorkerId) -> bool {
        let mut has_older_reservation = false;
        for reservation in self.scheduler.reservations.on(id) {
            let worker = &self.view.workers[&id];
            has_older_reservation |= reservation.entry == self.view.queue.entry_of(task);
            if self.overrides(task, reservation, worker, has_older_reservation) {
                continue;
            }
            let mut usage = self.usage_after(worker, reservation.last_earlier_attempt);
            usage.add(&self.view.jobs.request(task));
            // A queued attempt takes the next free slot, even if the reserving task could use it.
            if worker.free_slots() == 0 || !worker.has_room(&usage, &reservation.request) {
                return false;
            }
        }
        true
    }

    /// Returns true if a task may ignore a reservation.
    fn overrides(&self, task: TaskId, reservation: &Reservation, worker: &Worker, has_older_reservation: bool) -> bool {
        let Some(holder) = self.holder(reservation) else { return true };
        let (own, other) = (&self.scheduler.ranking[task.job], &self.scheduler.ranking[holder.job]);
        // If only one of the two can run, the better one does. But a smaller task could starve the other.
        let is_better_alternative = || {
            own.position < other.position
                && own.estimate.concurrency <= other.estimate.concurrency
                && !self.fits_when_idle(worker, &self.view.jobs.request(task), [reservation])
        };
        match self.priority(task).cmp(&self.priority(holder)) {
            Ordering::Greater => true,
            Ordering::Equal => has_older_reservation || is_better_alternative(),
            Ordering::Less => false,
        }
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
        for &id in worker.attempts.iter().rev().take_while(|id| has_replicas || Some(**id) > last_attempt) {
            let request = self.view.jobs.attempt_request(self.view.workers.attempt(id));
            if request.is_slotless || Some(id) > last_attempt {
                usage.add(&request);
            }
        }
        usage
    }

    fn holder(&self, reservation: &Reservation) -> Option<TaskId> {
        self.view.queue.head_of(reservation.entry)
    }

    fn priority(&self, task: TaskId) -> i32 {
        self.view.jobs[task.job].spec.priority
    }
}
