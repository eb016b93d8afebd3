//! The connected workers, sorted for placement.
//!
//! They are sorted by the placement policy, and by the length of their queues. A placement therefore examines only a
//! few workers, regardless of the cluster size.

mod attempts;
mod order;

use std::collections::BTreeMap;
use std::ops::Index;
use std::time::Duration;

use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{GpuStatus, MAX_REASON_CHARS, ToAgent};
use titan_proto::time::Timestamp;

use crate::config::ManagerConfig;
use crate::effect::ManagerEffect;
use crate::event::WorkerId;
use crate::policy::{Placement, RATIO_FRACTION_BITS};
use crate::worker::{AssignedAttempt, Liveness, Worker, WorkerLoad};
use order::{WorkerOrder, WorkerSortKey};

/// All workers and their attempts. Both change only through this type's methods, which keep each worker's sort key and
/// resource usage consistent with its attempts.
#[derive(Debug, Default)]
pub(crate) struct WorkerTable {
    workers: BTreeMap<WorkerId, Worker>,
    policy: Placement,
    /// The worker that got the last task. Set only under the round-robin policy.
    last_picked: Option<WorkerId>,
    order: WorkerOrder,
    /// Number of workers for each slot count.
    count_by_slots: BTreeMap<u32, usize>,
    attempts: BTreeMap<AttemptId, AssignedAttempt>,
    /// Number of recalls (requests to give back a queued attempt) that have not been answered yet.
    pending_recalls: u32,
    /// The sequence number of the latest attempt that this manager has assigned, or 0 if there is none.
    last_attempt_number: u32,
    /// Grows whenever a worker joins, leaves or changes its capacity.
    capacity_version: u64,
    /// When the workers were last checked for timeouts.
    last_tick: Option<Timestamp>,
}

impl WorkerTable {
    pub(crate) fn new(policy: Placement) -> Self {
        Self { policy, ..Self::default() }
    }

    pub(crate) fn get(&self, worker: WorkerId) -> Option<&Worker> {
        self.workers.get(&worker)
    }

    pub(crate) fn capacity_version(&self) -> u64 {
        self.capacity_version
    }

