//! The names of the placement policies.

use serde::{Deserialize, Serialize};

/// The order in which workers with a free slot are considered for a task. The first suitable worker gets the task.
///
/// If no slot is free, all policies prefer the worker with the shortest queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PolicyKind {
    /// Each worker in turn.
    RoundRobin,
    /// The worker with the smallest fraction of its slots in use. Ties go to the worker with more slots.
    LeastLoaded,
    /// The worker with the fewest free cores, then the least free memory. Filling one worker at a time keeps the others
    /// empty for large requests.
    BinPacking,
    /// The worker that lacks the fewest bytes of the outputs that the task reads. Otherwise like `LeastLoaded`.
    #[default]
    Locality,
}

impl PolicyKind {
    /// All policies.
    pub const ALL: [Self; 4] = [Self::Locality, Self::LeastLoaded, Self::RoundRobin, Self::BinPacking];

    /// Returns the policy's name in configuration files and options.
    pub fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::LeastLoaded => "least-loaded",
            Self::BinPacking => "bin-packing",
            Self::Locality => "locality",
        }
    }

    /// Looks up a policy by name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.name() == name)
    }
}
