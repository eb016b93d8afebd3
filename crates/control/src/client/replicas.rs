//! The client's interface to the manager replicas of a detached batch, independent of their protocol.

use std::io;
use std::path::Path;

use bytes::Bytes;
use titan_engine::driver::notification::Notification;
use titan_launch::LaunchError;
use titan_proto::id::BatchId;
use titan_store::progress::{BatchProgress, RaftGroupProgress};
use titan_store::request::{BatchRequest, BatchResponse};
use titan_store::specification::BatchSpecification;
use titan_system::BoxFuture;
use tokio::sync::mpsc;

use super::wait::ResponseWaiter;
use crate::connection::CallError;
use crate::protocol::FollowStart;
use crate::record::RecordHeader;
use crate::result_query::{ResultMessage, ResultQuery};
use crate::selection::LogSelection;
use crate::transfer::UploadEntry;

/// The manager replicas of one batch. They share a replicated log, and their leader runs the manager.
pub(super) trait ReplicaGroup: Send + Sync {
    /// Returns the batch's progress. If there is no leader, the progress is computed from a replica's log, and includes
    /// the reason why there is no leader.
    fn status(&self) -> BoxFuture<'_, Result<BatchProgress, ReplicaGroupError>>;

    /// Uploads `files`, sends `request`, and waits until the leader has committed or rejected it.
    fn request<'a>(
        &'a self,
        request: &'a BatchRequest,
        files: &'a [UploadEntry],
        waiter: &'a ResponseWaiter<'_>,
    ) -> BoxFuture<'a, Result<BatchResponse, ReplicaGroupError>>;

    /// Restarts any daemons that are down, and streams at least `selection` of the log from `start` to `events`.
    /// Returns `Ok` when the caller should call again to switch to another replica.
    fn follow(
        &self,
        start: FollowStart,
        selection: LogSelection,
        events: mpsc::Sender<FollowEvent>,
    ) -> BoxFuture<'_, Result<(), ReplicaGroupError>>;

    /// Passes the answer to `query`, which covers at least `record_count` records of the log, to `on_message`.
    fn read_results<'a>(
        &'a self,
        _record_count: u64,
        _query: ResultQuery,
        _on_message: ResultHandler<'a>,
    ) -> BoxFuture<'a, Result<QueryOutcome, ReplicaGroupError>> {
        Box::pin(async { Ok(QueryOutcome::Unsupported) })
    }

    /// Returns the state of the batch at the time when it was detached.
    fn initial_state(&self) -> BoxFuture<'_, Result<InitialBatchState, ReplicaGroupError>>;

    /// Downloads the checkpoints of the tasks that have not completed into a new directory.
    fn download_checkpoints<'a>(&'a self, _directory: &'a Path) -> BoxFuture<'a, Result<(), ReplicaGroupError>> {
        Box::pin(async { Err(ReplicaGroupError::CheckpointsUnsupported) })
    }

    /// Returns the diagnostic log of each replica.
    fn diagnostics(&self) -> BoxFuture<'_, Vec<ReplicaDiagnostics>>;

    /// Removes the batch from all hosts. Returns the hosts that could not be reached.
    fn remove(&self) -> BoxFuture<'_, Vec<String>>;
}

/// The name of a replica's host, paired with its diagnostic log or the error that prevented fetching the log.
pub type ReplicaDiagnostics = (String, Result<Vec<u8>, ReplicaGroupError>);

pub(super) type ResultHandler<'a> = &'a mut (dyn FnMut(ResultMessage) -> io::Result<()> + Send);

/// How [`ReplicaGroup::read_results`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryOutcome {
    Answered,
    /// The caller should ask again for what is missing.
    Interrupted,
    /// The daemon is of Titan 0.5.0 or earlier.
    Unsupported,
}

/// An event in the stream from [`ReplicaGroup::follow`].
pub(super) enum FollowEvent {
    /// The header and body of the next record in the log.
    Record(RecordHeader, Bytes),
    /// Stands for this many records with chunks of results that were not selected.
    Skipped(u64),
    /// All records that the replica knows to be committed have been sent.
    UpToDate,
    Notification(Notification),
    Status(Box<BatchProgress>),
    /// The replicas have lost their majority.
    NoQuorum {
        reason: String,
    },
}

/// An error from an operation on a [`ReplicaGroup`].
#[derive(Debug, thiserror::Error)]
pub enum ReplicaGroupError {
    /// No replica has the batch anymore.
    #[error("the batch no longer exists on its hosts")]
    BatchRemoved,
    #[error(transparent)]
    Launch(#[from] LaunchError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no host responded")]
    NoResponse,
    /// Every host failed. Contains each host's name and error message.
    #[error("{}", .0.iter().map(|(host, error)| format!("{host}: {error}")).collect::<Vec<_>>().join("; "))]
    AllFailed(Vec<(String, String)>),
    #[error("{}", explain_stall(group, *replica_count))]
    NoQuorum { group: RaftGroupProgress, replica_count: usize },
    /// No leader was found. Contains each replica's host name and the reason why it is not usable.
    #[error("no leader found among the manager replicas: {}", format_host_reasons(.0))]
    NoLeader(Vec<(String, String)>),
    #[error("the host returned an invalid batch ID")]
    InvalidBatchId,
    #[error("the batch was started by an incompatible version of Titan")]
    IncompatibleVersion,
    #[error("the batch was started by a version of Titan without checkpoints")]
    CheckpointsUnsupported,
    #[error("the batch was detached by Titan 0.2.0, whose manager replicas keep no diagnostic log")]
    DiagnosticsUnsupported,
}

/// Returns a message that explains why `group` is not running its batch.
pub(super) fn explain_stall(group: &RaftGroupProgress, replica_count: usize) -> String {
    match (&group.leader, group.has_quorum) {
        (_, false) => format!(
            "no quorum: the batch is paused until {} of its {replica_count} manager replicas {} up; missing: {}",
            replica_count / 2 + 1,
            if replica_count == 1 { "is" } else { "are" },
            format_host_reasons(&group.unavailable)
        ),
        (Some(leader), true) => format!("the new leader, {leader}, is recovering the batch"),
        (None, true) => "the manager replicas are electing a leader".to_owned(),
    }
}

fn format_host_reasons(host_reasons: &[(String, String)]) -> String {
    host_reasons.iter().map(|(host, reason)| format!("{host} ({reason})")).collect::<Vec<_>>().join(", ")
}

/// The state of a batch at the time when it was detached.
pub struct InitialBatchState {
    pub id: BatchId,
    pub specification: BatchSpecification,
    pub journal: Vec<u8>,
}

impl InitialBatchState {
    pub(super) fn parse(id: &str, specification: &[u8], journal: Vec<u8>) -> Result<Self, ReplicaGroupError> {
        let id = BatchId::parse(id).ok_or(ReplicaGroupError::InvalidBatchId)?;
        Ok(Self {
            id,
            specification: BatchSpecification::from_bytes(specification)
                .ok_or(ReplicaGroupError::IncompatibleVersion)?,
            journal,
        })
    }
}
