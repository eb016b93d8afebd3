//! Scheduling state that the next manager cannot derive from the other records.
//!
//! The manager logs each piece when it changes, and a later record replaces an earlier one. Durations count from the time of
//! the entry.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::ProcessEnd;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::service::Endpoint;

use crate::id::HostId;

/// A piece of scheduling state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comments of the variants explain their fields")]
pub enum Saved {
    /// An attempt has been running for this long.
    Running { attempt: AttemptId, elapsed: Duration },
    /// The history of a task that has not finished.
    Retries { task: TaskId, state: Box<SavedRetries> },
    /// A host cannot run this task.
    TaskExcluded { task: TaskId, host: HostId, reason: String },
    /// A host cannot run any task of this job.
    JobExcluded { job: JobId, host: HostId, reason: String },
    /// The recent faults of a host.
    Faults { host: HostId, state: SavedFaults },
    /// The halt policy has triggered. A percentage may fall below its threshold again.
    Halted,
    /// A signal or the user has stopped the batch.
    Interrupted,
    /// A replica has become ready.
    Ready { task: TaskId, attempt: AttemptId, endpoint: Endpoint },
    /// The replicas of a service up to attempt `last` were given an address that has changed.
    Outdated { job: JobId, last: AttemptId },
    /// A replica has used up its restarts during an update.
    Suspended { task: TaskId, reason: String },
    /// The latest update of a service has finished.
    Updated { job: JobId },
    /// A service is shutting down, and not because the batch was interrupted. If it `is_retired`, its replicas complete.
    ShutDown { job: JobId, is_retired: bool },
}

/// What the finished attempts of a task mean for its next one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRetries {
    pub(crate) finished_attempts: u32,
    pub(crate) failures: u32,
    pub(crate) losses: u32,
    pub(crate) moves: u32,
    pub(crate) cuts: u32,
    pub(crate) avoid: Option<HostId>,
    pub(crate) last_failed: Option<Tried>,
    pub(crate) wait: Duration,
}

/// The faults of a host since it last completed a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFaults {
    pub(crate) consecutive: u32,
    pub(crate) quarantines: u32,
    pub(crate) quarantine_left: Option<Duration>,
}

/// An attempt that has ended, with its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tried {
    pub(crate) task: TaskId,
    pub(crate) attempt: AttemptId,
    pub(crate) host: HostId,
    pub(crate) process: Option<ProcessEnd>,
}
