//! The messages of a session, with one enum per direction.
//!
//! Large data, such as an attempt's *result* (its captured output and output files), is not part of a message. It is
//! sent on a numbered *bulk stream* of the [session](crate::session), and a message then marks the end of the stream.
//!
//! Any change to the encoding of the messages requires a new [`crate::PROTOCOL_VERSION`].

#![expect(missing_docs, reason = "self-explanatory fields are not documented")]

use serde::{Deserialize, Serialize};

use crate::command::{CommandJob, CommandTask, HostResources, ProcessExit};
use crate::failure::FailureReason;
use crate::files::{BlobRequest, FileEntry, FileListBlob, FileSetId};
use crate::id::{AttemptId, JobId, TaskId};
use crate::service::ServiceEndpoint;

/// Messages from a manager to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToAgent {
    /// Configures the session. Always the first message.
    Configure(SessionConfig),
    /// Defines a job. Sent before the job's first task.
    DefineJob { job: JobId, payload: JobPayload },
    /// Queues an attempt, to run as soon as a slot is free.
    Start {
        attempt: AttemptId,
        task: TaskId,
        /// How many times the task has been attempted, including this attempt and those that were lost with their host.
        attempt_count: u32,
        /// What is particular to the task.
        payload: TaskPayload,
    },
    /// Withdraws an attempt that has not started yet. Answered by [`ToManager::Recalled`] or
    /// [`ToManager::AlreadyStarted`].
    Recall { attempt: AttemptId },
    /// Stops an attempt. Its outcome is [`AttemptOutcome::Cancelled`], unless it has already finished.
    Cancel { attempt: AttemptId },
    /// Confirms that an attempt's outcome has been recorded, so the agent can discard it.
    Acknowledge { attempt: AttemptId },
    /// Appends entries to a file set. All entries are sent before any task that refers to the set.
    Files { set: FileSetId, entries: Vec<FileEntry> },
    /// Marks the end of the reply to [`ToManager::RequestBlob`]. The reply's data precedes this message on `stream`.
    BlobChunkSent {
        stream: u64,
        /// Why the chunk could not be sent, or `None` on success.
        failure: Option<String>,
    },
    /// Takes over an attempt that a previous manager started.
    Adopt {
        attempt: AttemptId,
        task: TaskId,
        /// Number of bytes of the result that the manager already has. The scheduling logic always sets 0, and the code
        /// that sends the message substitutes the real value.
        received_bytes: u64,
    },
    /// Discards an attempt of a previous manager. The agent stops the attempt without reporting an outcome.
    Forget { attempt: AttemptId },
    /// Lists the endpoints of a service's ready replicas. Sent before the first task that needs the service, and
    /// whenever the endpoints change.
    ServiceEndpoints { service: String, endpoints: Vec<ServiceEndpoint> },
    /// Gracefully stops a service replica that is no longer needed. Its outcome is [`AttemptOutcome::Completed`], and
    /// its output files are sent as usual.
    Retire { attempt: AttemptId },
    /// Changes the number of slots, without affecting running attempts.
    SetSlots { slots: u32 },
    /// Grants a lease that applies if it is longer than the configured one. It replaces any earlier grant, and outlasts
    /// the session. Answered by [`ToManager::LeaseSet`].
    SetLease { lease_ms: u64 },
    /// Closes the session like a Goodbye, but the agent stores its unacknowledged results for the next manager.
    Exit,
    /// Defines a file set by a blob that holds its encoded entries, in place of [`ToAgent::Files`]. A long list thus
    /// passes through the host's cache like a file.
    FileList { set: FileSetId, list: FileListBlob },
    /// Keeps queued attempts out of some slots. `None` and [`ToAgent::Configure`] remove the limit.
    LimitSlots(Option<SlotLimit>),
    /// Stops the persistent workers of a job that has finished. Answered by [`ToManager::WorkersStopped`].
    StopWorkers { job: JobId },
}

/// Divides an agent's slots between its queue and the attempts that need more than a slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotLimit {
    /// Maximum number of running attempts that are not in `dedicated_attempts`.
    pub shared_slots: u32,
    /// The attempts that have resources of their own, in ascending order. They overtake the queue.
    pub dedicated_attempts: Vec<AttemptId>,
}

