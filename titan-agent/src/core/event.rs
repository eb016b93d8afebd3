//! The inputs (events) and outputs (effects) of the agent's state machine.

#![expect(missing_docs, reason = "self-explanatory fields are not documented")]

use std::time::Duration;

use bytes::Bytes;
use titan_proto::command::ProcessExit;
use titan_proto::failure::FailureReason;
use titan_proto::files::{FileEntry, FileListBlob, FileSetId};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{AttemptOutcome, JobPayload, SessionConfig, TaskPayload, ToAgent, ToManager};
use titan_proto::service::ServiceEndpoint;
use titan_proto::time::Timestamp;

/// An input to the agent's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentEvent {
    /// A message from the manager.
    Message(ToAgent),
    /// The manager acknowledged a frame that the agent sent at time `at`.
    ///
    /// This proves that the manager was in contact with the agent at or after `at`, but not how much later. The renewed
    /// lease therefore starts at `at`, regardless of when the acknowledgment arrived.
    LeaseRenewed { at: Timestamp },
    /// The reply to [`AgentEffect::StageInputs`]: fetching an attempt's input files has succeeded or failed.
    InputsStaged {
        attempt: AttemptId,
        /// The attempt's outcome if the inputs could not be fetched. In that case, the attempt never starts.
        failure: Option<AttemptOutcome>,
    },
    /// An attempt that was waiting for a slot or for GPUs has started.
    AttemptStarted { attempt: AttemptId },
    /// The reply to [`AgentEffect::Withdraw`].
    WithdrawReply {
        attempt: AttemptId,
        /// Whether the attempt was removed before it could start.
        was_withdrawn: bool,
    },
    /// A service replica has passed its readiness check.
    ReplicaReady { attempt: AttemptId, endpoint: ServiceEndpoint },
    /// An attempt has a message for the user: a warning, or a report of killed processes or of files that stay on the
    /// host.
    Notice { attempt: AttemptId, message: ToManager },
    /// An attempt has finished.
    AttemptFinished { attempt: AttemptId, completion: AttemptCompletion },
    /// The host's capacity was measured.
    CapacityMeasured {
        /// Number of attempts that the host's resource limits allow to run concurrently.
        capacity: u32,
        /// Describes the limiting resource if the capacity is below the slot count.
        reason: String,
    },
    /// The connection to the manager was closed. The manager may reconnect.
    ConnectionClosed,
    /// A newer manager has taken over with a new session.
    TakenOver,
    /// The manager has closed the session.
    Goodbye,
    /// The agent has received a termination signal.
    Terminated,
    /// The periodic timer fired.
    Tick,
}

/// How an attempt finished, as reported by its executor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptCompletion {
    /// A kernel computed its result. `crc` is the CRC-32 of `result`.
    KernelSucceeded { result: Bytes, crc: u32, compute_time: Duration },
    /// The attempt failed without a result.
    Failed { reason: FailureReason },
    /// The attempt was stopped on request.
    Cancelled,
    /// A command finished, successfully or not. Its output was already streamed while it ran.
    CommandFinished {
        outcome: AttemptOutcome,
        /// Exit status and resource usage, if a process was spawned.
        process: Option<ProcessExit>,
        /// Number of output bytes that were streamed to the manager.
        streamed_bytes: u64,
    },
}

impl AttemptCompletion {
    /// Creates the completion of an attempt that never spawned a process.
    pub(crate) fn without_process(outcome: AttemptOutcome) -> Self {
        Self::CommandFinished { outcome, process: None, streamed_bytes: 0 }
    }
}

