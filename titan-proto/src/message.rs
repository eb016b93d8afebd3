//! The messages, one enum for each direction. A change of any of them is a new protocol version.

#![expect(missing_docs, reason = "a field has a comment only if its name and type don't say everything")]

use serde::{Deserialize, Serialize};

use crate::command::{CommandJob, CommandTask, ProcessEnd};
use crate::files::{BlobId, Entry, FileSet};
use crate::id::{AttemptId, JobId, TaskId};
use crate::service::Endpoint;

/// Messages from a manager to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToAgent {
    /// Settings of this session; always the first message.
    Configure(Configure),
    /// Describes the tasks of a job. Comes before the first of them is started.
    Job { job: JobId, work: Work },
    /// Run this task as soon as a slot is free.
    Start {
        attempt: AttemptId,
        task: TaskId,
        /// Number of this try at the task, from 1; lost tries count.
        tried: u32,
        /// The task's own work, beyond what its job says. The manager doesn't know it and says `OfJob`; the driver fills it in.
        part: Part,
    },
    /// Give an attempt back if it hasn't begun; the answer is `Recalled` or `AlreadyStarted`.
    Recall { attempt: AttemptId },
    /// Stop an attempt; its outcome is `Cancelled`, unless it ended before.
    Cancel { attempt: AttemptId },
    /// The outcome of an attempt is recorded: the agent can forget it.
    Acknowledge { attempt: AttemptId },
    /// Entries of a set of files. Several messages for one set add up. They come before a task that names the set.
    Files { set: FileSet, entries: Vec<Entry> },
    /// The answer to `Want`. The bytes came before this message, on the bulk stream that `Want` named.
    Piece {
        stream: u64,
        /// Reason why the bytes aren't there; None: they are.
        failure: Option<String>,
    },
    /// An attempt of an earlier manager goes on for this one.
    Adopt {
        attempt: AttemptId,
        task: TaskId,
        /// Bytes of its stream that titan already has. The manager doesn't know the number and says 0; the driver fills it in.
        have: u64,
    },
    /// An attempt of an earlier manager doesn't count: the agent ends it and says nothing more about it.
    Forget { attempt: AttemptId },
    /// Tells where the ready replicas of a service are. It comes before the first task that needs them, and when they change.
    Serving { service: String, endpoints: Vec<Endpoint> },
    /// End a replica of a service gently, because nothing needs it any more. Its outcome is `Completed`, with the files that it leaves.
    Retire { attempt: AttemptId },
    /// Change the number of slots. Running attempts go on.
    Slots { slots: u32 },
}

/// An attempt that an agent has from an earlier manager: it runs, or has ended and its outcome wasn't acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub attempt: AttemptId,
    pub task: TaskId,
    pub state: HeldState,
    /// The first byte of its stream that the agent still has.
    pub from: u64,
}

/// State of an attempt that an agent has from an earlier manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeldState {
    /// The attempt runs.
    Runs,
    /// The attempt has been told to stop, and may still run.
    Stops,
    /// The attempt has ended, and its outcome wasn't acknowledged.
    Ended,
}

/// Most attempts that one agent can hold. A peer that claims more is no agent.
pub const MAX_HELD: usize = 1 << 14;

/// Most slots of one agent: far beyond what a machine can run, and few enough that counting them costs nothing.
pub const MAX_SLOTS: u32 = 4_096;

