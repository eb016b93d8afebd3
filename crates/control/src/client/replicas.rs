//! What the client receives from the manager replicas of a detached batch: events, states and errors.

use std::io;

use bytes::Bytes;
use titan_engine::driver::notification::Notification;
use titan_launch::LaunchError;
use titan_proto::id::BatchId;
use titan_store::progress::{BatchProgress, RaftGroupProgress};
use titan_store::specification::BatchSpecification;

use crate::connection::CallError;
use crate::record::RecordHeader;
use crate::result_query::ResultMessage;

/// The name of a replica's host, paired with its diagnostic log or the error that prevented fetching the log.
pub type ReplicaDiagnostics = (String, Result<Vec<u8>, ReplicaGroupError>);

pub(super) type ResultHandler<'a> = &'a mut (dyn FnMut(ResultMessage) -> io::Result<()> + Send);

/// How a query for results has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueryOutcome {
    Answered,
    /// The caller should ask again for what is missing.
    Interrupted,
}

/// An event in the stream of the replicated log.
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

/// An error from an operation on the manager replicas.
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
    #[error("the host returned an invalid batch ID")]
    InvalidBatchId,
    #[error("the batch was started by an incompatible version of Titan")]
    IncompatibleVersion,
    #[error("it was detached by an earlier release of Titan, so it can only be read or cancelled")]
    OldBatch,
    /// Fewer than a majority of an old batch's replicas can be stopped.
    #[error("it was detached by an earlier release of Titan, and this machine reaches too few of its manager replicas")]
    OldMajorityUnreachable,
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
