//! The set of daemons that belong to a detached batch. The manager replicas are fixed when the batch is handed over to
//! its hosts, but daemons that only run tasks can be added later.

use std::io;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use titan_proto::codec;

/// The one-based index of a daemon in [`Membership::nodes`].
pub type NodeId = u16;

/// One daemon's view of the batch: its own identity, and the list of all daemons.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Membership {
    pub batch_id: String,
    /// The ID of this daemon.
    pub id: NodeId,
    /// All daemons of the batch, including this one.
    pub nodes: Vec<DaemonNode>,
    /// The daemons that are manager replicas. The first is the initial leader.
    pub replicas: Vec<NodeId>,
    /// The certificate of the batch's certificate authority (CA).
    pub ca_certificate: Vec<u8>,
    /// The private key of this daemon.
    pub private_key: Vec<u8>,
}

/// The public information about a daemon that its peers need.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DaemonNode {
    /// The name of the daemon's host in the batch.
    pub host: String,
    /// The name of the daemon's socket and directory.
    pub daemon_name: String,
    /// The IP addresses or DNS names, with ports, at which peers try to reach the daemon.
    pub addresses: Vec<(String, u16)>,
    /// The port on which the daemon listens.
    pub port: u16,
    pub certificate: Vec<u8>,
    /// The certificate of the CA that issued `certificate`. Set only for a daemon that was added later, which needs its
    /// own CA because the key of the batch's CA has been discarded.
    pub dedicated_ca_certificate: Option<Vec<u8>>,
}

/// A daemon that was added to a running batch, as stored in the replicated log.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AddedDaemon {
    pub id: NodeId,
    pub node: DaemonNode,
}

impl Membership {
    /// Decodes a daemon's `appointment` file of batch format 2. The result only describes the batch: it has no keys.
    pub(crate) fn from_format_2(bytes: &[u8]) -> io::Result<Self> {
        // The host's name, its addresses and its certificate.
        type Node = (String, Vec<SocketAddr>, Vec<u8>);
        type Fields = (String, NodeId, Vec<Node>, Vec<NodeId>, Vec<u8>, Vec<u8>);
        let (batch_id, id, nodes, replicas, ..): Fields = codec::decode_large(bytes).map_err(io::Error::other)?;
        let nodes = nodes.into_iter().map(|(host, ..)| DaemonNode { host, ..DaemonNode::default() }).collect();
        Ok(Self { batch_id, id, nodes, replicas, ca_certificate: Vec::new(), private_key: Vec::new() })
    }

    pub fn node(&self, id: NodeId) -> Option<&DaemonNode> {
        self.nodes.get(usize::from(id).checked_sub(1)?)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.nodes.len() as NodeId
    }

    pub(crate) fn id_for_host(&self, host_name: &str) -> Option<NodeId> {
        self.ids().zip(&self.nodes).find_map(|(id, node)| (node.host == host_name).then_some(id))
    }

    /// Returns the host name of daemon `id`, or an empty string if there is no such daemon.
    pub(crate) fn host_name(&self, id: NodeId) -> String {
        self.node(id).map(|node| node.host.clone()).unwrap_or_default()
    }

    pub(crate) fn is_replica(&self, id: NodeId) -> bool {
        self.replicas.contains(&id)
    }
}
