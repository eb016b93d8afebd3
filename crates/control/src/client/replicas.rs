//! What a client needs of the manager replicas of a detached batch, whichever protocol they speak.

use std::io;
use std::path::Path;

use bytes::Bytes;
use titan_engine::driver::notification::Notification;
use titan_launch::LaunchError;
use titan_proto::id::BatchId;
use titan_store::live::{Live, LiveGroup};
use titan_store::request::{Request, Response};
use titan_store::specification::Specification;
use titan_store::system::BoxFuture;
use tokio::sync::mpsc;

use super::wait::Wait;
use crate::connection::CallError;
use crate::record::Record;
use crate::transfer::Source;

pub(super) trait Replicas: Send + Sync {
    /// Returns the progress. Without a leader, it is that of the log, and says why there is none.
    fn status(&self) -> BoxFuture<'_, Result<Live, Unavailable>>;

    /// Uploads `files`, then waits until the leader has committed or refused the request.
    fn request<'a>(
        &'a self,
        request: &'a Request,
        files: &'a [Source],
        wait: &'a Wait<'_>,
    ) -> BoxFuture<'a, Result<Response, Unavailable>>;

    /// Restarts all daemons that are down, and streams the log from a position on. Returns `Ok` when it is time to choose
    /// another replica.
    fn follow(&self, from: u64, items: mpsc::Sender<Item>) -> BoxFuture<'_, Result<(), Unavailable>>;

    /// Returns the batch as it was handed over.
    fn origin(&self) -> BoxFuture<'_, Result<Origin, Unavailable>>;

    /// Downloads the checkpoints of the tasks that have not completed into a new directory.
    fn checkpoints<'a>(&'a self, _directory: &'a Path) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async { Err(Unavailable::NoCheckpoints) })
    }

    /// Returns the diagnostic log of each replica's host.
    fn diagnostics(&self) -> BoxFuture<'_, Vec<ManagerLog>>;

    /// Removes the batch from all hosts, and returns those that could not be reached.
    fn remove(&self) -> BoxFuture<'_, Vec<String>>;
}

/// The name of a replica's host, and its diagnostic log or why that cannot be fetched.
pub type ManagerLog = (String, Result<Vec<u8>, Unavailable>);

/// Part of the stream of [`Replicas::follow`].
pub(super) enum Item {
    /// The record at the next position, and its body.
    Record(Record, Bytes),
    UpToDate,
    Notification(Notification),
    Status(Box<Live>),
}

/// Why the replicas cannot answer a question.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// No replica has the batch any more.
    #[error("the batch no longer exists on its hosts")]
    Gone,
    #[error(transparent)]
    Launch(#[from] LaunchError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no host responded")]
    NoResponse,
    /// Each host, with its problem.
    #[error("{}", .0.iter().map(|(host, problem)| format!("{host}: {problem}")).collect::<Vec<_>>().join("; "))]
    AllFailed(Vec<(String, String)>),
    #[error("{}", explain(group, *replicas))]
    NoQuorum { group: LiveGroup, replicas: usize },
    #[error("no leader found among the manager replicas: {}", with_reasons(.0))]
    NoLeader(Vec<(String, String)>),
    #[error("the host returned an invalid batch ID")]
    InvalidId,
    #[error("the batch was started by an incompatible version of Titan")]
    Incompatible,
    #[error("the batch was started by a version of Titan without checkpoints")]
    NoCheckpoints,
    #[error("the batch was detached by Titan 0.2.0, whose manager replicas keep no diagnostic log")]
    NoDiagnostics,
}

/// Explains why a group does not run its batch.
pub(super) fn explain(group: &LiveGroup, replicas: usize) -> String {
    match (&group.leader, group.has_quorum) {
        (_, false) => format!(
            "no quorum: the batch is paused until {} of its {replicas} manager replicas {} up; missing: {}",
            replicas / 2 + 1,
            if replicas == 1 { "is" } else { "are" },
            with_reasons(&group.missing)
        ),
        (Some(leader), true) => format!("the new leader, {leader}, is recovering the batch"),
        (None, true) => "the manager replicas are electing a leader".to_owned(),
    }
}

fn with_reasons(hosts: &[(String, String)]) -> String {
    hosts.iter().map(|(host, reason)| format!("{host} ({reason})")).collect::<Vec<_>>().join(", ")
}

/// A batch as it was handed over.
pub struct Origin {
    pub id: BatchId,
    pub specification: Specification,
    pub journal: Vec<u8>,
}

impl Origin {
    pub(super) fn parse(id: &str, specification: &[u8], journal: Vec<u8>) -> Result<Self, Unavailable> {
        let id = BatchId::parse(id).ok_or(Unavailable::InvalidId)?;
        Ok(Self {
            id,
            specification: Specification::of_bytes(specification).ok_or(Unavailable::Incompatible)?,
            journal,
        })
    }
}