/// An attempt that an agent still holds from a previous manager, because it is running or its outcome is
/// unacknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldAttempt {
    pub attempt: AttemptId,
    pub task: TaskId,
    pub state: HeldAttemptState,
    /// Offset of the first byte of the result stream that the agent can still send.
    pub first_offset: u64,
}

/// The state of a [`HeldAttempt`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeldAttemptState {
    /// The attempt is running.
    Running,
    /// The attempt was asked to stop, but may still be running.
    Stopping,
    /// The attempt has finished, but its outcome has not been acknowledged.
    Finished,
}

/// Maximum length of the list in [`ToManager::HeldAttempts`]. A longer list is a protocol error.
pub const MAX_HELD_ATTEMPTS: usize = 1 << 14;

/// Maximum number of slots per agent. This is far more than a machine can use, but small enough to keep per-slot
/// bookkeeping cheap.
pub const MAX_SLOTS: u32 = 4_096;

/// Settings that the manager sends at the start of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionConfig {
    /// The batch ID, which is exposed to tasks.
    pub batch: String,
    /// The host's name within the batch, which is exposed to tasks.
    pub host: String,
    /// Maximum number of concurrent tasks.
    pub slots: u32,
    /// Maximum time that either side may stay silent before it sends a heartbeat.
    pub heartbeat_ms: u64,
    /// How long the agent keeps running without contact with the manager.
    pub lease_ms: u64,
    /// Whether the agent exits as soon as its connection closes.
    pub exits_on_disconnect: bool,
    /// Approximate size limit of the files that the host caches for later batches.
    pub max_cache_bytes: u64,
    /// Whether the agent should send [`ToManager::Load`] about once per second.
    pub reports_load: bool,
    /// Key under which the host stores this batch's [`RetainedFiles`]. Unlike the batch ID, the key is unique across
    /// machines.
    pub retention_key: u64,
    /// Time until the host's allocation (such as a Slurm job) expires, or `None` if there is no limit.
    pub remaining_time_ms: Option<u64>,
    /// Number of GPUs that the cluster file or the allocation assigns to the host.
    pub declared_gpus: Option<u32>,
    /// Whether the agent should send [`ToManager::Gpus`].
    pub reports_gpus: bool,
    /// Whether the agent compresses its frames while the link is slow.
    pub compresses: bool,
    /// The capacity from which the agent determines whether an attempt needs the resources of idle persistent workers,
    /// which the manager counts as free.
    pub resources: HostResources,
    /// Set for an agent that the manager has started on its own machine.
    pub manager_dirs: Option<ManagerDirs>,
}

/// The directories of a manager that its local agent uses, as absolute paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerDirs {
    /// The spool, in which the agent creates a [`crate::capture::ContentFile`] for each large output.
    pub spool: Vec<u8>,
    /// The project. An output can be moved there only from the same file system.
    pub project: Vec<u8>,
}

/// Availability of the GPUs that tasks may use on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuStatus {
    pub total: u32,
    /// Number of GPUs that are in use by other processes.
    pub occupied: u32,
    /// A human-readable description of the occupied GPUs and the processes that use them.
    pub reason: String,
}

/// A summary of an attempt's files that remain on its host because they were not downloaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedFiles {
    pub task: TaskId,
    pub attempt: AttemptId,
    pub file_count: u64,
    pub total_bytes: u64,
    /// The path of the largest file.
    pub largest_path: String,
}

/// The definition that all tasks of a job share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "each job has only one payload")]
pub enum JobPayload {
    /// A computation that is built into the agent.
    Kernel {
        name: String,
        /// Encoded parameters, which are opaque to everything but the kernel.
        params: Vec<u8>,
        /// Maximum run time of a task, or 0 for no limit.
        timeout_ms: u64,
    },
    /// An external command. Each task supplies its own arguments.
    Command(CommandJob),
}

/// The task-specific input that supplements a [`JobPayload`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskPayload {
    /// A kernel task that uses the job's parameters. The task index selects the portion to compute.
    Kernel,
    /// A kernel task in a job that runs the kernel several times, each time with different parameters.
    KernelWithParams {
        /// Encoded parameters of the kernel run that the task belongs to.
        params: Vec<u8>,
        /// The task's index within that kernel run.
        index: u32,
    },
    /// A command task.
    Command(Box<CommandTask>),
}

