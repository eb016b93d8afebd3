//! Keeps the workers in the order in which they are asked for room: first those with a free slot, as the policy ranks them,
//! then those with short queues. So a placement looks at few workers, however many there are.

use std::ops::Index;

use titan_collections::{SortedMap, SortedSet};

use crate::event::WorkerId;
use crate::policy::{PolicyKind, Rank, SHARE_BITS, share};
use crate::worker::{Health, Worker};

/// All workers, with the order in which they are asked.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    workers: SortedMap<WorkerId, Worker>,
    policy: PolicyKind,
    /// The worker that got the last task, if workers take turns.
    last: Option<WorkerId>,
    /// All HEALTHY workers.
    order: SortedSet<(Place, WorkerId)>,
    /// Number of workers for each number of slots.
    slots: SortedMap<u32, usize>,
}

/// Place of a HEALTHY worker in the order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    /// A slot is free. The policy gives the worker this rank.
    Idle(Rank),
    /// No slot is free. The queue has this length for each slot; attempts that were asked back don't count.
    Full(u64),
}

/// Beginning of the workers without a free slot.
const FIRST_FULL: (Place, WorkerId) = (Place::Full(0), WorkerId(0));

impl Roster {
    pub(crate) fn new(policy: PolicyKind) -> Self {
        Self { policy, ..Self::default() }
    }

    pub(crate) fn get(&self, worker: WorkerId) -> Option<&Worker> {
        self.workers.get(&worker)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    /// Returns the workers in the order in which they joined.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (WorkerId, &Worker)> {
        self.workers.iter().map(|(id, worker)| (*id, worker))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values()
    }

    /// Returns the ids of the workers for which that is true.
    pub(crate) fn which(&self, is_wanted: impl Fn(&Worker) -> bool) -> Vec<WorkerId> {
        self.iter().filter(|(_, worker)| is_wanted(worker)).map(|(id, _)| id).collect()
    }

    /// Returns the number of HEALTHY workers.
    pub(crate) fn healthy(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn insert(&mut self, id: WorkerId, worker: Worker) {
        *self.slots.entry(worker.capacity.slots).or_default() += 1;
        self.order.extend(self.place_of(&worker).map(|place| (place, id)));
        let before = self.workers.insert(id, worker);
        assert!(before.is_none(), "a worker's name is used once");
    }

    pub(crate) fn remove(&mut self, id: WorkerId) -> Option<Worker> {
        let worker = self.workers.remove(&id)?;
        self.leave(id, self.place_of(&worker));
        let alike = self.slots.get_mut(&worker.capacity.slots).expect("it was counted");
        *alike -= 1;
        if *alike == 0 {
            self.slots.remove(&worker.capacity.slots);
        }
        Some(worker)
    }

    /// Changes a worker, if it is there, and moves it to its new place in the order. `change` leaves the slots of its
    /// capacity as they are.
    pub(crate) fn change<T>(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker) -> T) -> Option<T> {
        let before = self.place_of(self.workers.get(&id)?);
        let changed = change(self.workers.get_mut(&id)?);
        let after = self.place_of(&self.workers[&id]);
        if before != after {
            self.leave(id, before);
            self.order.extend(after.map(|place| (place, id)));
        }
        Some(changed)
    }

    /// Returns the HEALTHY workers with a free slot, in the order in which the policy takes them.
    pub(crate) fn idle(&self) -> impl Iterator<Item = (WorkerId, &Worker)> {
        let next = self.last.map_or(WorkerId(0), |last| WorkerId(last.0 + 1));
        let first = (Place::Idle(Rank::MIN), next);
        let idle = self.order.range(first..FIRST_FULL).chain(self.order.range(..first));
        idle.map(|(_, id)| (*id, &self.workers[id]))
    }

    /// Notes that a worker gets a task.
    pub(crate) fn picked(&mut self, worker: WorkerId) {
        self.last = (self.policy == PolicyKind::RoundRobin).then_some(worker);
    }

    /// Returns the HEALTHY workers without a free slot, the shortest queue first, each with the length of its queue for each slot.
    fn full(&self) -> impl DoubleEndedIterator<Item = (u64, WorkerId)> {
        self.order.range(FIRST_FULL..).filter_map(|(place, id)| match place {
            Place::Full(length) => Some((*length, *id)),
            Place::Idle(_) => None,
        })
    }

    /// Returns the HEALTHY workers without a free slot that may have room for another attempt, the shortest queue first. These are the
    /// workers with fewer than `beyond` attempts beyond their slots and fewer than `depth` for each slot, and a few others.
    pub(crate) fn shortest_queues(&self, beyond: u32, depth: u32) -> impl Iterator<Item = (WorkerId, &Worker)> {
        let fewest_slots = u128::from(self.slots.keys().next().copied().unwrap_or(1));
        let may_have_room = move |length: u64| {
            length >> SHARE_BITS < u64::from(depth)
                && (u128::from(length) * fewest_slots) >> SHARE_BITS < u128::from(beyond)
        };
        self.full().take_while(move |(length, _)| may_have_room(*length)).map(|(_, id)| (id, &self.workers[&id]))
    }

