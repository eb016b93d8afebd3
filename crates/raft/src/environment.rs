//! What the caller provides: the membership, files, a clock and connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

const MAX_REPLICAS: usize = 9;

/// Identifies a replica in its group. It is never zero.
pub type ReplicaId = u16;

/// A connection to another replica.
pub type Stream = Box<dyn Duplex>;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The settings of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This replica.
    pub id: ReplicaId,
    /// All replicas, including this one. The first starts the first election.
    pub replicas: Vec<ReplicaId>,
    /// Seed for election timeouts. Replicas may share it.
    pub seed: u64,
}

impl Config {
    pub(crate) fn validate(&self) -> io::Result<()> {
        let Self { id, replicas, .. } = self;
        let is_distinct = replicas.iter().enumerate().all(|(i, replica)| !replicas[..i].contains(replica));
        if replicas.len() <= MAX_REPLICAS && is_distinct && replicas.contains(id) && !replicas.contains(&0) {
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

/// The outside world of a replica.
pub trait Environment: Send + Sync {
    /// Opens or creates a file of this replica. The file's directory entry must be durable on return.
    fn open(&self, name: &str) -> io::Result<Arc<dyn titan_wal::Storage>>;

    /// Reads a monotonic clock that keeps counting while the machine is suspended.
    fn uptime(&self) -> Duration;

    /// Connects to a replica, which passes its end of the stream to [`Raft::serve`](crate::Raft::serve).
    fn connect(&self, to: ReplicaId) -> BoxFuture<'_, io::Result<Stream>>;
}
