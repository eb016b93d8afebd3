//! Read access to the committed records of a batch's replicated log.

use std::io;

use titan_raft::{Raft, RaftStatus, StoredRecord};
use tokio::sync::watch;

pub(super) trait CommittedLog: Send + Sync {
    /// Reads about `max_bytes` of consecutive records, and at least one if there is any. Blocks on the disk.
    fn read(&self, start_position: u64, max_bytes: usize) -> io::Result<Vec<StoredRecord>>;

    /// Subscribes to the status, which has the number of records.
    fn status(&self) -> watch::Receiver<RaftStatus>;
}

impl CommittedLog for Raft {
    fn read(&self, start_position: u64, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        Raft::read(self, start_position, max_bytes)
    }

    fn status(&self) -> watch::Receiver<RaftStatus> {
        Raft::status(self)
    }
}
