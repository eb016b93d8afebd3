//! The indexes in which placement searches for a HEALTHY worker.

use std::collections::BTreeSet;

use crate::event::WorkerId;
use crate::policy::{Placement, WorkerRank, fixed_point_ratio};
use crate::worker::Worker;

/// A worker's position in the indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WorkerSortKey {
    /// The policy's rank of the worker, if it has a free slot.
    rank: Option<WorkerRank>,
    /// The queue's length per slot in fixed point, excluding attempts that are being recalled.
    queue_ratio: u64,
}

impl WorkerSortKey {
    pub(super) fn new(worker: &Worker, policy: Placement) -> Self {
        Self {
            rank: (worker.free_slots() > 0).then(|| policy.rank(worker)),
            queue_ratio: fixed_point_ratio(worker.unrecalled_queue_len(), worker.usable_slots),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WorkerOrder {
    by_rank: BTreeSet<(WorkerRank, WorkerId)>,
    by_queue_ratio: BTreeSet<(u64, WorkerId)>,
    with_queue_and_free_slot: BTreeSet<WorkerId>,
}

impl WorkerOrder {
    /// Moves a worker. A key of `None` means that it is in no index.
    pub(super) fn update(&mut self, id: WorkerId, old_key: Option<WorkerSortKey>, new_key: Option<WorkerSortKey>) {
        if old_key == new_key {
            return;
        }
        if let Some(WorkerSortKey { rank, queue_ratio }) = old_key {
            self.by_queue_ratio.remove(&(queue_ratio, id));
            if let Some(rank) = rank {
                self.by_rank.remove(&(rank, id));
                self.with_queue_and_free_slot.remove(&id);
            }
        }
        if let Some(WorkerSortKey { rank, queue_ratio }) = new_key {
            self.by_queue_ratio.insert((queue_ratio, id));
            if let Some(rank) = rank {
                self.by_rank.insert((rank, id));
                if queue_ratio > 0 {
                    self.with_queue_and_free_slot.insert(id);
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_queue_ratio.len()
    }

    /// Returns the workers with a free slot by rank. Those of the lowest possible rank start at `first_id`, and wrap
    /// around.
    pub(super) fn with_free_slot(&self, first_id: WorkerId) -> impl Iterator<Item = WorkerId> {
        let start = (WorkerRank::MIN, first_id);
        self.by_rank.range(start..).chain(self.by_rank.range(..start)).map(|(_, id)| *id)
    }

    /// Returns all workers, each with its queue's length per slot, shortest first.
    pub(super) fn by_queue_ratio(&self) -> impl DoubleEndedIterator<Item = (u64, WorkerId)> {
        self.by_queue_ratio.iter().copied()
    }

    pub(super) fn with_queue_and_free_slot(&self) -> impl Iterator<Item = WorkerId> {
        self.with_queue_and_free_slot.iter().copied()
    }
}