    pub(crate) fn len(&self) -> usize {
        self.workers.len()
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

    /// Returns the IDs of the workers that match a predicate.
    pub(crate) fn ids_where(&self, predicate: impl Fn(&Worker) -> bool) -> Vec<WorkerId> {
        self.iter().filter(|(_, worker)| predicate(worker)).map(|(id, _)| id).collect()
    }

    /// Returns the number of HEALTHY workers.
    pub(crate) fn healthy_count(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn insert(&mut self, id: WorkerId, worker: Worker) {
        self.capacity_version += 1;
        *self.count_by_slots.entry(worker.capacity.slots).or_default() += 1;
        self.order.update(id, None, self.sort_key(&worker));
        let previous = self.workers.insert(id, worker);
        assert!(previous.is_none(), "worker IDs are never reused");
    }

    pub(crate) fn remove(&mut self, id: WorkerId) -> Option<Worker> {
        let worker = self.workers.remove(&id)?;
        self.capacity_version += 1;
        self.order.update(id, self.sort_key(&worker), None);
        let count = self.count_by_slots.get_mut(&worker.capacity.slots).expect("every worker is counted on insertion");
        *count -= 1;
        if *count == 0 {
            self.count_by_slots.remove(&worker.capacity.slots);
        }
        Some(worker)
    }

    /// Records contact with a worker. Returns true if the worker was UNHEALTHY.
    pub(crate) fn record_contact(&mut self, id: WorkerId, now: Timestamp) -> bool {
        let previous = self.update(id, |worker| {
            worker.last_seen = now;
            std::mem::replace(&mut worker.liveness, Liveness::Healthy)
        });
        previous.is_some_and(|previous| previous != Liveness::Healthy)
    }

    pub(crate) fn set_liveness(&mut self, id: WorkerId, liveness: Liveness) {
        self.update(id, |worker| worker.liveness = liveness);
    }

    /// Records a tick. If this process was suspended since the previous tick, returns for how long.
    ///
    /// A suspension does not count toward the workers' timeouts, because the messages that they sent in the meantime
    /// have not been read yet.
    pub(crate) fn tick(&mut self, now: Timestamp, interval: Duration) -> Option<Duration> {
        let suspension = self.suspension(now, interval);
        self.last_tick = Some(now);
        let suspension = suspension?;
        for worker in self.workers.values_mut() {
            worker.last_seen = now.min(worker.last_seen + suspension);
        }
        Some(suspension)
    }

    /// Returns for how long this process has been suspended since the last tick, if the next one is overdue.
    pub(crate) fn suspension(&self, now: Timestamp, tick_interval: Duration) -> Option<Duration> {
        let elapsed = now.since(self.last_tick?);
        (elapsed > tick_interval * 2).then(|| elapsed - tick_interval)
    }

    /// Returns when a worker's session ends if it stays unresponsive: at the first tick after the session timeout.
    pub(crate) fn session_deadline(
        &self,
        worker: &Worker,
        session_timeout: Duration,
        config: &ManagerConfig,
        now: Timestamp,
    ) -> Timestamp {
        let last_tick = self.last_tick.unwrap_or(now);
        let remaining = (worker.last_seen + session_timeout).since(last_tick);
        let ticks = remaining.as_nanos().div_ceil(config.tick_interval.as_nanos().max(1));
        last_tick + config.tick_interval.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    /// Sets the number of slots. Running tasks in excess of the new number continue.
    pub(crate) fn set_slots(&mut self, id: WorkerId, slots: u32) {
        let mut worker = self.remove(id).expect("the worker is connected");
        worker.capacity.slots = slots;
        self.insert(id, worker);
        self.set_usable_slots(id, slots);
    }

    pub(crate) fn set_usable_slots(&mut self, id: WorkerId, usable_slots: u32) {
        self.update(id, |worker| {
            worker.usable_slots = usable_slots;
            worker.set_shared_slots(usable_slots);
        });
    }

    /// Gives a free slot to a worker's queue.
    pub(crate) fn add_shared_slot(&mut self, id: WorkerId) {
        self.update(id, |worker| worker.set_shared_slots(worker.usage.shared_slots + 1));
    }

    /// Sends an agent its [`Worker::slot_limit`], if that has changed.
    pub(crate) fn update_slot_limit(&mut self, id: WorkerId, effects: &mut Vec<ManagerEffect>) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        let limit = worker.slot_limit();
        if limit != worker.sent_slot_limit {
            worker.sent_slot_limit.clone_from(&limit);
            effects.push(ManagerEffect::Send { worker: id, message: ToAgent::LimitSlots(limit) });
        }
    }

    pub(crate) fn mark_exiting(&mut self, id: WorkerId) {
        self.update(id, |worker| worker.is_exiting = true);
    }

    pub(crate) fn set_round_trip(&mut self, id: WorkerId, round_trip: Duration) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.round_trip = round_trip;
        }
    }

    pub(crate) fn set_load(&mut self, id: WorkerId, load: WorkerLoad) {
        self.update(id, |worker| worker.load = Some(load));
    }

    pub(crate) fn set_gpus(&mut self, id: WorkerId, status: &GpuStatus) {
        self.capacity_version += 1;
        self.update(id, |worker| {
            worker.capacity.gpus = Some(status.total);
            worker.occupied_gpus = (status.occupied, status.reason.chars().take(MAX_REASON_CHARS).collect());
        });
    }

    /// Moves the expiry of a worker's time-limited allocation to `now`, unless it has already passed.
    pub(crate) fn expire_allocation(&mut self, id: WorkerId, now: Timestamp) {
        self.update(id, |worker| worker.expires_at = worker.expires_at.map(|expiry| expiry.min(now)));
    }

    /// Forces a job's definition to be resent to each worker with its next attempt.
    pub(crate) fn forget_job(&mut self, job: JobId) {
        for worker in self.workers.values_mut() {
            worker.known_jobs.remove(&job);
        }
    }