impl TaskPayload {
    /// Returns the command, unless the task runs a kernel.
    pub fn command(&self) -> Option<&CommandTask> {
        if let Self::Command(command) = self { Some(command) } else { None }
    }
}

/// Messages from an agent to its manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToManager {
    /// An attempt has left the queue and is running.
    Started { attempt: AttemptId },
    /// An attempt has finished. Its result, if any, precedes this message on the attempt's bulk stream.
    Finished {
        attempt: AttemptId,
        outcome: AttemptOutcome,
        /// Exit status and resource usage, if the attempt ran a process.
        process: Option<ProcessExit>,
    },
    /// Reply to [`ToAgent::Recall`]: the attempt was withdrawn and will never run.
    Recalled { attempt: AttemptId },
    /// Reply to [`ToAgent::Recall`]: the attempt is already running or has finished.
    AlreadyStarted { attempt: AttemptId },
    /// Reports the load of the agent's machine.
    Load {
        /// The one-minute load average, multiplied by 100.
        load_hundredths: u32,
        /// Memory available to new processes.
        free_memory_bytes: u64,
    },
    /// Requests a range of a blob (the content of an input file). Answered by [`ToAgent::BlobChunkSent`].
    RequestBlob(BlobRequest),
    /// Lists the attempts that the agent holds from a previous manager or a previous agent. Only sent to a manager that
    /// asks to adopt them, as the first message.
    HeldAttempts { attempts: Vec<HeldAttempt> },
    /// Reports a change in the number of tasks that the agent can run concurrently.
    CapacityChanged {
        /// The new limit, between 1 and the agent's slot count.
        max_tasks: u32,
        /// Describes the resource shortage that lowers the limit. Empty if there is no shortage.
        reason: String,
    },
    /// A task left processes running, and the agent killed them.
    LeftoverProcesses {
        task: TaskId,
        /// Comma-separated names of the programs that were left running.
        program_names: String,
    },
    /// A service replica has passed its readiness probe.
    ReplicaReady { attempt: AttemptId, endpoint: ServiceEndpoint },
    /// Forwards output of a service replica.
    ReplicaOutput {
        task: TaskId,
        text: Vec<u8>,
        /// Number of preceding bytes that were dropped because the replica wrote too much.
        dropped_bytes: u64,
    },
    /// The host has retained files of an attempt. Sent before the attempt's outcome.
    FilesRetained(RetainedFiles),
    /// Marks the end of a checkpoint, whose archive precedes this message on the attempt's checkpoint stream.
    Checkpoint {
        attempt: AttemptId,
        task: TaskId,
        /// Length and CRC-32 of the archive, or `None` if the save was abandoned.
        length_and_crc: Option<(u64, u32)>,
    },
    /// A warning for the user. It does not affect any outcome.
    Warning { text: String },
    /// Reports the host's GPUs, at the start of a session and whenever their status changes.
    Gpus(GpuStatus),
    /// Reply to [`ToAgent::SetLease`]: the earlier grant no longer holds.
    LeaseSet,
    /// The agent has received a termination signal. It stops its attempts, and starts no more.
    Draining,
    /// The last message of a draining agent: none of its attempts is running or will start.
    Drained,
    /// These attempts have stopped running, and their results are still being transferred. An attempt whose outcome is
    /// acknowledged promptly is not reported.
    SendingResults { attempts: Vec<AttemptId> },
    /// Sent about once per second during a large transfer, and once after it.
    Transfers(TransferReport),
    /// Reply to [`ToAgent::StopWorkers`]. It follows any warnings about those workers.
    WorkersStopped,
    /// A part of what completed tasks produced is lost, which fails the batch.
    ResultsLost { text: String },
    /// An attempt has spent this long on copying inputs that it left unchanged, and that another task has read too.
    InputCopied {
        /// The input that took longest.
        path: String,
        copy_time_ms: u64,
    },
}

/// The progress of an agent's transfers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferReport {
    pub inputs: TransferSample,
    pub results: TransferSample,
}

/// The progress in one direction, before compression.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferSample {
    /// Number of bytes transferred since the previous sample.
    pub transferred_bytes: u64,
    pub remaining_bytes: u64,
}