    /// Returns the HEALTHY workers with attempts beyond their slots that weren't asked back, the longest queue first.
    pub(crate) fn longest_queues(&self) -> impl Iterator<Item = &Worker> {
        self.full().rev().take_while(|(length, _)| *length > 0).map(|(_, id)| &self.workers[&id])
    }

    fn place_of(&self, worker: &Worker) -> Option<Place> {
        let place = || match worker.free_slots() > 0 {
            true => Place::Idle(self.policy.rank(worker)),
            false => Place::Full(share(worker.left_in_queue(), worker.room)),
        };
        (worker.health == Health::Healthy).then(place)
    }

    fn leave(&mut self, id: WorkerId, place: Option<Place>) {
        if let Some(place) = place {
            self.order.remove(&(place, id));
        }
    }

    /// Panics if the order doesn't match the workers.
    pub(crate) fn check(&self) {
        let places = self.workers.iter().filter_map(|(id, worker)| Some((self.place_of(worker)?, *id)));
        assert_eq!(self.order, places.collect(), "the order of workers");
        assert_eq!(self.slots.values().sum::<usize>(), self.workers.len(), "workers by slots");
    }
}

impl Index<&WorkerId> for Roster {
    type Output = Worker;

    fn index(&self, worker: &WorkerId) -> &Worker {
        &self.workers[worker]
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{AttemptId, Epoch};
    use titan_proto::time::Timestamp;

    use super::*;
    use crate::event::{Capacity, HostId};

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn roster(policy: PolicyKind, slots: &[u32]) -> Roster {
        let mut roster = Roster::new(policy);
        for (number, &slots) in slots.iter().enumerate() {
            let capacity = Capacity { slots, cores: slots, memory_bytes: 1 << 30, ..Capacity::default() };
            let worker = Worker::new(HostId(number as u32), capacity, Timestamp::default());
            roster.insert(WorkerId(number as u32), worker);
        }
        roster
    }

    fn give(roster: &mut Roster, worker: u32, attempts: std::ops::Range<u32>) {
        roster.change(WorkerId(worker), |worker| worker.attempts.extend(attempts.map(attempt)));
        roster.check();
    }

    #[test]
    fn the_idle_come_as_the_policy_ranks_them() {
        let order = |roster: &Roster| roster.idle().map(|(id, _)| id.0).collect::<Vec<_>>();
        let mut loaded = roster(PolicyKind::LeastLoaded, &[2, 8, 4]);
        assert_eq!(order(&loaded), [1, 2, 0], "among equals the larger");
        give(&mut loaded, 1, 0..4);
        give(&mut loaded, 2, 10..13);
        assert_eq!(order(&loaded), [0, 1, 2]);
        give(&mut loaded, 0, 20..22);
        assert_eq!(order(&loaded), [1, 2], "one without a free slot isn't idle");

        let mut turns = roster(PolicyKind::RoundRobin, &[4, 4, 4]);
        turns.picked(WorkerId(0));
        assert_eq!(order(&turns), [1, 2, 0]);
        turns.picked(WorkerId(2));
        assert_eq!(order(&turns), [0, 1, 2], "after the last comes the first");
        turns.picked(WorkerId(1));
        turns.remove(WorkerId(1));
        assert_eq!(order(&turns), [2, 0], "after one that has gone the next");

        let mut packed = roster(PolicyKind::BinPacking, &[8, 4, 4]);
        assert_eq!(order(&packed), [1, 2, 0], "fewer free cores first");
        packed.change(WorkerId(2), |worker| worker.used.memory_bytes = 1);
        assert_eq!(order(&packed), [2, 1, 0], "then less free memory");
    }

    #[test]
    fn the_shortest_queue_comes_first_and_those_that_are_too_long_not_at_all() {
        let mut roster = roster(PolicyKind::LeastLoaded, &[2, 2, 2, 2]);
        for (worker, held) in [(0, 5), (1, 3), (2, 2), (3, 1)] {
            give(&mut roster, worker, worker * 10..worker * 10 + held);
        }
        let shortest = |beyond, depth| roster.shortest_queues(beyond, depth).map(|(id, _)| id.0).collect::<Vec<_>>();
        assert_eq!(shortest(9, 9), [2, 1, 0]);
        assert_eq!(shortest(9, 1), [2, 1], "no more than one for each slot");
        assert_eq!(shortest(1, 9), [2], "no more than one");
        assert_eq!(shortest(0, 9), []);
        assert_eq!(roster.longest_queues().map(|worker| worker.host.0).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn who_falls_silent_or_goes_has_no_room() {
        let mut roster = roster(PolicyKind::BinPacking, &[2, 2]);
        roster.change(WorkerId(0), |worker| worker.health = Health::Unhealthy);
        roster.check();
        assert_eq!((roster.healthy(), roster.idle().count()), (1, 1));
        roster.change(WorkerId(0), |worker| worker.health = Health::Healthy);
        assert!(roster.remove(WorkerId(1)).is_some() && roster.remove(WorkerId(1)).is_none());
        roster.check();
        assert_eq!(roster.change(WorkerId(1), |_| ()), None);
        assert_eq!(roster.slots, SortedMap::from([(2, 1)]));
    }
}
