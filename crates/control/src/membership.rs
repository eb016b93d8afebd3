//! The daemons of one detached batch. The manager replicas are fixed at the handover; workers can be added later.

use serde::{Deserialize, Serialize};

/// The position of a daemon in [`Membership::nodes`], from 1.
pub type NodeId = u16;

/// All daemons of a batch, and the identity of one of them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Membership {
    pub batch: String,
    pub id: NodeId,
    pub nodes: Vec<Node>,
    /// The daemons that are manager replicas. The first is the initial leader.
    pub replicas: Vec<NodeId>,
    /// The certificate of the batch's authority.
    pub authority: Vec<u8>,
    /// The private key of this daemon.
    pub key: Vec<u8>,
}

/// A daemon as the others know it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Node {
    /// The name of its host in the batch.
    pub host: String,
    /// The name of its socket and of its directory.
    pub daemon: String,
    /// IP addresses or DNS names, each with a port, at which others try to reach it.
    pub addresses: Vec<(String, u16)>,
    /// The port on which it listens.
    pub port: u16,
    pub certificate: Vec<u8>,
    /// The authority that issued the certificate, if the daemon was added after the batch's authority was discarded.
    pub own_authority: Option<Vec<u8>>,
}

/// A daemon that was added to a running batch, as the log has it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Addition {
    pub id: NodeId,
    pub node: Node,
}

impl Membership {
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(usize::from(id).checked_sub(1)?)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.nodes.len() as NodeId
    }

    pub(crate) fn id_of_host(&self, host: &str) -> Option<NodeId> {
        self.ids().zip(&self.nodes).find_map(|(id, node)| (node.host == host).then_some(id))
    }

    pub(crate) fn host(&self, id: NodeId) -> String {
        self.node(id).map(|node| node.host.clone()).unwrap_or_default()
    }

    pub(crate) fn is_replica(&self, id: NodeId) -> bool {
        self.replicas.contains(&id)
    }
}
