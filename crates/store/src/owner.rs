//! Determines who is currently running a batch.

use std::path::Path;

use super::detached::DetachRecord;
use super::lock::{self, LockHolder};

/// The party that is responsible for a batch. A batch has at most one active manager.
#[derive(Debug, Clone)]
pub enum BatchOwner {
    /// A process that holds the lock of the batch directory.
    Process(LockHolder),
    /// The manager replicas of a detached batch. A process that downloads their results holds the directory lock, but
    /// is not the owner.
    Hosts(Box<DetachRecord>),
    /// No manager is running, and the given process is detaching the batch.
    Handover(LockHolder),
    /// The batch is interrupted or finished.
    Unowned,
}

impl BatchOwner {
    pub fn detect(batch_dir: &Path) -> Self {
        // Ownership passes from a process to a handover to the hosts. Check them in that order, so that a concurrent
        // transition cannot make the batch appear unowned.
        let local_owner = lock::batch_holder(batch_dir)
            .map(Self::Process)
            .or_else(|| lock::handover_holder(batch_dir).map(Self::Handover));
        DetachRecord::read(batch_dir)
            .map(|record| Self::Hosts(Box::new(record)))
            .or(local_owner)
            .unwrap_or(Self::Unowned)
    }

    /// Returns the local process that is responsible for the batch.
    pub fn process(&self) -> Option<&LockHolder> {
        match self {
            Self::Process(holder) | Self::Handover(holder) => Some(holder),
            Self::Hosts(_) | Self::Unowned => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_config::cluster::SshOptions;

    use super::*;

    fn detach(batch_dir: &Path) -> DetachRecord {
        let record = DetachRecord {
            replicas: Vec::new(),
            workers: Vec::new(),
            ssh: SshOptions::default(),
            secret: 1,
            adopted_id: None,
            protocol_version: 0,
        };
        record.write(batch_dir).unwrap();
        record
    }

    #[test]
    fn batch_has_owner_throughout_handover() {
        let temp_dir = tempfile::tempdir().unwrap();
        let batch_dir = temp_dir.path();
        assert!(matches!(BatchOwner::detect(batch_dir), BatchOwner::Unowned));
        let batch_lock = lock::lock_batch(batch_dir).unwrap().unwrap();
        let _handover_lock = lock::HandoverLock::acquire(batch_dir).unwrap().unwrap();
        assert!(
            matches!(BatchOwner::detect(batch_dir), BatchOwner::Process(holder) if holder.pid == std::process::id())
        );
        drop(batch_lock);
        assert!(matches!(BatchOwner::detect(batch_dir), BatchOwner::Handover(_)));
        detach(batch_dir);
        assert!(matches!(BatchOwner::detect(batch_dir), BatchOwner::Hosts(_)));
    }

    #[test]
    fn lock_holder_does_not_own_detached_batch() {
        let temp_dir = tempfile::tempdir().unwrap();
        let batch_dir = temp_dir.path();
        let record = detach(batch_dir);
        let _download_lock = lock::lock_batch(batch_dir).unwrap().unwrap();
        assert!(matches!(BatchOwner::detect(batch_dir), BatchOwner::Hosts(_)));
        assert_eq!(BatchOwner::detect(batch_dir).process(), None);
        record.release(batch_dir, &[]);
        assert!(matches!(BatchOwner::detect(batch_dir), BatchOwner::Process(_)));
    }
}