/// An action that the state machine asks its caller to perform. Effects must be applied in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentEffect {
    /// Apply the session's settings, such as the slot count and the heartbeat interval.
    Configure(SessionConfig),
    /// Change the number of slots.
    SetSlots(u32),
    /// Register a job with its executor.
    PrepareJob { job: JobId, payload: JobPayload },
    /// Send a message to the manager.
    Send(ToManager),
    /// Send an attempt's result, followed by its outcome.
    SendResult {
        attempt: AttemptId,
        /// The result of a kernel task. Empty for a command, whose output was already streamed.
        result: Bytes,
        /// The message to send after the last byte of the result.
        outcome: ToManager,
    },
    /// Append entries to a file set, which is a list of input files.
    AddFileEntries { set: FileSetId, entries: Vec<FileEntry> },
    /// Fetch the files in `sets` from the manager to the host. Answered by [`AgentEvent::InputsStaged`].
    StageInputs { attempt: AttemptId, sets: Vec<FileSetId> },
    /// Define a file set by a blob.
    SetFileList {
        /// The file set.
        set: FileSetId,
        /// The blob that holds its entries.
        list: FileListBlob,
    },
    /// Complete the download of a file chunk.
    FinishChunk {
        /// The ID of the stream that carried the chunk.
        stream: u64,
        /// Why the manager could not send the chunk, or `None` on success.
        failure: Option<String>,
    },
    /// Release the input files of an attempt that no longer needs them.
    ReleaseInputs { attempt: AttemptId },
    /// Start an attempt. Answered by [`AgentEvent::AttemptFinished`].
    ///
    /// If `reports_start` is set, [`AgentEvent::AttemptStarted`] is delivered first, unless the attempt is stopped or
    /// withdrawn while it waits.
    Start {
        attempt: AttemptId,
        task: TaskId,
        /// Number of attempts of this task so far, including this one.
        attempt_count: u32,
        /// The task-specific input that supplements the job's payload.
        payload: TaskPayload,
        /// Whether the executor reports the start, because the attempt may have to wait there for a slot or for GPUs.
        reports_start: bool,
    },
    /// Remove an attempt that is still waiting for a slot. Answered by [`AgentEvent::WithdrawReply`].
    Withdraw { attempt: AttemptId },
    /// Resend the part of an attempt's output stream that the manager is missing, followed by the outcome if there is
    /// one.
    ResendStream {
        attempt: AttemptId,
        /// Number of bytes of the stream that the manager has already received.
        received_bytes: u64,
        /// The complete result of a kernel task. Empty if the output was streamed.
        result: Bytes,
        /// The outcome, or `None` if the attempt is still running.
        outcome: Option<ToManager>,
    },
    /// Discard the remaining state of an attempt's output stream.
    DiscardStream { attempt: AttemptId },
    /// Stop an attempt. [`AgentEvent::AttemptFinished`] is still delivered.
    Stop { attempt: AttemptId },
    /// Stop a service replica gracefully. [`AgentEvent::AttemptFinished`] follows once its outputs have been sent.
    Retire { attempt: AttemptId },
    /// Stop the idle persistent workers of a job.
    StopWorkers { job: JobId },
    /// Publish the endpoints of a service's ready replicas to tasks.
    SetEndpoints { service: String, endpoints: Vec<ServiceEndpoint> },
    /// Stop all commands that have not exited, as [`AgentEffect::Stop`] does.
    InterruptCommands,
    /// Kill the running attempts and exit. Unless the manager has ended the session, store the unacknowledged results
    /// first.
    Exit(AgentExitReason),
}

/// The reason why an agent exits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentExitReason {
    /// The manager closed the session.
    Goodbye,
    /// The manager closed the session while it still expected outcomes.
    Interrupted,
    /// The agent received a termination signal.
    Terminated,
    /// The connection was closed, and the agent does not wait for another.
    ConnectionClosed,
    /// A manager started a new session without taking over the agent's attempts.
    Superseded,
    /// The agent had no contact with the manager for the duration of the lease.
    LeaseExpired,
    /// The manager violated the protocol.
    Protocol { reason: ManagerProtocolError },
}

/// A protocol violation by the manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ManagerProtocolError {
    #[error("protocol error: received a task before the configuration")]
    NotConfigured,
    #[error("protocol error: received a task for an unknown job")]
    UnknownJob,
    #[error("protocol error: too many queued tasks")]
    QueueFull,
}
