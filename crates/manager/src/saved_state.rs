//! Scheduling state that is journaled because the next manager cannot derive it from other records.
//!
//! The manager journals each value when it changes, and a later record replaces an earlier one. Durations are relative
//! to the timestamp of the journal entry.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::ProcessExit;
use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::service::ServiceEndpoint;

use crate::id::HostId;

/// A journaled change to the scheduling state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comments of the variants explain their fields")]
pub enum SavedState {
    /// An attempt has been running for this long.
    Running { attempt: AttemptId, elapsed: Duration },
    /// The retry state of an unfinished task.
    Retries { task: TaskId, state: Box<SavedRetries> },
    /// [`Self::TaskExcluded`] in batch formats up to 6.
    OldTaskExcluded { task: TaskId, host: HostId, message: String },
    /// A host cannot run any task of this job.
    JobExcluded { job: JobId, host: HostId, reason: String },
    /// The recent faults of a host.
    Faults { host: HostId, state: SavedFaults },
    /// The halt policy has triggered. This must be journaled because a failure percentage can drop below its threshold
    /// again.
    Halted,
    /// A signal or the user has stopped the batch.
    Interrupted,
    /// A replica has become ready.
    ReplicaReady { task: TaskId, attempt: AttemptId, endpoint: ServiceEndpoint },
    /// The service's attempts up to and including `last_attempt` were given the address of another service, and that
    /// address has changed.
    ReplicasOutdated { job: JobId, last_attempt: AttemptId },
    /// [`Self::ReplicaSuspended`] in batch formats up to 6.
    OldReplicaSuspended { task: TaskId, message: String },
    /// The latest update of a service has finished.
    UpdateFinished { job: JobId },
    /// A service is shutting down for a reason other than an interruption of the batch. If `is_retired` is set, the
    /// service is no longer needed, and its replicas become COMPLETED.
    ServiceShutDown { job: JobId, is_retired: bool },
    /// A CANCELLED task is PENDING again, because the user has retried a task that it depends on. Only readers of the
    /// journal need this: the next manager decides again which tasks to cancel.
    DependentReopened { task: TaskId },
    /// The longest lease that an agent on this host may hold. Journaled before a longer lease is granted, and after the
    /// agent has confirmed a shorter one.
    Lease { host: HostId, lease: Duration },
    /// The task has an attempt that the preceding [`Self::Retries`] does not count, because it has not ended.
    AttemptUncounted { task: TaskId },
    /// The task is FAILED because it failed in the batch that this one continues. Until it is retried, it neither halts
    /// nor fails this batch.
    FailureInherited { task: TaskId },
    /// A host cannot run this task.
    TaskExcluded { task: TaskId, host: HostId, reason: FailureReason },
    /// A replica has exhausted its restarts during an update, and waits for the next update instead of failing.
    ReplicaSuspended { task: TaskId, reason: FailureReason },
}

/// The attempt counters and retry state of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRetries {
    /// Number of attempts that were started and have ended.
    pub(crate) finished_attempts: u32,
    /// Number of attempts that failed through the task's fault.
    pub(crate) failures: u32,
    /// Number of attempts that were running when their worker was lost.
    pub(crate) losses: u32,
    /// Number of times that the task's inputs had changed when an attempt was about to start.
    pub(crate) input_changes: u32,
    /// Number of times that the task was running when its worker's allocation expired.
    pub(crate) allocation_expiries: u32,
    /// Host that the next attempt avoids if possible.
    pub(crate) avoided_host: Option<HostId>,
    pub(crate) last_failure: Option<AttemptInfo>,
    /// Time until the retry is due.
    pub(crate) remaining_delay: Duration,
}

/// The faults of a host since it last completed a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFaults {
    pub(crate) consecutive_faults: u32,
    pub(crate) quarantine_count: u32,
    pub(crate) remaining_quarantine: Option<Duration>,
}

/// Describes a finished attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttemptInfo {
    pub(crate) task: TaskId,
    pub(crate) attempt: AttemptId,
    pub(crate) host: HostId,
    pub(crate) process: Option<ProcessExit>,
}
