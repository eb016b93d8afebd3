//! Events that an agent handles, and effects that it asks for.

#![expect(missing_docs, reason = "a field has a comment only if its name and type don't say everything")]

use std::time::Duration;

use bytes::Bytes;
use titan_proto::command::ProcessEnd;
use titan_proto::files::{Entry, FileSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Configure, Outcome, Part, ToAgent, ToManager, Work};
use titan_proto::service::Endpoint;
use titan_proto::time::Timestamp;

/// An event for the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A message from the manager.
    Message(ToAgent),
    /// The manager has heard what was sent at that time. It counts the silence of this agent from then or later, so the lease begins
    /// anew then, however late the answer has come.
    Heard { at: Timestamp },
    /// The files of an attempt are here, or can't be had.
    Staged {
        attempt: AttemptId,
        /// The attempt's outcome if its files can't be had. It has never begun.
        failure: Option<Outcome>,
    },
    /// An attempt that waited for a slot has got one.
    Begun { attempt: AttemptId },
    /// Answer to [`Effect::Withdraw`].
    Withdrawn {
        attempt: AttemptId,
        /// The attempt hadn't begun, and never will.
        had_waited: bool,
    },
    /// A replica of a service is ready.
    Ready { attempt: AttemptId, endpoint: Endpoint },
    /// An attempt has a message for the user: a warning, or a report of kept files or killed processes.
    Notice { attempt: AttemptId, message: ToManager },
    /// An attempt has ended.
    Computed { attempt: AttemptId, end: Computed },
    /// The number of attempts for which the machine has room was determined.
    Room {
        /// Number of attempts that can run at once.
        tasks: u32,
        /// Reason if there is room for fewer attempts than slots.
        reason: String,
    },
    /// The channel to the manager is gone; another one may come.
    ChannelClosed,
    /// A manager of a later epoch has taken over with a new session.
    TakenOver,
    /// The manager ends the session.
    Goodbye,
    /// Time has passed.
    Tick,
}

/// End of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Computed {
    /// The computation has a result.
    Completed { result: Bytes, crc: u32, compute: Duration },
    /// The task failed without a result.
    Failed { reason: String },
    /// The attempt was told to stop.
    Cancelled,
    /// A command has ended, in whatever way. Its output was sent while it ran.
    Ended {
        outcome: Outcome,
        /// Exit status and resource use of the process, if there was one.
        process: Option<ProcessEnd>,
        /// Number of bytes that were sent.
        bytes: u64,
    },
}

impl Computed {
    /// Makes the end of a command's attempt that never had a process.
    pub(crate) fn ended(outcome: Outcome) -> Self {
        Self::Ended { outcome, process: None, bytes: 0 }
    }
}

/// Action that an agent wants done. Effects are carried out in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Apply this configuration, such as the slots and the heartbeat.
    Configure(Configure),
    /// Change the number of slots.
    Slots(u32),
    /// Get a job's work ready.
    Prepare { job: JobId, work: Work },
    /// Send a message to the manager.
    Send(ToManager),
    /// Send a result, then a message.
    SendResult {
        attempt: AttemptId,
        result: Bytes,
        /// Message that follows the last byte of the result.
        then: ToManager,
    },
    /// Add entries to a set of files.
    Files { set: FileSet, entries: Vec<Entry> },
    /// Fetch the files of these sets; `Staged` follows.
    Stage { attempt: AttemptId, sets: Vec<FileSet> },
    /// Note the end of a piece of a file.
    Piece {
        stream: u64,
        /// Reason why the piece doesn't come.
        failure: Option<String>,
    },
    /// Release the files of an attempt that needs them no more.
    Release { attempt: AttemptId },
    /// Start an attempt; `Computed` follows. If it waits for a slot, `Begun` comes first, unless it is stopped or withdrawn.
    Start {
        attempt: AttemptId,
        task: TaskId,
        /// Number of this try at the task.
        tried: u32,
        /// Work of this task beyond what its job says.
        part: Part,
        /// The attempt waits for a slot.
        waits: bool,
    },
    /// Keep an attempt that still waits for its slot from beginning; `Withdrawn` follows.
    Withdraw { attempt: AttemptId },
    /// Send an attempt's stream again from a given byte on, and then its outcome if it has ended.
    SayAgain {
        attempt: AttemptId,
        /// Number of bytes of the stream that the manager has.
        have: u64,
        /// The result, if it was sent as a whole.
        result: Bytes,
        /// The outcome. None: the attempt still runs.
        then: Option<ToManager>,
    },
    /// Forget an attempt's stream, of which nothing is needed.
    Drop { attempt: AttemptId },
    /// Stop an attempt; `Computed` follows all the same.
    Stop { attempt: AttemptId },
    /// End a replica gently; `Computed` follows with what it leaves.
    Retire { attempt: AttemptId },
    /// Tell tasks where the ready replicas of a service are.
    Serving { service: String, endpoints: Vec<Endpoint> },
    /// End now, without waiting for anything.
    Exit(Exit),
}

/// Reason why an agent ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    /// The manager said goodbye.
    Goodbye,
    /// The channel is gone.
    ChannelClosed,
    /// Another session has begun, or a manager of a later epoch has come.
    Superseded,
    /// Nothing was heard from the manager for the length of the lease.
    LeaseOver,
    /// The manager has broken the protocol.
    Protocol { reason: ProtocolError },
}

/// A task that the manager must not have sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("protocol error: received a task before the configuration")]
    NotConfigured,
    #[error("protocol error: received a task for an unknown job")]
    UnknownJob,
    #[error("protocol error: too many queued tasks")]
    QueueFull,
}
