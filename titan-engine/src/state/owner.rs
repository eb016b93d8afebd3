//! Answers the question that every client asks first: who runs this batch?

use std::path::Path;

use super::detached::Detached;
use super::lock::{self, Holder};

/// The one active manager of a batch.
#[derive(Debug, Clone)]
pub enum Owner {
    /// A process that holds the lock of the batch directory.
    Process(Holder),
    /// The manager replicas. A process that downloads their results also holds the lock, but owns nothing.
    Hosts(Detached),
    /// No manager runs, and this process is about to detach the batch.
    Handover(Holder),
    /// The batch is interrupted or finished.
    Nobody,
}

impl Owner {
    pub fn of(batch: &Path) -> Self {
        // Ownership moves from a process through a handover to the hosts, so checking in that order misses no owner.
        let local = lock::holder(batch).map(Self::Process).or_else(|| lock::handover(batch).map(Self::Handover));
        Detached::of(batch).map(Self::Hosts).or(local).unwrap_or(Self::Nobody)
    }

    /// Returns the local process that is responsible for the batch.
    pub fn process(&self) -> Option<&Holder> {
        match self {
            Self::Process(holder) | Self::Handover(holder) => Some(holder),
            Self::Hosts(_) | Self::Nobody => None,
        }
    }
}