    /// Modifies a worker, if it exists, and updates its position in the order. `modify` must not change
    /// `capacity.slots`.
    fn update<T>(&mut self, id: WorkerId, modify: impl FnOnce(&mut Worker) -> T) -> Option<T> {
        let old_key = self.sort_key(self.workers.get(&id)?);
        let result = modify(self.workers.get_mut(&id)?);
        let new_key = self.sort_key(&self.workers[&id]);
        self.order.update(id, old_key, new_key);
        Some(result)
    }

    /// Returns the HEALTHY workers with a free slot, in the policy's order.
    pub(crate) fn with_free_slot(&self) -> impl Iterator<Item = (WorkerId, &Worker)> {
        // Under round-robin, all ranks are equal, so the order starts after the last picked worker.
        let first_id = self.last_picked.map_or(WorkerId(0), |last_picked| WorkerId(last_picked.0 + 1));
        self.order.with_free_slot(first_id).map(|id| (id, &self.workers[&id]))
    }

    /// Records that a worker was chosen for a task.
    fn record_pick(&mut self, worker: WorkerId) {
        self.last_picked = (self.policy == Placement::RoundRobin).then_some(worker);
    }

    /// Returns the HEALTHY workers that may be able to queue another attempt, shortest queue first.
    ///
    /// The result includes all workers whose queue is below both limits, and may include a few that exceed
    /// `max_queued`.
    pub(crate) fn shortest_queues(
        &self,
        max_queued: u32,
        max_queued_per_slot: u32,
    ) -> impl Iterator<Item = (WorkerId, &Worker)> {
        // A queue's length is its ratio times the worker's slots, so the smallest slot count gives a lower bound.
        let min_slots = u128::from(self.count_by_slots.keys().next().copied().unwrap_or(1));
        let may_have_capacity = move |queue_ratio: u64| {
            queue_ratio >> RATIO_FRACTION_BITS < u64::from(max_queued_per_slot)
                && (u128::from(queue_ratio) * min_slots) >> RATIO_FRACTION_BITS < u128::from(max_queued)
        };
        self.order
            .by_queue_ratio()
            .take_while(move |(queue_ratio, _)| may_have_capacity(*queue_ratio))
            .map(|(_, id)| (id, &self.workers[&id]))
    }

    /// Returns the HEALTHY workers that have queued attempts available for recall, longest queue first.
    pub(crate) fn longest_queues(&self) -> impl Iterator<Item = &Worker> {
        let queues = self.order.by_queue_ratio().rev();
        queues.take_while(|(queue_ratio, _)| *queue_ratio > 0).map(|(_, id)| &self.workers[&id])
    }

    /// Returns the HEALTHY workers that have a queue although a slot is free.
    pub(crate) fn with_queue_and_free_slot(&self) -> impl Iterator<Item = (WorkerId, &Worker)> {
        self.order.with_queue_and_free_slot().map(|id| (id, &self.workers[&id]))
    }

    fn sort_key(&self, worker: &Worker) -> Option<WorkerSortKey> {
        worker.is_healthy().then(|| WorkerSortKey::new(worker, self.policy))
    }

    /// Panics if the order doesn't match the workers.
    fn check_order(&self) {
        let mut order = WorkerOrder::default();
        for (id, worker) in self.iter() {
            order.update(id, None, self.sort_key(worker));
        }
        assert_eq!(self.order, order, "the order of workers");
        assert_eq!(self.count_by_slots.values().sum::<usize>(), self.workers.len(), "workers by slots");
    }
}

impl Index<&WorkerId> for WorkerTable {
    type Output = Worker;

