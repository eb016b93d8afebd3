//! The RPC protocol of the host daemon.
//!
//! A client starts the daemons in order to move a batch to its hosts, which is called the *handover*. Some of the
//! daemons are *replicas*: they form a Raft group, whose leader runs the batch's manager.
//!
//! A client reaches only daemons of its own [`titan_proto::PROTOCOL_VERSION`], so raise that after any change here.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use titan_config::cluster::Ports;
use titan_proto::files::BlobRequest;
use titan_proto::id::AttemptId;
use titan_proto::message::TransferSample;
use titan_store::request::BatchResponse;

use crate::membership::{Membership, NodeId};
use crate::result_query::ResultQuery;
use crate::selection::LogSelection;

/// The error message of a host that does not have the requested batch. Clients match on this text.
pub(crate) const NO_BATCH_MESSAGE: &str = "this host has no batch";

/// Maximum amount of file data in one list of [`BlobReply`]s, which is the most that a lost connection wastes.
pub(crate) const MAX_BLOB_REPLY_BYTES: u64 = 128 << 10;

/// The reply to a [`DaemonCall`]. The error is a message for the user.
pub(crate) type DaemonReply<T> = Result<T, String>;

/// An RPC to a daemon.
///
/// Calls come either from the user who owns the daemon, over a private socket, or from another daemon of the batch,
/// over mutual TLS.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum DaemonCall {
    /// Starts listening for other daemons. Replies with a [`ListenerInfo`].
    Listen {
        /// The range from which to choose a port. `None` allows any free port.
        ports: Option<Ports>,
    },
    /// Sets the daemon's identity and its peers.
    Configure(Box<Membership>),
    /// Tries to connect to all other daemons. Replies with the [`UnreachablePeers`].
    Probe,
    /// Stores the files that follow this call on the replicas. Replies with a sequence of [`UploadStatus`] messages.
    Upload,
    /// Persists the configuration, in preparation for committing the handover. The daemon then keeps its directory
    /// until it receives [`DaemonCall::Remove`].
    Stage,
    /// Notifies the daemon that the handover is committed, which starts its replica if it has one. Replies with `true`
    /// if this is the first such notification.
    Start,
    /// Replies with a [`ReplicaStatus`].
    Describe,
    /// Replies with the batch's progress as JSON, computed from this replica's log.
    Summarize,
    /// Passes a JSON-encoded request to the manager. Replies with a [`RequestOutcome`].
    Request(Vec<u8>),
    /// Streams [`FollowMessage`]s with the selected parts of the replicated log.
    Follow(FollowStart, LogSelection),
    /// Replies with the batch ID, followed by the batch's specification and journal as they were at the handover.
    InitialState,
    /// Replies with the daemon's diagnostic log.
    Diagnostics,
    /// Makes the daemon delete its directory and exit.
    Remove,
    /// Removes all daemons of the batch. Replies with the hosts on which the removal succeeded.
    RemoveAll,
    /// Turns the stream into a connection to the host's agent.
    Agent(AgentLaunchSpec),
    /// Turns the stream into a connection between two Raft replicas.
    Raft,
    Ping,
    /// Resets the connection's idle timeout. There is no reply.
    KeepAlive,
    /// Replies with the checkpoints of the tasks that have not completed, in the same format as an upload.
    Checkpoints,
    /// Replies with this daemon's [`Membership`], without the private key. Only the leader's membership includes
    /// daemons that were added after the handover.
    Membership,
    /// Replies with the uploaded files that another replica may lack, in the same format as an upload.
    MissedUploads,
    /// After the reply, both sides continue in a [paced stream](crate::paced_stream).
    Pace {
        may_compress: bool,
    },
    /// Replies with a sequence of [`ResultMessage`](crate::result_query::ResultMessage)s.
    ReadResults {
        /// The answer covers at least this many records of the log.
        record_count: u64,
        query: ResultQuery,
    },
    /// Kills the old daemon on this host. Replies with the [`OldReplica`] that it leaves, if this host has a replica.
    StopOldDaemon,
    /// Makes the whole log of an old replica readable, and ends it with the batch's cancellation if `is_cancelled`.
    /// The replica must have the greatest [`OldReplica::log_rank`] among those that are stopped.
    ConcludeOldLog {
        is_cancelled: bool,
    },
}

