//! Effects: the actions that the manager asks its driver (the caller, which does all I/O) to perform.
//!
//! The driver performs effects in order, so a record is journaled before the acknowledgment that follows it is sent.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::command::ProcessExit;
use titan_proto::failure::{self, FailureReason};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{ResultSummary, ToAgent};
use titan_proto::service::ServiceEndpoint;

use crate::control::{ControlCommand, ParameterValues, RequestId};
use crate::explanation::Explanation;
use crate::id::{HostId, WorkerId};
use crate::row_limits::MemoryRaise;
use crate::saved_state::{AttemptInfo, SavedState};
use crate::status::{TaskCounts, TaskLifecycle};

/// An action for the driver to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ManagerEffect {
    /// Send a message on a worker's session.
    Send { worker: WorkerId, message: ToAgent },
    /// Stage an attempt, and send it to a worker. If it is not sent, answer with [`crate::ManagerEvent::Reused`],
    /// [`crate::ManagerEvent::StagingFailed`] or [`crate::ManagerEvent::InputsElsewhere`].
    ///
    /// `attempt_count` includes this attempt, and those that were lost with their host.
    Start { worker: WorkerId, attempt: AttemptId, task: TaskId, attempt_count: u32 },
    /// Store an attempt's result as the result of its task. If `is_empty` is set, there are no bytes to store.
    AcceptResult { attempt: AttemptId, task: TaskId, is_empty: bool },
    /// Discard an attempt's result, which may be partial.
    DiscardResult { attempt: AttemptId },
    /// Extract the output files from a task's accepted result to their destinations, then send
    /// [`crate::ManagerEvent::Committed`].
    Commit { task: TaskId },
    /// Drop the old result of a finished task that will run again, then send [`crate::ManagerEvent::Reopened`].
    Reopen { task: TaskId },
    /// Reads a job's rows from the outputs of its dependencies. Answered by [`crate::ManagerEvent::RowsRead`] or
    /// [`crate::ManagerEvent::RowsInvalid`]. The effect may be repeated until then.
    ReadRows { job: JobId },
    /// Append to the journal.
    Record(ManagerRecord),
    /// Account for an attempt that was reported as started, and is no longer running. Emitted once for each.
    AttemptEnded(AttemptEnd),
    /// Deliver a task's outcome to the consumer of its job's results.
    Deliver(TaskOutcome),
    /// Like [`Self::Deliver`], for each of these tasks.
    DeliverUnstarted(UnstartedTasks),
    /// Close a worker's connection. The manager has already removed the worker.
    CloseSession { worker: WorkerId },
    /// Publish an event for the progress display, reports and logs.
    Report(ManagerReport),
    /// The batch has finished. Emitted exactly once.
    Finished(BatchCompletion),
}

/// An attempt that a worker has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct StartedAttempt {
    pub task: TaskId,
    pub attempt: AttemptId,
    pub host: HostId,
    /// The time since the manager learned of the start.
    pub elapsed: Duration,
}

/// The end of an attempt that had started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttemptEnd {
    /// The attempt, as of its end.
    pub started: StartedAttempt,
    /// The duration that the host has measured, if it has reported one.
    pub run_time: Option<Duration>,
    /// Why the attempt has ended.
    pub cause: EndCause,
}

/// Why an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndCause {
    /// The attempt succeeded, and its result was accepted.
    Succeeded,
    /// The attempt did not complete its task.
    Wasted(WasteReason),
}

/// Why an attempt did not complete its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WasteReason {
    /// The attempt failed.
    Failed,
    /// The attempt was lost with its agent.
    Lost,
    /// The task or the batch was stopped.
    Stopped,
    /// Another attempt of the task finished first.
    Superseded,
}

