//! Starts a replica, and provides the [`Raft`] handle to it.

use std::sync::Arc;
use std::{fmt, io};

use tokio::sync::watch;

use crate::context::ReplicaContext;
use crate::storage_task::StorageTask;
use crate::{
    BoxFuture, BoxedStream, Leadership, RaftConfig, RaftStatus, ReplicaEnvironment, ReplicaId, StoredRecord, network,
};

/// The futures that run a replica. Dropping them stops the replica.
pub struct RaftTasks {
    /// Runs the consensus algorithm and blocks on the disk, so it needs its own thread. It needs no tokio runtime, and
    /// finishes when `network` is dropped.
    pub storage: BoxFuture<'static, ()>,
    /// Maintains connections and produces the ticks of the Raft clock. It needs a tokio runtime, and never finishes.
    pub network: BoxFuture<'static, ()>,
}

/// Loads a replica's log, and returns a handle to the replica and the tasks that run it.
///
/// This blocks on disk I/O. A replica that cannot write to its disk starts *withdrawn*: it does not participate in the
/// group until it can write again.
///
/// # Errors
/// Fails if the configuration is invalid, or if the log is unreadable, is corrupt or belongs to another replica.
pub fn start(config: RaftConfig, environment: Arc<dyn ReplicaEnvironment>) -> io::Result<(Raft, RaftTasks)> {
    config.validate()?;
    let context = Arc::new(ReplicaContext::new(config, environment));
    let storage_task = StorageTask::start(context.clone())?;
    let tasks = RaftTasks { storage: Box::pin(storage_task.run()), network: Box::pin(network::run(context.clone())) };
    Ok((Raft(context), tasks))
}

/// A handle to a replica.
#[derive(Clone)]
pub struct Raft(pub(crate) Arc<ReplicaContext>);

impl Raft {
    /// Subscribes to the replica's status.
    pub fn status(&self) -> watch::Receiver<RaftStatus> {
        self.0.status.subscribe()
    }

    /// Waits until this replica is the leader and has committed an entry in its own term. At that point,
    /// [`RaftStatus::committed_count`] includes all entries that earlier leaders committed.
    ///
    /// Returns at most once per term. Cancel-safe.
    pub async fn wait_for_leadership(&self) -> Leadership {
        self.0
            .unclaimed_leadership
            .wait_for(|unclaimed| unclaimed.take().filter(|leadership| !leadership.is_lost()))
            .await
    }

    /// Reads consecutive committed entries, starting at the zero-based `start_position`.
    ///
    /// Returns about `max_bytes` of entries, and at least one entry if any is available. Large entry bodies do not
    /// count toward the limit, because [`StoredRecord::body`] reads them on demand. The first entry of each term is a
    /// marker with an empty [`StoredRecord::header`].
    ///
    /// This blocks on disk I/O, but never waits for a sync. It also works while the replica is withdrawn.
    pub fn read(&self, start_position: u64, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        self.0.log.read_committed(start_position, max_bytes)
    }

    /// Receives messages on a connection that the authenticated `peer` has opened. Returns `Ok` when a newer
    /// connection replaces it or the replica stops.
    ///
    /// # Errors
    /// Fails if the connection breaks or times out, or if the peer is unknown or violates the protocol.
    pub async fn serve(&self, peer: ReplicaId, stream: BoxedStream) -> io::Result<()> {
        network::serve(&self.0, peer, stream).await
    }
}

impl fmt::Debug for Raft {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Raft").field(&self.0.config.id).finish()
    }
}

impl fmt::Debug for RaftTasks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Tasks").finish_non_exhaustive()
    }
}