/// The replica of an *old batch*: one that was handed over to the daemons of an earlier protocol.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct OldReplica {
    pub state: OldReplicaState,
    /// The last term and the length of the log, including records that may not be committed.
    pub log_rank: (u64, u64),
    /// Whether the batch is paused or has only services, and so does not finish by itself.
    pub needs_cancel: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OldReplicaState {
    Running,
    Stopped,
    /// See [`DaemonCall::ConcludeOldLog`].
    Concluded,
    /// The log has the end of the batch.
    Finished,
}

/// Where a download of the replicated log starts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FollowStart {
    pub position: u64,
    /// The number of bytes of each result that an interrupted download has stored.
    pub stored_result_bytes: BTreeMap<AttemptId, u64>,
}

/// Where a daemon listens for other daemons. This is the reply to [`DaemonCall::Listen`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListenerInfo {
    pub addresses: Vec<IpAddr>,
    pub port: u16,
    /// The host's wall clock time, in milliseconds since the Unix epoch. The client uses it to detect clock skew.
    pub now_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum UploadStatus {
    /// A heartbeat, sent while the files are being copied to the other replicas.
    InProgress,
    Done,
    /// Further requests for the upload's blobs, if any. The sender answers in order, with lists of [`BlobReply`]s.
    Requesting {
        requests: Vec<BlobRequest>,
        progress: TransferSample,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BlobReply {
    /// The stream ID of the request.
    pub stream: u64,
    pub data: Bytes,
}

/// One replica's view of its Raft group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaStatus {
    /// The name of this replica's host.
    pub host: String,
    /// The host names of all replicas.
    pub replicas: Vec<String>,
    /// The host name of the leader, if this replica knows of one.
    pub leader: Option<String>,
    /// Number of committed log records that this replica has.
    pub committed_records: u64,
    /// The error that made this replica withdraw from the group, if any.
    pub error: Option<String>,
    /// Replicas to which this one has no connection.
    pub unreachable_replicas: Vec<String>,
    /// The leader's progress report. `None` if there is no leader, or if the leader is still recovering the batch.
    pub progress_json: Option<Vec<u8>>,
    /// Set if the daemon only reads the files of an old daemon. It then derives `progress_json` from them.
    pub old: Option<OldReplica>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RequestOutcome {
    Responded(BatchResponse),
    /// There is no leader, or the leader has changed. The request may or may not have been committed.
    NoLeader,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FollowMessage {
    /// The next record of the replicated log.
    Record { header: Bytes, body: Bytes },
    /// All records that this replica knows to be committed have been sent.
    UpToDate,
    /// An encoded notification from the manager, such as a host failure. Only the leader sends notifications.
    Notification(Vec<u8>),
    /// The replica's status, which is sent every second.
    Status(Box<ReplicaStatus>),
    /// The total length of the bodies that are waiting to be sent, as far as they have been counted.
    Backlog(u64),
    /// Stands for this many records with chunks of results that the client has not selected.
    Skipped(u64),
}

/// The parameters for starting the agent on a daemon's host, or for connecting to it if it is already running.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentLaunchSpec {
    pub socket_name: String,
    pub env: BTreeMap<String, String>,
    pub workdir: Option<PathBuf>,
}

/// The connection error of each peer that could not be reached. This is the reply to [`DaemonCall::Probe`].
pub(crate) type UnreachablePeers = BTreeMap<NodeId, String>;

#[cfg(test)]
mod fuzz {
    use titan_fuzz::{arbitrary, check, mutate, with_memory_limit};

    use super::DaemonCall;
    use crate::wire::{self, STALL_TIMEOUT};

    /// Maximum memory that decoding a corrupt frame may allocate: twice the maximum frame size.
    const MAX_MEMORY_BYTES: usize = 32 << 20;

    #[test]
    fn calls() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        check!(|| {
            let mut bytes = Vec::new();
            runtime.block_on(wire::send(&mut bytes, &arbitrary::value::<DaemonCall>())).unwrap();
            mutate::bytes(&mut bytes);
            with_memory_limit(MAX_MEMORY_BYTES + 64 * bytes.len(), || {
                drop(runtime.block_on(wire::receive::<DaemonCall>(&mut &bytes[..], STALL_TIMEOUT)));
            });
        });
    }
}