/// The final outcome of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOutcome {
    /// The task that has finished.
    pub task: TaskId,
    /// COMPLETED, FAILED or CANCELLED.
    pub state: TaskLifecycle,
    /// The accepted attempt, or else the last failed one. `None` if no attempt was started or all were lost.
    pub attempt: Option<AttemptId>,
    /// Number of started attempts, including lost ones.
    pub attempt_count: u32,
    /// Host on which `attempt` ran.
    pub host: Option<HostId>,
    /// Whether the result of `attempt` was stored.
    pub has_result: bool,
    /// Exit status and resource usage of the attempt's process.
    pub process: Option<ProcessExit>,
    /// Why the task did not complete.
    #[serde(serialize_with = "failure::serialize_stored", deserialize_with = "failure::deserialize_stored")]
    pub reason: Option<FailureReason>,
}

impl TaskOutcome {
    /// Returns the outcome of a task that has finished without an attempt.
    pub fn without_attempt(task: TaskId, state: TaskLifecycle) -> Self {
        Self {
            task,
            state,
            attempt: None,
            attempt_count: 0,
            host: None,
            has_result: false,
            process: None,
            reason: None,
        }
    }

    /// Returns true if this outcome needs its own journal record.
    ///
    /// Tasks that never started and are CANCELLED only because the batch stops need none. The journaled end of the
    /// batch covers all of them.
    pub fn must_be_journaled(&self) -> bool {
        self.state != TaskLifecycle::Cancelled || self.attempt_count > 0 || self.reason.is_some()
    }
}

/// Consecutive tasks that never started and are CANCELLED because their batch stops. Iterating yields their outcomes.
///
/// A batch may have millions of such tasks, whose outcomes would need ten times the memory of the running batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnstartedTasks {
    job: JobId,
    indices: Range<u32>,
}

impl UnstartedTasks {
    /// Returns a range of one task, or `None` if `outcome` is not that of an unstarted task.
    pub(crate) fn from_outcome(outcome: &TaskOutcome) -> Option<Self> {
        let TaskId { job, index } = outcome.task;
        (*outcome == Self::outcome(outcome.task)).then_some(Self { job, indices: index..index + 1 })
    }

    /// Appends `other` if it directly follows these tasks, and returns whether it did.
    pub(crate) fn try_append(&mut self, other: &Self) -> bool {
        let is_adjacent = (self.job, self.indices.end) == (other.job, other.indices.start);
        if is_adjacent {
            self.indices.end = other.indices.end;
        }
        is_adjacent
    }

    fn outcome(task: TaskId) -> TaskOutcome {
        TaskOutcome::without_attempt(task, TaskLifecycle::Cancelled)
    }
}

impl Iterator for UnstartedTasks {
    type Item = TaskOutcome;

    fn next(&mut self) -> Option<TaskOutcome> {
        self.indices.next().map(|index| Self::outcome(TaskId { job: self.job, index }))
    }
}

/// A state change that must be journaled. A batch is resumed from these records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ManagerRecord {
    /// A job has grown to a total of `task_count` tasks.
    JobGrown { job: JobId, task_count: u32 },
    /// A job's number of tasks is final.
    JobClosed { job: JobId },
    /// An attempt was assigned to a host. The attempt may be sent before this record is durable.
    AttemptAssigned { task: TaskId, attempt: AttemptId, host: HostId },
    /// An assigned attempt can no longer be running, and did not affect its task.
    AttemptDropped { attempt: AttemptId },
    /// An attempt succeeded and its result is stored. The task's output files are not committed yet.
    ResultAccepted(AcceptedResult),
    /// An attempt failed, and its task may be retried. The failure counts against the retry limit only if
    /// `is_task_fault` is set.
    AttemptFailed { task: TaskId, attempt: AttemptId, host: HostId, reason: String, is_task_fault: bool },
    /// A task has reached a final state. For a COMPLETED task, `summary` holds the length and checksum of its result.
    TaskFinished { outcome: TaskOutcome, summary: Option<ResultSummary> },
    /// A failure was attributed to a host instead of a task.
    HostFault { host: HostId },
    /// The user has changed the batch.
    Control { request: RequestId, control: ControlCommand },
    /// The values that a request added have become consecutive tasks, starting at `first_task`.
    ValuesAppended { request: RequestId, first_task: TaskId, values: Vec<ParameterValues> },
    /// Scheduling state has changed.
    Saved(SavedState),
    /// An attempt was killed for its memory, and its task gets more. This counts against neither the retry limit nor
    /// the host. Since batch format 6.
    MemoryRaised { task: TaskId, attempt: AttemptId, host: HostId, reason: String, raise: MemoryRaise },
}