/// How an attempt finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptOutcome {
    /// The attempt succeeded and produced a result.
    Completed(ResultSummary),
    /// The attempt failed.
    Failed {
        /// A one-sentence explanation, truncated to [`MAX_REASON_CHARS`].
        reason: FailureReason,
        /// The most likely cause.
        cause: FailureCause,
        /// Summary of the partial result, if any, which precedes the outcome on the attempt's bulk stream.
        result: Option<ResultSummary>,
    },
    /// The attempt was stopped on request.
    Cancelled,
}

/// The cause of a failed attempt. It determines where the task is retried, and whether the attempt counts against the
/// retry limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureCause {
    /// The task itself failed, and would fail on any host. Counts against the retry limit.
    Task,
    /// The host lacks something that the task requires, so the task moves to another host. Does not count against the
    /// retry limit.
    HostUnsuitable,
    /// The job's setup script failed, so none of the job's tasks can run on this host. Does not count against the retry
    /// limit.
    Setup,
    /// The host has a temporary problem, for example with its disk or memory. Counts against the retry limit only if
    /// the task cannot move to another host.
    HostDegraded,
    /// The input files changed after the manager had listed them. The manager lists them again and retries. A limited
    /// number of these retries do not count against the retry limit.
    InputsChanged,
    /// The attempt did not start because another process took the GPU. The task is requeued.
    GpuBusy,
    /// The attempt was checkpointed and stopped, because the host's allocation is about to expire or the agent is
    /// draining. The task is requeued.
    Preempted,
    /// The task failed on a full disk, and the agent has since evicted caches from it. An idempotent task is requeued,
    /// and for any other this counts like [`Self::Task`]. An agent reports this at most once for each task.
    CacheEvicted,
}

/// Length and CRC-32 of a result, which let the receiver verify that the result is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultSummary {
    pub size_bytes: u64,
    pub crc: u32,
    /// Run time of the attempt as measured by the agent, or 0 if nothing ran.
    #[serde(rename = "compute_us")]
    pub run_time_us: u64,
}

impl ResultSummary {
    /// The summary of an attempt that ran nothing.
    pub const EMPTY: Self = Self { size_bytes: 0, crc: 0, run_time_us: 0 };
}

/// Maximum length of a failure reason. Longer reasons are truncated.
pub const MAX_REASON_CHARS: usize = 2_000;

impl AttemptOutcome {
    /// Creates a failure that has no result.
    pub fn without_result(cause: FailureCause, reason: impl Into<FailureReason>) -> Self {
        let reason = reason.into();
        let message: String = reason.chars().take(MAX_REASON_CHARS).collect();
        Self::Failed { reason: FailureReason::new(reason.kind(), message), cause, result: None }
    }

    /// Creates a failure that is caused by the task itself and has no result.
    pub fn failed(reason: impl Into<FailureReason>) -> Self {
        Self::without_result(FailureCause::Task, reason)
    }

    /// Creates a failure for a host that lacks something that the task requires.
    pub fn host_unsuitable(reason: impl Into<FailureReason>) -> Self {
        Self::without_result(FailureCause::HostUnsuitable, reason)
    }

    /// Creates a failure for a temporary problem on the host.
    pub fn host_degraded(reason: impl Into<FailureReason>) -> Self {
        Self::without_result(FailureCause::HostDegraded, reason)
    }

    /// Creates a failure for an attempt that never ran, because its inputs were renamed, removed or modified after they
    /// were listed.
    pub fn inputs_changed(reason: impl Into<FailureReason>) -> Self {
        Self::without_result(FailureCause::InputsChanged, reason)
    }

    /// Creates a failure for a job whose setup script failed on this host.
    pub fn setup_failed(reason: impl Into<FailureReason>) -> Self {
        Self::without_result(FailureCause::Setup, reason)
    }

    /// Replaces the summary of the attempt's result, if it has one.
    pub fn set_result(&mut self, new_summary: ResultSummary) {
        if let Self::Completed(summary) | Self::Failed { result: Some(summary), .. } = self {
            *summary = new_summary;
        }
    }

    /// Returns the summary against which the receiver must verify the attempt's bulk stream, if any.
    pub fn result(&self) -> Option<ResultSummary> {
        match self {
            Self::Completed(summary) => Some(*summary),
            Self::Failed { result, .. } => *result,
            Self::Cancelled => None,
        }
    }
}

#[cfg(test)]
mod tests;
