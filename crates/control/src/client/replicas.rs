//! What a client needs of the manager replicas of a detached batch, whichever protocol they speak.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use titan_engine::driver::notification::Notification;
use titan_proto::id::BatchId;
use titan_store::live::Live;
use titan_store::request::{Request, Response};
use titan_store::specification::Specification;
use titan_store::system::BoxFuture;
use tokio::sync::mpsc;

use super::wait::Wait;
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
    fn origin(&self) -> BoxFuture<'_, Result<Origin, String>>;

    /// Downloads the checkpoints of the tasks that have not completed into a new directory.
    fn checkpoints<'a>(&'a self, _directory: &'a Path) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Err("the batch was started by a version of Titan without checkpoints".to_owned()) })
    }

    /// Returns the diagnostic log of each replica's host.
    fn diagnostics(&self) -> BoxFuture<'_, Vec<ManagerLog>>;

    /// Removes the batch from all hosts, and returns those that could not be reached.
    fn remove(&self) -> BoxFuture<'_, Vec<String>>;
}

/// The name of a replica's host, and its diagnostic log or why that cannot be fetched.
pub type ManagerLog = (String, Result<Vec<u8>, String>);

/// Part of the stream of [`Replicas::follow`].
pub(super) enum Item {
    /// The record at the next position, and its body.
    Record(Record, Bytes),
    UpToDate,
    Notification(Notification),
    Status(Box<Live>),
}

#[derive(Debug, Clone)]
pub(super) enum Unavailable {
    /// No replica has the batch any more.
    Gone,
    Unreachable(String),
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone => f.write_str("the batch no longer exists on its hosts"),
            Self::Unreachable(problem) => f.write_str(problem),
        }
    }
}

/// A batch as it was handed over.
pub struct Origin {
    pub id: BatchId,
    pub specification: Specification,
    pub journal: Vec<u8>,
}

impl Origin {
    pub(super) fn parse(id: &str, specification: &[u8], journal: Vec<u8>) -> Result<Self, String> {
        let id = BatchId::parse(id).ok_or("the host returned an invalid batch ID")?;
        let specification = Specification::of_bytes(specification);
        Ok(Self {
            id,
            specification: specification.ok_or("the batch was started by an incompatible version of Titan")?,
            journal,
        })
    }
}
