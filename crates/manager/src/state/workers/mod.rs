//! Keeps the workers in the order in which they are asked for room: first those with a free slot, as the policy ranks them,
//! then those with short queues. So a placement looks at few workers, however many there are.

mod attempts;

use std::ops::Index;
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{GpuStatus, MAX_REASON_CHARS};
use titan_proto::time::Timestamp;

use crate::config::Config;
use crate::event::WorkerId;
use crate::policy::{PolicyKind, Rank, SHARE_BITS, share};
use crate::worker::{Attempt, Liveness, Load, Worker};

/// All workers and their attempts. Only these methods change either, so a worker's place in the order and the resources that
/// it uses always match its attempts.
#[derive(Debug, Default)]
pub(crate) struct Workers {
    workers: SortedMap<WorkerId, Worker>,
    policy: PolicyKind,
    /// The worker that got the last task, if workers take turns.
    last: Option<WorkerId>,
    /// All HEALTHY workers.
    order: SortedSet<(Place, WorkerId)>,
    /// Number of workers for each number of slots.
    slots: SortedMap<u32, usize>,
    attempts: SortedMap<AttemptId, Attempt>,
    /// Number of attempts that were asked back and for which no answer has come.
    recalling: u32,
    /// Number of attempts that this manager has started.
    started: u32,
    /// When the workers were last checked for silence.
    last_tick: Option<Timestamp>,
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

impl Workers {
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

    /// Records a sign of life. Returns true if the worker was UNHEALTHY.
    pub(crate) fn note_heard(&mut self, id: WorkerId, now: Timestamp) -> bool {
        let before = self.change(id, |worker| {
            worker.last_heard = now;
            std::mem::replace(&mut worker.liveness, Liveness::Healthy)
        });
        before.is_some_and(|before| before != Liveness::Healthy)
    }

    pub(crate) fn set_liveness(&mut self, id: WorkerId, liveness: Liveness) {
        self.change(id, |worker| worker.liveness = liveness);
    }

    /// Records a tick. Returns the time for which this process was suspended, if it was. That does not count as silence,
    /// because what the workers sent meanwhile is still to be read.
    pub(crate) fn tick(&mut self, now: Timestamp, interval: Duration) -> Option<Duration> {
        let since = now.since(self.last_tick.replace(now)?);
        let suspended = (since > interval * 2).then(|| since - interval)?;
        self.workers.values_mut().for_each(|worker| worker.last_heard = now.min(worker.last_heard + suspended));
        Some(suspended)
    }

    /// Returns when the session of a worker ends if it stays silent: at the first tick after the silence limit.
    pub(crate) fn session_end(&self, worker: &Worker, config: &Config, now: Timestamp) -> Timestamp {
        let last_tick = self.last_tick.unwrap_or(now);
        let left = (worker.last_heard + config.silence_limit()).since(last_tick);
        let ticks = left.as_nanos().div_ceil(config.tick.as_nanos().max(1));
        last_tick + config.tick.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    /// Sets the number of slots. Tasks that are running in excess finish.
    pub(crate) fn set_slots(&mut self, id: WorkerId, slots: u32) {
        let mut worker = self.remove(id).expect("the worker is connected");
        worker.capacity.slots = slots;
        worker.room = slots;
        self.insert(id, worker);
    }

    pub(crate) fn set_room(&mut self, id: WorkerId, room: u32) {
        self.change(id, |worker| worker.room = room);
    }

    pub(crate) fn set_load(&mut self, id: WorkerId, load: Load) {
        self.change(id, |worker| worker.load = Some(load));
    }

    pub(crate) fn set_gpus(&mut self, id: WorkerId, status: &GpuStatus) {
        self.change(id, |worker| {
            worker.capacity.gpus = Some(status.total);
            worker.occupied_gpus = (status.occupied, status.reason.chars().take(MAX_REASON_CHARS).collect());
        });
    }

    pub(crate) fn end_allocation(&mut self, id: WorkerId, now: Timestamp) {
        self.change(id, |worker| worker.until = worker.until.map(|until| until.min(now)));
    }

    /// Makes each worker get the description of a job again with its next attempt.
    pub(crate) fn forget_job(&mut self, job: JobId) {
        self.workers.values_mut().for_each(|worker| _ = worker.jobs.remove(&job));
    }

    /// Changes a worker, if it is there, and moves it to its new place in the order. `change` leaves the slots of its
    /// capacity as they are.
    fn change<T>(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker) -> T) -> Option<T> {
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
    fn picked(&mut self, worker: WorkerId) {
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
        worker.is_healthy().then(place)
    }

    fn leave(&mut self, id: WorkerId, place: Option<Place>) {
        if let Some(place) = place {
            self.order.remove(&(place, id));
        }
    }

    /// Panics if the order doesn't match the workers.
    fn check_order(&self) {
        let places = self.workers.iter().filter_map(|(id, worker)| Some((self.place_of(worker)?, *id)));
        assert_eq!(self.order, places.collect(), "the order of workers");
        assert_eq!(self.slots.values().sum::<usize>(), self.workers.len(), "workers by slots");
    }
}

impl Index<&WorkerId> for Workers {
    type Output = Worker;

