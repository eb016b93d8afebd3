//! The state that a replica's handles share with its two tasks: the network task, and the storage task, which runs the
//! consensus algorithm and writes the log.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::log::ReplicaLog;
use crate::queue::{PeerOutbox, StorageInbox};
use crate::watch_cell::WatchCell;
use crate::wire::Lane;
use crate::{Leadership, RaftConfig, ReplicaEnvironment, ReplicaId};

/// A replica's view of its Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The current term.
    pub term: u64,
    /// The leader of the current term, if known.
    pub leader: Option<ReplicaId>,
    /// The number of committed entries that this replica can read. It never decreases while the process runs.
    pub committed_count: u64,
    /// The reason why this replica has temporarily left the group, such as a disk error, or `None` if it is active.
    pub withdrawal_reason: Option<String>,
    /// The peers without a working connection, in configuration order.
    pub unreachable_peers: Vec<ReplicaId>,
}

pub(crate) struct ReplicaContext {
    pub(crate) config: RaftConfig,
    pub(crate) environment: Arc<dyn ReplicaEnvironment>,
    pub(crate) log: Arc<ReplicaLog>,
    pub(crate) status: watch::Sender<RaftStatus>,
    pub(crate) inbox: Arc<WatchCell<StorageInbox>>,
    /// Notified when a small proposal is queued. The network task batches these notifications before it wakes the
    /// storage task. A large proposal wakes the storage task directly.
    pub(crate) proposal_queued: Arc<Notify>,
    pub(crate) peers: Vec<RaftPeer>,
    /// The leadership of the current term, until [`crate::Raft::wait_for_leadership`] takes it.
    pub(crate) unclaimed_leadership: WatchCell<Option<Leadership>>,
}

pub(crate) struct RaftPeer {
    pub(crate) id: ReplicaId,
    /// One link per [`Lane`]: one for control messages, and one for log entries.
    links: [PeerLink; 2],
}

/// The outgoing and incoming connections to one peer on one [`Lane`].
#[derive(Default)]
pub(crate) struct PeerLink {
    pub(crate) outbox: WatchCell<PeerOutbox>,
    pub(crate) incoming: WatchCell<IncomingConnections>,
    /// Notified when the peer connects to this replica. The peer is then probably reachable, so the reconnect backoff
    /// ends early.
    pub(crate) peer_connected: Notify,
}

/// Tracks which incoming connection of a link is current.
#[derive(Default)]
pub(crate) struct IncomingConnections {
    /// Incremented for each new connection. Only the latest connection is served.
    pub(crate) generation: u64,
    /// Set when the replica stops, which closes all connections.
    pub(crate) is_closed: bool,
}

impl RaftPeer {
    pub(crate) fn link(&self, lane: Lane) -> &PeerLink {
        &self.links[lane as usize]
    }

    pub(crate) fn is_reachable(&self) -> bool {
        self.links.iter().all(|link| link.outbox.lock().is_connected())
    }
}

impl ReplicaContext {
    pub(crate) fn new(config: RaftConfig, environment: Arc<dyn ReplicaEnvironment>) -> Self {
        Self {
            log: Arc::default(),
            status: watch::Sender::new(RaftStatus {
                unreachable_peers: config.peers().collect(),
                ..RaftStatus::default()
            }),
            inbox: Arc::default(),
            proposal_queued: Arc::default(),
            peers: config.peers().map(|id| RaftPeer { id, links: Default::default() }).collect(),
            unclaimed_leadership: WatchCell::default(),
            config,
            environment,
        }
    }

    pub(crate) fn peer(&self, id: ReplicaId) -> Option<&RaftPeer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// Modifies the status, and notifies subscribers if it changed.
    pub(crate) fn update_status(&self, modify: impl FnOnce(&mut RaftStatus)) {
        self.status.send_if_modified(|status| {
            let previous = status.clone();
            modify(status);
            *status != previous
        });
    }
}