    fn index(&self, worker: &WorkerId) -> &Worker {
        &self.workers[worker]
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::Epoch;

    use super::*;
    use crate::event::{HostId, ResourceRequest, WorkerCapacity};
    use crate::worker::StartMode;

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn worker_table(policy: Placement, slots: &[u32]) -> WorkerTable {
        let mut workers = WorkerTable::new(policy);
        for (number, &slots) in slots.iter().enumerate() {
            let capacity = WorkerCapacity { slots, cores: slots, memory_bytes: 1 << 30, ..WorkerCapacity::default() };
            let worker = Worker::new(HostId(number as u32), capacity, Timestamp::default());
            workers.insert(WorkerId(number as u32), worker);
        }
        workers
    }

    fn assign_attempts(workers: &mut WorkerTable, worker: u32, attempts: std::ops::Range<u32>) {
        for id in attempts.map(attempt) {
            workers.update(WorkerId(worker), |worker| {
                worker.add_attempt(id, &ResourceRequest::default(), StartMode::Immediate);
            });
        }
        workers.check_order();
    }

    #[test]
    fn workers_with_free_slot_follow_policy_order() {
        let order = |workers: &WorkerTable| workers.with_free_slot().map(|(id, _)| id.0).collect::<Vec<_>>();
        let mut least_loaded = worker_table(Placement::LeastLoaded, &[2, 8, 4]);
        assert_eq!(order(&least_loaded), [1, 2, 0], "ties go to the larger worker");
        assign_attempts(&mut least_loaded, 1, 0..4);
        assign_attempts(&mut least_loaded, 2, 10..13);
        assert_eq!(order(&least_loaded), [0, 1, 2]);
        assign_attempts(&mut least_loaded, 0, 20..22);
        assert_eq!(order(&least_loaded), [1, 2], "a worker without a free slot is omitted");

        let mut round_robin = worker_table(Placement::RoundRobin, &[4, 4, 4]);
        round_robin.record_pick(WorkerId(0));
        assert_eq!(order(&round_robin), [1, 2, 0]);
        round_robin.record_pick(WorkerId(2));
        assert_eq!(order(&round_robin), [0, 1, 2], "the order wraps around");
        round_robin.record_pick(WorkerId(1));
        round_robin.remove(WorkerId(1));
        assert_eq!(order(&round_robin), [2, 0], "the order continues after a removed worker");

        let mut bin_packing = worker_table(Placement::BinPacking, &[8, 4, 4]);
        assert_eq!(order(&bin_packing), [1, 2, 0], "fewer free cores first");
        bin_packing.update(WorkerId(2), |worker| worker.usage.memory_bytes = 1);
        assert_eq!(order(&bin_packing), [2, 1, 0], "then less free memory");
    }

    #[test]
    fn shortest_queues_are_sorted_and_exclude_full_queues() {
        const NO_LIMIT: u32 = 9;
        let mut workers = worker_table(Placement::LeastLoaded, &[2, 2, 2, 2]);
        for (worker, attempt_count) in [(0, 5), (1, 3), (2, 2), (3, 1)] {
            assign_attempts(&mut workers, worker, worker * 10..worker * 10 + attempt_count);
        }
        let shortest = |max_queued, max_queued_per_slot| {
            workers.shortest_queues(max_queued, max_queued_per_slot).map(|(id, _)| id.0).collect::<Vec<_>>()
        };
        assert_eq!(shortest(NO_LIMIT, NO_LIMIT), [2, 3, 1, 0]);
        assert_eq!(shortest(NO_LIMIT, 1), [2, 3, 1], "at most one queued attempt per slot");
        assert_eq!(shortest(1, NO_LIMIT), [2, 3], "at most one queued attempt");
        assert_eq!(shortest(0, NO_LIMIT), []);
        assert_eq!(workers.longest_queues().map(|worker| worker.host.0).collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn unhealthy_and_removed_workers_leave_placement_order() {
        let mut workers = worker_table(Placement::BinPacking, &[2, 2]);
        workers.set_liveness(WorkerId(0), Liveness::Unhealthy);
        workers.check_order();
        assert_eq!((workers.healthy_count(), workers.with_free_slot().count()), (1, 1));
        workers.set_liveness(WorkerId(0), Liveness::Healthy);
        assert!(workers.remove(WorkerId(1)).is_some() && workers.remove(WorkerId(1)).is_none());
        workers.check_order();
        assert_eq!(workers.update(WorkerId(1), |_| ()), None);
        assert_eq!(workers.count_by_slots, BTreeMap::from([(2, 1)]));
    }
}
