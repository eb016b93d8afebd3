//! Starting a replica, and the handle to it.

use std::sync::Arc;
use std::{fmt, io};

use tokio::sync::watch;

use crate::replica::Replica;
use crate::shared::Shared;
use crate::{BoxFuture, Config, Environment, Leadership, ReplicaId, State, Stored, Stream, network};

/// The futures that run a replica. Dropping them stops it.
pub struct Tasks {
    /// Runs the consensus algorithm and blocks on the disk, so it needs its own thread. It needs no tokio runtime, and
    /// finishes when `network` is dropped.
    pub storage: BoxFuture<'static, ()>,
    /// Maintains connections and produces ticks. It needs a tokio runtime, and never finishes.
    pub network: BoxFuture<'static, ()>,
}

/// Loads a replica's log, which blocks on the disk. A replica that cannot write starts withdrawn.
///
/// # Errors
/// The configuration is invalid, or the log is unreadable, corrupt or another replica's.
pub fn start(config: Config, environment: Arc<dyn Environment>) -> io::Result<(Raft, Tasks)> {
    config.validate()?;
    let shared = Arc::new(Shared::new(config, environment));
    let replica = Replica::start(shared.clone())?;
    let tasks = Tasks { storage: Box::pin(replica.run()), network: Box::pin(network::run(shared.clone())) };
    Ok((Raft(shared), tasks))
}

/// A handle to a replica.
#[derive(Clone)]
pub struct Raft(pub(crate) Arc<Shared>);

impl Raft {
    /// Returns a channel with the replica's state.
    pub fn state(&self) -> watch::Receiver<State> {
        self.0.state.subscribe()
    }

    /// Waits until this replica leads and has committed an entry of its own term, so that [`State::committed`] covers
    /// everything that earlier leaders committed. Returns at most once per term. Cancel-safe.
    pub async fn lead(&self) -> Leadership {
        self.0.unclaimed.wait_for(|unclaimed| unclaimed.take().filter(|leadership| !leadership.is_lost())).await
    }

    /// Reads consecutive committed entries from the zero-based position `from`: about `max_bytes`, not counting large
    /// bodies, but at least one entry if there is any. The entry that starts each term has an empty header.
    ///
    /// This blocks on the disk, but never waits for a sync. It also works while the replica is withdrawn.
    pub fn read(&self, from: u64, max_bytes: usize) -> io::Result<Vec<Stored>> {
        self.0.log.read_committed(from, max_bytes)
    }

    /// Receives messages on a connection that the authenticated peer `from` has opened. Returns `Ok` when a newer
    /// connection replaces it or the replica stops.
    ///
    /// # Errors
    /// The connection fails or falls silent, or the peer is unknown or breaks the protocol.
    pub async fn serve(&self, from: ReplicaId, stream: Stream) -> io::Result<()> {
        network::serve(&self.0, from, stream).await
    }
}

impl fmt::Debug for Raft {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Raft").field(&self.0.config.id).finish()
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Tasks").finish_non_exhaustive()
    }
}