/// Settings that a manager sends when a session begins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configure {
    /// Name of the batch, which is passed on to tasks.
    pub batch: String,
    /// Name of the host in that batch, which is passed on to tasks.
    pub host: String,
    /// Number of tasks that may run at once.
    pub slots: u32,
    /// Longest time that a side sends nothing, in ms.
    pub heartbeat_ms: u64,
    /// Time that an agent works on without hearing from its manager, in ms.
    pub lease_ms: u64,
    /// True if it ends with its channel too.
    pub ends_with_channel: bool,
    /// Approximate limit for the files that the host keeps for later batches, in bytes.
    pub cache_bytes: u64,
    /// True if the agent is to send [`ToManager::Load`] about once a second.
    pub reports_load: bool,
    /// Name under which the host keeps files of this batch. Unlike the batch ID, it is unique across machines.
    pub kept_key: u64,
    /// Remaining time of the host's allocation, in ms.
    pub time_left_ms: Option<u64>,
    /// Number of GPUs that the cluster file or the allocation gives the host.
    pub declared_gpus: Option<u32>,
    /// True if the agent is to send [`ToManager::Gpus`].
    pub reports_gpus: bool,
}

/// The GPUs of a host that tasks may use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuStatus {
    pub total: u32,
    /// Number of devices that other processes occupy.
    pub occupied: u32,
    /// Names those devices and processes.
    pub reason: String,
}

/// Files of an attempt that its host keeps, because they were not downloaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptFiles {
    pub task: TaskId,
    pub attempt: AttemptId,
    pub files: u64,
    pub bytes: u64,
    /// The path of the largest file.
    pub example: String,
}

/// The work that the tasks of a job have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// A function that is built into the agent.
    Kernel {
        name: String,
        /// Its parameters, which only the kernel can read.
        params: Vec<u8>,
        /// Longest time that a task may compute, in ms; 0: no limit.
        timeout_ms: u64,
    },
    /// A program that is started; each task brings its own words.
    Command(CommandJob),
}

/// The work of one task, beyond what its job says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// A task of the job's kernel with the job's parameters. The task's index says which part it computes.
    OfJob,
    /// A task of one run of the job's kernel. Each run has its own parameters.
    Run {
        /// The run's parameters.
        params: Vec<u8>,
        /// The task's number in that run.
        index: u32,
    },
    /// A command.
    Command(Box<CommandTask>),
}

/// Messages from an agent to its manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToManager {
    /// An attempt has left the queue and runs.
    Started { attempt: AttemptId },
    /// An attempt has ended. Its result, if any, came before this on its bulk stream.
    Finished {
        attempt: AttemptId,
        outcome: Outcome,
        /// Exit status and resource use of its process, if it had one.
        process: Option<ProcessEnd>,
    },
    /// The answer to `Recall`: the attempt is given back and will never run.
    Recalled { attempt: AttemptId },
    /// The answer to `Recall`: too late, it runs or has ended.
    AlreadyStarted { attempt: AttemptId },
    /// Load of the agent's machine.
    Load {
        /// The load average over one minute, × 100.
        load_hundredths: u32,
        /// Memory that is available to new processes, in bytes.
        free_memory_bytes: u64,
    },
    /// Asks for a part of a blob.
    Want {
        /// The bulk stream on which the part is to be sent. Its number hasn't been used before.
        stream: u64,
        blob: BlobId,
        /// The part's first byte.
        offset: u64,
        /// The part's length, not above [`crate::files::MAX_PIECE_BYTES`].
        bytes: u64,
    },
    /// Lists the attempts that the agent has from an earlier manager. This is the first message to a manager of a later
    /// epoch, and is never sent to another one.
    Holds { held: Vec<Held> },
    /// Changes the number of tasks for which the agent has room at once.
    Room {
        /// The new number: at least 1, and at most the agent's slots.
        tasks: u32,
        /// A sentence that says which resource is short; empty: none is.
        reason: String,
    },
    /// A task left processes running, and the agent ended them.
    Left {
        task: TaskId,
        /// Names of the programs that were left running.
        names: String,
    },
    /// A replica of a service is ready.
    Ready { attempt: AttemptId, endpoint: Endpoint },
    /// A replica of a service has written something.
    Wrote {
        task: TaskId,
        text: Vec<u8>,
        /// Number of bytes before this that were left out, because they were too many.
        missing: u64,
    },
    /// The host keeps files of an attempt. Comes before the attempt's outcome.
    Kept(KeptFiles),
    /// Ends a checkpoint, whose archive came on the attempt's checkpoint stream.
    Checkpoint {
        attempt: AttemptId,
        task: TaskId,
        /// Length and CRC-32 of the archive; `None` if the save was abandoned.
        checksum: Option<(u64, u32)>,
    },
    /// A message for the user that changes no outcome.
    Warning { text: String },
    /// Reports the host's GPUs, at the start of a session and whenever their status changes.
    Gpus(GpuStatus),
}

