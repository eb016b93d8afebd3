//! The configuration and I/O that the caller provides to a replica: group membership, files, a clock and connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

const MAX_REPLICAS: usize = 9;

/// Identifies a replica in its group. It is never zero.
pub type ReplicaId = u16;

/// A connection to another replica.
pub type BoxedStream = Box<dyn Duplex>;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The settings of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// The ID of this replica.
    pub id: ReplicaId,
    /// The IDs of all replicas, including this one. In a new group, the first replica in the list starts the first
    /// election.
    pub replicas: Vec<ReplicaId>,
    /// The seed for randomized election timeouts. All replicas may use the same seed.
    pub seed: u64,
}

impl RaftConfig {
    pub(crate) fn validate(&self) -> io::Result<()> {
        let Self { id, replicas, .. } = self;
        let are_ids_unique = replicas.iter().enumerate().all(|(i, replica)| !replicas[..i].contains(replica));
        if replicas.len() <= MAX_REPLICAS && are_ids_unique && replicas.contains(id) && !replicas.contains(&0) {
            return Ok(());
        }
        let message = format!(
            "invalid Raft group {replicas:?}: expected up to {MAX_REPLICAS} distinct nonzero ids including {id}"
        );
        Err(io::Error::new(io::ErrorKind::InvalidInput, message))
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas.iter().copied().filter(|&replica| replica != self.id)
    }
}

/// Provides a replica with files, a clock and connections, so that a simulator can replace them.
pub trait ReplicaEnvironment: Send + Sync {
    /// Opens or creates a file of this replica. The file's directory entry must be durable on return.
    fn open(&self, name: &str) -> io::Result<Arc<dyn titan_wal::WalStorage>>;

    /// Reads a monotonic clock that keeps counting while the machine is suspended.
    fn uptime(&self) -> Duration;

    /// Connects to a peer. The peer must pass its end of the stream to [`Raft::serve`](crate::Raft::serve).
    fn connect(&self, peer: ReplicaId) -> BoxFuture<'_, io::Result<BoxedStream>>;
}
