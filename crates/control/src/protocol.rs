//! The calls that a host daemon answers. A daemon may be older than its client, so new variants go at the end.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use titan_collections::SortedMap;
use titan_config::cluster::Ports;
use titan_store::request::Response;

use crate::membership::{Membership, NodeId};

/// What a host answers that has nothing of a batch. Clients of other releases match this text.
pub(crate) const NO_BATCH: &str = "this host has no batch";

/// The reply to a [`Call`]. The error is a message for the user.
pub(crate) type Reply<T> = Result<T, String>;

/// A call, from the daemon's own user over a private socket, or from another daemon of the batch over mutual TLS.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Starts to listen for other daemons. Replies with [`Listening`].
    Listen {
        ports: Option<Ports>,
    },
    /// Tells the daemon who it and the others are.
    Configure(Box<Membership>),
    /// Tries to connect to all other daemons. Replies with those that failed, and why.
    Probe,
    /// Stores the files that follow on all replicas. Replies with [`Upload`]s.
    Upload,
    /// Makes the configuration durable. From now on, the daemon's directory stays until [`Call::Remove`].
    Stage,
    /// Reports that the handover is committed. Replies with whether that is news.
    Start,
    /// Replies with a [`ReplicaStatus`].
    Describe,
    /// Replies with the progress according to this replica's log, as JSON.
    Summarize,
    /// Passes a request, as JSON, to the manager. Replies with an [`Outcome`].
    Request(Vec<u8>),
    /// Streams [`Followed`] items, starting at a position of the replicated log.
    Follow {
        from: u64,
    },
    /// Replies with the batch ID, followed by the specification and the journal as they were handed over.
    Origin,
    /// Replies with the daemon's diagnostic log.
    Diagnostics,
    /// Makes the daemon delete its directory and exit.
    Remove,
    /// Does the same on all daemons. Replies with the hosts on which it did.
    RemoveAll,
    /// Turns the stream into a connection to the host's agent.
    Agent(AgentStart),
    /// Turns the stream into a connection between two Raft replicas.
    Raft,
    Ping,
    /// Shows that the client is still there. It has no reply.
    KeepAlive,
    /// Replies with the checkpoints of the tasks that have not completed, as in an upload.
    Checkpoints,
    /// Replies with the [`Membership`] as this daemon knows it, without the key. Only a leader knows of added daemons.
    Members,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listening {
    pub addresses: Vec<IpAddr>,
    pub port: u16,
    /// The host's wall clock, in milliseconds since 1970.
    pub now_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Upload {
    /// A sign of life while the files are copied to the other replicas.
    InProgress,
    Done,
}

/// What one replica knows of its group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaStatus {
    pub host: String,
    /// The hosts of all replicas.
    pub replicas: Vec<String>,
    pub leader: Option<String>,
    /// Number of committed positions that this replica has.
    pub committed: u64,
    /// Why this replica has withdrawn from the group.
    pub error: Option<String>,
    /// Replicas to which this one has no connection.
    pub unreachable: Vec<String>,
    /// The leader's progress report, as JSON, if there is a leader that has recovered the batch.
    pub live: Option<Vec<u8>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Responded(Response),
    /// There is no leader, or it changed. The request may or may not have been committed.
    NoLeader,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Followed {
    /// The next record of the replicated log.
    Record { header: Bytes, body: Bytes },
    /// Everything that this replica knows to be committed has been sent.
    UpToDate,
    /// An encoded notification. Only the leader has them.
    Notification(Vec<u8>),
    /// Sent every second.
    Status(Box<ReplicaStatus>),
}

/// How to start, or find, the agent on a daemon's host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentStart {
    /// The name of the agent's socket.
    pub meeting: String,
    pub env: BTreeMap<String, String>,
    pub workdir: Option<PathBuf>,
}

/// The result of [`Call::Probe`].
pub(crate) type Unreached = SortedMap<NodeId, String>;

#[cfg(test)]
mod fuzz {
    use titan_fuzz::{arbitrary, check, mutate, with_memory_limit};

    use super::Call;
    use crate::wire::{self, STALL_TIMEOUT};

    /// Memory that a damaged frame may claim: twice the maximum size of a frame.
    const BOUND_BYTES: usize = 32 << 20;

    #[test]
    fn calls() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        check!(|| {
            let mut bytes = Vec::new();
            runtime.block_on(wire::send(&mut bytes, &arbitrary::value::<Call>())).unwrap();
            mutate::bytes(&mut bytes);
            with_memory_limit(BOUND_BYTES + 64 * bytes.len(), || {
                drop(runtime.block_on(wire::receive::<Call>(&mut &bytes[..], STALL_TIMEOUT)));
            });
        });
    }
}