impl ManagerRecord {
    /// Returns the task whose result or outcome this record holds.
    pub fn finished_task(&self) -> Option<TaskId> {
        match self {
            Self::ResultAccepted(result) => Some(result.task),
            Self::TaskFinished { outcome, .. } => Some(outcome.task),
            _ => None,
        }
    }

    /// Returns the attempt that this record marks as finished, if any.
    pub fn finished_attempt(&self) -> Option<AttemptId> {
        match self {
            Self::AttemptDropped { attempt }
            | Self::AttemptFailed { attempt, .. }
            | Self::MemoryRaised { attempt, .. } => Some(*attempt),
            Self::ResultAccepted(result) => Some(result.attempt),
            Self::TaskFinished { outcome, .. } => outcome.attempt,
            Self::JobGrown { .. }
            | Self::JobClosed { .. }
            | Self::AttemptAssigned { .. }
            | Self::HostFault { .. }
            | Self::Control { .. }
            | Self::Saved(_)
            | Self::ValuesAppended { .. } => None,
        }
    }
}

/// A successful attempt whose result was accepted for its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct AcceptedResult {
    pub task: TaskId,
    pub attempt: AttemptId,
    pub host: HostId,
    pub process: Option<ProcessExit>,
    pub summary: ResultSummary,
}

impl AcceptedResult {
    /// Returns true if nothing ran, because the result stands for that of an earlier batch.
    pub fn is_reused(&self) -> bool {
        self.process.is_none() && self.summary.run_time_us == 0
    }
}

impl From<AcceptedResult> for AttemptInfo {
    fn from(AcceptedResult { task, attempt, host, process, .. }: AcceptedResult) -> Self {
        Self { task, attempt, host, process }
    }
}