    fn index(&self, worker: &WorkerId) -> &Worker {
        &self.workers[worker]
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::Epoch;

    use super::*;
    use crate::event::{Capacity, HostId};

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn workers(policy: PolicyKind, slots: &[u32]) -> Workers {
        let mut workers = Workers::new(policy);
        for (number, &slots) in slots.iter().enumerate() {
            let capacity = Capacity { slots, cores: slots, memory_bytes: 1 << 30, ..Capacity::default() };
            let worker = Worker::new(HostId(number as u32), capacity, Timestamp::default());
            workers.insert(WorkerId(number as u32), worker);
        }
        workers
    }

    fn give(workers: &mut Workers, worker: u32, attempts: std::ops::Range<u32>) {
        workers.change(WorkerId(worker), |worker| worker.attempts.extend(attempts.map(attempt)));
        workers.check_order();
    }

    #[test]
    fn the_idle_come_as_the_policy_ranks_them() {
        let order = |workers: &Workers| workers.idle().map(|(id, _)| id.0).collect::<Vec<_>>();
        let mut loaded = workers(PolicyKind::LeastLoaded, &[2, 8, 4]);
        assert_eq!(order(&loaded), [1, 2, 0], "among equals the larger");
        give(&mut loaded, 1, 0..4);
        give(&mut loaded, 2, 10..13);
        assert_eq!(order(&loaded), [0, 1, 2]);
        give(&mut loaded, 0, 20..22);
        assert_eq!(order(&loaded), [1, 2], "one without a free slot isn't idle");

        let mut turns = workers(PolicyKind::RoundRobin, &[4, 4, 4]);
        turns.picked(WorkerId(0));
        assert_eq!(order(&turns), [1, 2, 0]);
        turns.picked(WorkerId(2));
        assert_eq!(order(&turns), [0, 1, 2], "after the last comes the first");
        turns.picked(WorkerId(1));
        turns.remove(WorkerId(1));
        assert_eq!(order(&turns), [2, 0], "after one that has gone the next");

        let mut packed = workers(PolicyKind::BinPacking, &[8, 4, 4]);
        assert_eq!(order(&packed), [1, 2, 0], "fewer free cores first");
        packed.change(WorkerId(2), |worker| worker.used.memory_bytes = 1);
        assert_eq!(order(&packed), [2, 1, 0], "then less free memory");
    }

    #[test]
    fn the_shortest_queue_comes_first_and_those_that_are_too_long_not_at_all() {
        let mut workers = workers(PolicyKind::LeastLoaded, &[2, 2, 2, 2]);
        for (worker, held) in [(0, 5), (1, 3), (2, 2), (3, 1)] {
            give(&mut workers, worker, worker * 10..worker * 10 + held);
        }
        let shortest = |beyond, depth| workers.shortest_queues(beyond, depth).map(|(id, _)| id.0).collect::<Vec<_>>();
        assert_eq!(shortest(9, 9), [2, 1, 0]);
        assert_eq!(shortest(9, 1), [2, 1], "no more than one for each slot");
        assert_eq!(shortest(1, 9), [2], "no more than one");
        assert_eq!(shortest(0, 9), []);
        assert_eq!(workers.longest_queues().map(|worker| worker.host.0).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn who_falls_silent_or_goes_has_no_room() {
        let mut workers = workers(PolicyKind::BinPacking, &[2, 2]);
        workers.set_liveness(WorkerId(0), Liveness::Unhealthy);
        workers.check_order();
        assert_eq!((workers.healthy(), workers.idle().count()), (1, 1));
        workers.set_liveness(WorkerId(0), Liveness::Healthy);
        assert!(workers.remove(WorkerId(1)).is_some() && workers.remove(WorkerId(1)).is_none());
        workers.check_order();
        assert_eq!(workers.change(WorkerId(1), |_| ()), None);
        assert_eq!(workers.slots, SortedMap::from([(2, 1)]));
    }
}
