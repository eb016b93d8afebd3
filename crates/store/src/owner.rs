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
    Hosts(Box<Detached>),
    /// No manager runs, and this process is about to detach the batch.
    Handover(Holder),
    /// The batch is interrupted or finished.
    Nobody,
}

impl Owner {
    pub fn of(batch: &Path) -> Self {
        // Ownership moves from a process through a handover to the hosts, so checking in that order misses no owner.
        let local = lock::holder(batch).map(Self::Process).or_else(|| lock::handover(batch).map(Self::Handover));
        Detached::of(batch).map(|detached| Self::Hosts(Box::new(detached))).or(local).unwrap_or(Self::Nobody)
    }

    /// Returns the local process that is responsible for the batch.
    pub fn process(&self) -> Option<&Holder> {
        match self {
            Self::Process(holder) | Self::Handover(holder) => Some(holder),
            Self::Hosts(_) | Self::Nobody => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_config::cluster::SshOptions;

    use super::super::detached::Protocol;
    use super::*;

    fn detach(batch: &Path) -> Detached {
        let replicas = Vec::new();
        let workers = Vec::new();
        let ssh = SshOptions::default();
        let detached = Detached { replicas, workers, ssh, secret: 1, adopted: None, protocol: Protocol::Raft };
        detached.write(batch).unwrap();
        detached
    }

    #[test]
    fn a_batch_has_an_owner_at_every_step_of_a_handover() {
        let directory = tempfile::tempdir().unwrap();
        let batch = directory.path();
        assert!(matches!(Owner::of(batch), Owner::Nobody));
        let running = lock::take_lock(batch).unwrap().unwrap();
        let _handover = lock::Handover::start(batch).unwrap().unwrap();
        assert!(matches!(Owner::of(batch), Owner::Process(holder) if holder.pid == std::process::id()));
        drop(running);
        assert!(matches!(Owner::of(batch), Owner::Handover(_)));
        detach(batch);
        assert!(matches!(Owner::of(batch), Owner::Hosts(_)));
    }

    #[test]
    fn a_lock_holder_does_not_own_a_detached_batch() {
        let directory = tempfile::tempdir().unwrap();
        let batch = directory.path();
        let detached = detach(batch);
        let _download = lock::take_lock(batch).unwrap().unwrap();
        assert!(matches!(Owner::of(batch), Owner::Hosts(_)));
        assert_eq!(Owner::of(batch).process(), None);
        detached.release(batch, &[]);
        assert!(matches!(Owner::of(batch), Owner::Process(_)));
    }
}
