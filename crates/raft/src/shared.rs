//! The state that a replica's handles and tasks share.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::log::Log;
use crate::queue::{Inbox, Outbox};
use crate::signal::Signal;
use crate::wire::Lane;
use crate::{Config, Environment, Leadership, ReplicaId};

/// What a replica knows about its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The current term.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<ReplicaId>,
    /// Number of committed entries that this replica can read. It never decreases in a process.
    pub committed: u64,
    /// Why this replica has withdrawn.
    pub error: Option<String>,
    /// Peers without a working connection, in the order of the configuration.
    pub unreachable: Vec<ReplicaId>,
}

pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) environment: Arc<dyn Environment>,
    pub(crate) log: Arc<Log>,
    pub(crate) state: watch::Sender<State>,
    pub(crate) inbox: Arc<Signal<Inbox>>,
    /// Notified of small proposals, which the network task passes on to the storage task in groups.
    pub(crate) proposed: Arc<Notify>,
    pub(crate) peers: Vec<Peer>,
    /// The leadership of the current term, until [`Raft::lead`](crate::Raft::lead) takes it.
    pub(crate) unclaimed: Signal<Option<Leadership>>,
}

pub(crate) struct Peer {
    pub(crate) id: ReplicaId,
    links: [Link; 2],
}

/// Both directions of one lane.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) outbox: Signal<Outbox>,
    pub(crate) incoming: Signal<Incoming>,
    /// Notified when the peer connects, which suggests that connecting to it will work too.
    pub(crate) peer_is_up: Notify,
}

/// Decides which incoming connection is served.
#[derive(Default)]
pub(crate) struct Incoming {
    /// Number of connections so far. Only the latest is served.
    pub(crate) count: u64,
    /// The replica has stopped, so none is served.
    pub(crate) is_closed: bool,
}

impl Peer {
    pub(crate) fn link(&self, lane: Lane) -> &Link {
        &self.links[lane as usize]
    }

    pub(crate) fn is_reachable(&self) -> bool {
        self.links.iter().all(|link| link.outbox.lock().is_connected())
    }
}

impl Shared {
    pub(crate) fn new(config: Config, environment: Arc<dyn Environment>) -> Self {
        Self {
            log: Arc::default(),
            state: watch::Sender::new(State { unreachable: config.peers().collect(), ..State::default() }),
            inbox: Arc::default(),
            proposed: Arc::default(),
            peers: config.peers().map(|id| Peer { id, links: Default::default() }).collect(),
            unclaimed: Signal::default(),
            config,
            environment,
        }
    }

    pub(crate) fn peer(&self, id: ReplicaId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// Changes the state, and notifies its receivers if that made a difference.
    pub(crate) fn publish(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            let before = state.clone();
            change(state);
            *state != before
        });
    }
}
