//! The resources that waiting tasks have reserved. [`super::backfill`] has the rules.

use std::collections::BTreeMap;

use titan_proto::id::AttemptId;

use crate::event::{ResourceRequest, WorkerId};
use crate::state::queue::QueueEntry;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reservation {
    pub(crate) entry: QueueEntry,
    pub(crate) request: ResourceRequest,
    /// The reservation ends once the worker runs this many tasks with the request.
    pub(crate) task_count: usize,
    /// The worker's newest attempt when the reservation was made.
    pub(crate) last_earlier_attempt: Option<AttemptId>,
}

/// The reservations of each worker that has any, oldest first.
#[derive(Debug, Default)]
pub(super) struct ReservationTable(BTreeMap<WorkerId, Vec<Reservation>>);

impl ReservationTable {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (WorkerId, &Reservation)> {
        self.0.iter().flat_map(|(worker, reservations)| reservations.iter().map(|reservation| (*worker, reservation)))
    }

    pub(super) fn on(&self, worker: WorkerId) -> &[Reservation] {
        self.0.get(&worker).map_or(&[], Vec::as_slice)
    }

    pub(super) fn of(&self, entry: QueueEntry) -> impl Iterator<Item = (WorkerId, &Reservation)> {
        self.iter().filter(move |(_, reservation)| reservation.entry == entry)
    }

    pub(super) fn contains(&self, worker: WorkerId, entry: QueueEntry) -> bool {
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
}