/// An event for the progress display, reports and logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ManagerReport {
    /// An attempt has started.
    Started { task: TaskId, attempt: AttemptId, host: HostId },
    /// This manager has adopted a running attempt of a previous manager.
    Adopted {
        task: TaskId,
        attempt: AttemptId,
        host: HostId,
        /// How long the attempt has been running. Not serialized, so it is zero in reports from another process.
        #[serde(skip)]
        elapsed: Duration,
    },
    /// An attempt has completed its task.
    Completed { task: TaskId, attempt: AttemptId, host: HostId, run_time: Duration, process: Option<ProcessExit> },
    /// An attempt failed.
    AttemptFailed {
        task: TaskId,
        host: HostId,
        reason: String,
        /// One-based number of this attempt.
        attempt_number: u32,
        /// Maximum number of attempts.
        max_attempts: u32,
        /// Delay before the retry.
        retry_after: Duration,
        process: Option<ProcessExit>,
    },
    /// An attempt failed without using up a retry: its host lacks a requirement or is faulty, or the attempt was
    /// speculative. The host is now excluded for the task.
    HostExcluded { task: TaskId, host: HostId, reason: String },
    /// A job's setup failed on a host, which is now excluded for the job. Reported once per affected attempt.
    SetupFailed { task: TaskId, host: HostId, reason: String },
    /// Tasks whose attempts must not overlap are waiting for a lost worker's lease to expire.
    TasksHeld { host: HostId, task_count: u32, max_delay: Duration },
    /// A failure was attributed to a host instead of a task.
    HostFault { host: HostId },
    /// A host is quarantined after consecutive faults. `reason` describes the last fault.
    Quarantined { host: HostId, consecutive_faults: u32, reason: Explanation, duration: Duration },
    /// A host can run fewer tasks at once than it has slots. `reason` names the scarce resource. May be reported
    /// repeatedly.
    SlotsReduced { host: HostId, usable_slots: u32, slots: u32, reason: String },
    /// A host's quarantine has ended. If `is_early` is set, it was cut short because no other host is better for a
    /// pending task.
    QuarantineLifted { host: HostId, is_early: bool },
    /// No host is up. The batch waits up to `timeout` for one to connect.
    NoHostsUp { timeout: Duration },
    /// A straggler gets a speculative attempt on this host. `elapsed` is the run time of its first attempt.
    SpeculationStarted { task: TaskId, host: HostId, elapsed: Duration },
    /// The outcome of a cancelled or superseded attempt arrived and was ignored.
    LateOutcome { attempt: AttemptId, host: HostId },
    /// A worker is unresponsive. It gets no new tasks, and its tasks are requeued if their attempts may overlap.
    Unhealthy {
        host: HostId,
        since_last_contact: Duration,
        /// Number of requeued tasks.
        requeued_count: u32,
    },
    /// An unresponsive worker is in contact again.
    HealthyAgain { host: HostId },
    /// A worker's session was lost. `requeued_count` is the number of requeued tasks.
    WorkerLost { host: HostId, requeued_count: u32 },
    /// A worker gets no tasks, because its memory per slot (`slot_bytes`) is less than any job requires.
    InsufficientMemory { host: HostId, slot_bytes: u64, required_bytes: u64 },
    /// A service replica is ready at this endpoint.
    ReplicaReady { task: TaskId, attempt: AttemptId, host: HostId, endpoint: ServiceEndpoint },
    /// A service replica is no longer ready.
    ReplicaUnready { task: TaskId, attempt: AttemptId },
    /// An attempt was preempted if `is_preempted` is set, and otherwise found its GPU occupied. Its task is requeued
    /// without using up a retry.
    Requeued { task: TaskId, host: HostId, is_preempted: bool },
    /// The user has changed the batch.
    Control(ControlCommand),
    /// These tasks were FAILED or CANCELLED, and are PENDING again.
    Reopened { tasks: BTreeSet<TaskId> },
    /// A job avoids a host on which it has only failed. `reason` describes the last failure. Reported once.
    HostAvoided { job: JobId, host: HostId, failure_count: u64, reason: String },
    /// A task that may have side effects has started again, because an attempt that had started was lost.
    RunsAgain { task: TaskId },
    /// An attempt was killed for its memory. Its task runs again with `memory_bytes`, without using up a retry.
    MemoryRaised { task: TaskId, host: HostId, reason: String, memory_bytes: u64 },
}

impl ManagerReport {
    /// Returns the task that this report completes, if nothing ran for it. See [`AcceptedResult::is_reused`].
    pub fn reused_task(&self) -> Option<TaskId> {
        match self {
            Self::Completed { task, run_time: Duration::ZERO, process: None, .. } => Some(*task),
            _ => None,
        }
    }
}

/// Why a batch has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// All tasks have reached a final state.
    Done,
    /// The batch was cancelled by [`crate::ManagerEvent::Cancel`].
    Cancelled,
    /// The batch was halted, usually by its [`crate::config::HaltPolicy`]. The flag is true if the halt counts as
    /// success.
    Halted(bool),
    /// No usable worker is connected or being launched, or fewer than `min_workers` were available at the start.
    NoWorkers,
    /// Like [`Self::Done`], but the only tasks that did not complete had failed in the batch that this one continues.
    /// This counts as success.
    DoneWithInheritedFailures,
}

impl FinishReason {
    /// Returns true if the batch was not stopped early.
    pub fn is_done(self) -> bool {
        matches!(self, Self::Done | Self::DoneWithInheritedFailures)
    }
}

/// How a batch finished. Every task is included in exactly one of the three counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct BatchCompletion {
    #[serde(rename = "end")]
    pub reason: FinishReason,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}

impl BatchCompletion {
    /// Marks the totals of jobs as final if the batch was not stopped early. Rows that are still unread then belong to
    /// a job whose dependency has failed.
    pub fn settle_totals(&self, job_counts: &mut [TaskCounts]) {
        for counts in job_counts {
            counts.is_growing &= !self.reason.is_done();
        }
    }
}
