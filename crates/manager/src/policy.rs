//! Placement policies, which choose among the workers that can run a task.
//!
//! To add a policy, add a variant and define its rank. The cluster file's `PolicyKind` gives it a name.

use serde::{Deserialize, Serialize};

use crate::worker::Worker;

/// Number of fractional bits in a fixed-point ratio.
pub(crate) const RATIO_FRACTION_BITS: u32 = 32;

/// The sort key that a policy assigns to a worker: a primary value and a tie-breaker. The lowest rank is preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkerRank(u64, u64);

impl WorkerRank {
    pub(crate) const MIN: Self = Self(0, 0);
}

/// Returns `numerator / denominator` with [`RATIO_FRACTION_BITS`] fractional bits.
pub(crate) fn fixed_point_ratio(numerator: u32, denominator: u32) -> u64 {
    (u64::from(numerator) << RATIO_FRACTION_BITS) / u64::from(denominator)
}

/// The order in which workers with a free slot are considered for a task. The first suitable worker gets the task.
///
/// If no slot is free, all policies prefer the worker with the shortest queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Placement {
    /// Each worker in turn.
    RoundRobin,
    /// The worker with the smallest fraction of its slots in use. Ties go to the worker with more slots.
    #[default]
    LeastLoaded,
    /// The worker with the fewest free cores, then the least free memory. Filling one worker at a time keeps the others
    /// empty for large requests.
    BinPacking,
    /// The worker that lacks the fewest bytes of the outputs that the task reads (`manager/locality.rs`). Otherwise
    /// like `LeastLoaded`.
    Locality,
}

impl Placement {
    /// Returns the rank of a worker with a free slot. Ties go to the worker that joined first.
    ///
    /// The rank does not depend on other workers, so thousands of workers can be kept sorted incrementally.
    pub(crate) fn rank(self, worker: &Worker) -> WorkerRank {
        match self {
            // All workers rank equally. The worker table tracks whose turn it is.
            Self::RoundRobin => WorkerRank::MIN,
            // The slot count is inverted so that, at equal utilization, the larger worker wins. It has more free slots.
            Self::LeastLoaded | Self::Locality => WorkerRank(
                fixed_point_ratio(worker.assigned_count(), worker.usable_slots),
                u64::from(u32::MAX - worker.usable_slots),
            ),
            Self::BinPacking => {
                let free_cores = worker.capacity.usable_cores().saturating_sub(worker.usage.cores);
                WorkerRank(free_cores.into(), worker.capacity.memory_bytes.saturating_sub(worker.usage.memory_bytes))
            }
        }
    }
}