/// End of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The attempt has made its result.
    Completed(ResultSummary),
    /// The attempt has failed.
    Failed {
        /// One sentence, cut to [`MAX_REASON_CHARS`].
        reason: String,
        /// The cause, as far as it can be told.
        fault: Fault,
        /// Summary of the output until the failure. The output came before this message on the attempt's bulk stream.
        result: Option<ResultSummary>,
    },
    /// The attempt was told to stop.
    Cancelled,
}

/// Cause of a failure. It decides whether the try counts, and where the task is tried next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The task itself: it would fail elsewhere too, and the try counts.
    Task,
    /// The host lacks something that the task needs. The task is tried elsewhere, and the try doesn't count.
    Host,
    /// The job's setup fails on the host. None of its tasks can run there, and the try doesn't count.
    Setup,
    /// The host is in trouble at the moment (its disk, its memory). The task is tried on another host if there is one,
    /// and then the try doesn't count.
    Machine,
    /// The inputs changed after they were listed, which is nobody's fault. They are listed again, a bounded number of
    /// times, and those tries don't count.
    Inputs,
    /// The attempt did not start, because another process took the GPU. The task is queued again.
    Busy,
    /// The attempt was stopped and its checkpoint saved, because the allocation is about to end. The task is queued again.
    Preempted,
}

/// Length and CRC-32 of a result, by which its receiver knows that it is whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultSummary {
    pub bytes: u64,
    pub crc: u32,
    /// Time from its start to its end on the agent, in µs. 0: nothing has run.
    pub compute_us: u64,
}

/// Longest reason that is sent, in characters.
pub const MAX_REASON_CHARS: usize = 2_000;

impl Outcome {
    /// Makes a failure of the task, without a result. Its reason is cut to [`MAX_REASON_CHARS`].
    pub fn failed(reason: impl AsRef<str>) -> Self {
        Self::Failed { reason: cut(reason), fault: Fault::Task, result: None }
    }

    /// Makes a failure with [`Fault::Host`].
    pub fn failed_by_host(reason: impl AsRef<str>) -> Self {
        Self::Failed { reason: cut(reason), fault: Fault::Host, result: None }
    }

    /// Makes a failure with [`Fault::Machine`], which may pass.
    pub fn failed_by_machine(reason: impl AsRef<str>) -> Self {
        Self::Failed { reason: cut(reason), fault: Fault::Machine, result: None }
    }

    /// Makes the failure of an attempt that has run nothing, because its inputs were renamed, removed or changed after
    /// they had been listed.
    pub fn inputs_moved(reason: impl AsRef<str>) -> Self {
        Self::Failed { reason: cut(reason), fault: Fault::Inputs, result: None }
    }

    /// Makes a failure of the job's setup on this host.
    pub fn setup_failed(reason: impl AsRef<str>) -> Self {
        Self::Failed { reason: cut(reason), fault: Fault::Setup, result: None }
    }

    /// Returns the summary of what came on its bulk stream, if its receiver has to check that.
    pub fn result(&self) -> Option<ResultSummary> {
        match self {
            Self::Completed(summary) => Some(*summary),
            Self::Failed { result, .. } => *result,
            Self::Cancelled => None,
        }
    }
}

fn cut(reason: impl AsRef<str>) -> String {
    reason.as_ref().chars().take(MAX_REASON_CHARS).collect()
}

#[cfg(test)]
mod tests;
