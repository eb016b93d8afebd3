//! Policies, which choose among the workers that could take a task. Another policy is one more kind, with its name and its rank.

use serde::{Deserialize, Serialize};

use crate::worker::Worker;

/// Number of bits behind the point of a share.
pub(crate) const SHARE_BITS: u32 = 32;

/// Place of a worker in the order of a policy. The lowest comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank(u64, u64);

impl Rank {
    pub(crate) const MIN: Self = Self(0, 0);
}

/// Returns `part` of `whole` as a fixed-point number, with [`SHARE_BITS`] bits behind the point.
pub(crate) fn share(part: u32, whole: u32) -> u64 {
    (u64::from(part) << SHARE_BITS) / u64::from(whole)
}

/// Order in which workers with a free slot are asked: the first that can take a task gets it. Where no slot is free, the shortest queue
/// is asked first, whatever the policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PolicyKind {
    /// Each worker in turn.
    RoundRobin,
    /// The worker with the smallest share of its slots taken; among equals the larger.
    #[default]
    LeastLoaded,
    /// The worker with the fewest free cores, then the least free memory. One worker is filled before the next begins, so
    /// that large requests find an empty one.
    BinPacking,
}

impl PolicyKind {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::LeastLoaded, Self::RoundRobin, Self::BinPacking];

    /// Returns the name that people write.
    pub fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::LeastLoaded => "least-loaded",
            Self::BinPacking => "bin-packing",
        }
    }

    /// Returns the policy with that name.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the rank of a worker with a free slot. It depends on that worker alone, so that thousands can be kept in
    /// order. Among equals the one that joined first comes first.
    pub(crate) fn rank(self, worker: &Worker) -> Rank {
        match self {
            // Workers that take turns are equals: the roster knows whose turn it is.
            Self::RoundRobin => Rank::MIN,
            // The larger worker has more room at equal shares.
            Self::LeastLoaded => Rank(share(worker.held(), worker.room), u64::from(u32::MAX - worker.room)),
            Self::BinPacking => {
                let cores_left = worker.capacity.most_cores().saturating_sub(worker.used.cores);
                Rank(cores_left.into(), worker.capacity.memory_bytes.saturating_sub(worker.used.memory_bytes))
            }
        }
    }
}
