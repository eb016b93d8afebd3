//! Effects: what the manager wants done. They are carried out in order, so a `Record` comes before the `Acknowledge` that follows it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_collections::SortedSet;
use titan_proto::command::ProcessEnd;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{ResultSummary, ToAgent};
use titan_proto::service::Endpoint;

use crate::control::{Control, RequestId, Values};
use crate::id::{HostId, WorkerId};
use crate::saved::{Saved, Tried};
use crate::status::Lifecycle;

/// An action that the manager wants its driver to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub enum Effect {
    /// Send a message on a worker's session.
    Send { worker: WorkerId, message: ToAgent },
    /// Keep the result of an attempt as its task's. If it is empty, it has no bytes, so that there is nothing to keep.
    Keep { attempt: AttemptId, task: TaskId, is_empty: bool },
    /// Drop the result of an attempt, or the part of it that is there: it doesn't count.
    Discard { attempt: AttemptId },
    /// Put the files that a task has left in their places. The task's result was kept. [`crate::Event::Committed`] follows.
    Commit { task: TaskId },
    /// Tell the job's sink that a task which had ended runs again. [`crate::Event::Reopened`] follows.
    Reopen { task: TaskId },
    /// Append to the journal.
    Record(Record),
    /// Tell the job's sink that a task has ended.
    Deliver(TaskEnd),
    /// Close the connection of a worker that was silent for too long. Its session is already counted as lost.
    EndSession { worker: WorkerId },
    /// Tell people something, for progress, reports and logs.
    Report(Report),
    /// The batch has ended; said once.
    Finished(Verdict),
}

/// End of a task, for its job's sink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskEnd {
    /// The task.
    pub task: TaskId,
    /// COMPLETED, FAILED or CANCELLED.
    pub state: Lifecycle,
    /// The attempt that counts, or the last one that failed; None: none was started, or all were lost.
    pub attempt: Option<AttemptId>,
    /// Attempts that were started, lost ones included.
    pub attempts: u32,
    /// Host on which that attempt ran.
    pub host: Option<HostId>,
    /// True if the result of that attempt was kept.
    pub has_result: bool,
    /// Exit status and resource use of that attempt's process.
    pub process: Option<ProcessEnd>,
    /// Reason why the task isn't COMPLETED.
    pub reason: Option<String>,
}

impl TaskEnd {
    /// Returns true if the journal gets an entry for this end. A task that was never tried, and is CANCELLED because
    /// the whole batch stops, gets none: the end of the batch stands for any number of them.
    pub fn is_noted(&self) -> bool {
        self.state != Lifecycle::Cancelled || self.attempts > 0 || self.reason.is_some()
    }
}

/// Something that the journal has to keep. A batch is resumed from these records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub enum Record {
    /// A job has grown to this number of tasks, earlier ones included.
    Grown { job: JobId, tasks: u32 },
    /// A job has all its tasks.
    Closed { job: JobId },
    /// An attempt is given to a host. The record needn't be durable before the attempt is sent.
    Given { task: TaskId, attempt: AttemptId, host: HostId },
    /// An attempt that was given to a host can't run any more, and nothing came of it.
    Over { attempt: AttemptId },
    /// An attempt at a task has run well and its result is kept. The task's files are still to be put in their places.
    Kept(Kept),
    /// An attempt failed; its task may be tried again. If the failure is its own, it counts as a try of the task.
    AttemptFailed { task: TaskId, attempt: AttemptId, host: HostId, reason: String, is_its_own: bool },
    /// A task is COMPLETED, FAILED or CANCELLED. A COMPLETED one has the length and checksum of its result.
    Ended { end: TaskEnd, summary: Option<ResultSummary> },
    /// A host had a fault that isn't a task's own.
    HostFault { host: HostId },
    /// The user has changed the batch.
    Control { request: RequestId, control: Control },
    /// The values that this request added are the tasks from `first` on.
    Appended { request: RequestId, first: TaskId, values: Vec<Values> },
    /// Scheduling state has changed.
    Saved(Saved),
}

impl Record {
    /// Returns the attempt that is over when this is recorded.
    pub fn ended_attempt(&self) -> Option<AttemptId> {
        match self {
            Self::Over { attempt } | Self::AttemptFailed { attempt, .. } => Some(*attempt),
            Self::Kept(kept) => Some(kept.attempt),
            Self::Ended { end, .. } => end.attempt,
            Self::Grown { .. }
            | Self::Closed { .. }
            | Self::Given { .. }
            | Self::HostFault { .. }
            | Self::Control { .. }
            | Self::Saved(_)
            | Self::Appended { .. } => None,
        }
    }
}

/// An attempt that counts, and whose result is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field is what it is called")]
pub struct Kept {
    pub task: TaskId,
    pub attempt: AttemptId,
    pub host: HostId,
    pub process: Option<ProcessEnd>,
    pub summary: ResultSummary,
}

impl From<Kept> for Tried {
    fn from(Kept { task, attempt, host, process, .. }: Kept) -> Self {
        Self { task, attempt, host, process }
    }
}

/// News for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub enum Report {
    /// An attempt runs.
    Started { task: TaskId, attempt: AttemptId, host: HostId },
    /// An attempt that an earlier manager had started runs on for this one.
    Adopted {
        task: TaskId,
        attempt: AttemptId,
        host: HostId,
        /// How long it has been running; zero if the report comes from another process.
        #[serde(skip)]
        elapsed: Duration,
    },
    /// A task is COMPLETED by this attempt, which ran for the time `compute`.
    Completed { task: TaskId, attempt: AttemptId, host: HostId, compute: Duration, process: Option<ProcessEnd> },
    /// An attempt failed.
    AttemptFailed {
        task: TaskId,
        host: HostId,
        reason: String,
        /// Number of this try, from 1.
        attempt: u32,
        /// Number of tries that the task has.
        of: u32,
        /// Time that the task waits for its next try.
        wait: Duration,
        process: Option<ProcessEnd>,
    },
    /// An attempt failed, but not as a try of its task: its host lacks something or is in trouble, or it ran beside an
    /// earlier attempt. The task doesn't go to that host again.
    HostLacks { task: TaskId, host: HostId, reason: String },
    /// The setup of a job fails on a host, so none of its tasks goes there any more. Comes for each attempt that fails for this reason.
    SetupFailed { task: TaskId, host: HostId, reason: String },
    /// Tasks that may not run twice wait until the lease of a lost worker is over, for `span` at most.
    Held { host: HostId, tasks: u32, span: Duration },
    /// A host had a fault that isn't a task's own.
    HostFault { host: HostId },
    /// A host has had so many faults of its own in a row that it gets no tasks for a while. The reason is that of the last one.
    Quarantined { host: HostId, faults: u32, reason: String, span: Duration },
    /// A host has room for fewer tasks at once than it has slots. The reason names the resource that is short. May come often.
    Crowded { host: HostId, room: u32, slots: u32, reason: String },
    /// A host that was kept away gets tasks again. If it is needed, its time isn't over yet, but something waits that no
    /// other host can do.
    Released { host: HostId, is_needed: bool },
    /// No host is up, and the batch still waits for one for that time.
    NoneUp { span: Duration },
    /// A task has run for `span`, which is much longer than others of its job, and gets a second attempt on this host.
    Speculated { task: TaskId, host: HostId, span: Duration },
    /// An outcome came for an attempt that no longer counts, and was dropped.
    Late { attempt: AttemptId, host: HostId },
    /// A worker is silent. It gets no new work, and other workers get its tasks that may run twice.
    Unhealthy {
        host: HostId,
        /// Time for which it has been silent.
        silent: Duration,
        /// Number of tasks that are given to others.
        given_back: u32,
    },
    /// A worker speaks again.
    HealthyAgain { host: HostId },
    /// A worker's session is lost and that many tasks are given back.
    Lost { host: HostId, given_back: u32 },
    /// A worker's slots have less memory than any task needs: it gets none.
    TooSmall { host: HostId, slot_bytes: u64, task_bytes: u64 },
    /// A replica of a service is ready, and is reached there.
    Ready { task: TaskId, attempt: AttemptId, host: HostId, endpoint: Endpoint },
    /// A replica that was ready isn't any more.
    Unready { task: TaskId, attempt: AttemptId },
    /// An attempt was preempted or found its GPU occupied. Its task waits again, and no retry is used up.
    Requeued { task: TaskId, host: HostId, is_preempted: bool },
    /// The user has changed the batch.
    Control(Control),
    /// These tasks were FAILED or CANCELLED, and are PENDING again.
    Reopened { tasks: SortedSet<TaskId> },
}

/// Reason why a batch has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// Every task has run as far as it could.
    Done,
    /// The batch was cancelled by [`crate::Event::Cancel`].
    Cancelled,
    /// The condition of [`crate::config::Halt`] was met; true: this counts as success.
    Halted(bool),
    /// No usable worker is up or being started, or fewer than `min_workers` from the beginning.
    NoWorkers,
}

/// End of a batch. Every task is counted in one of the three numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field is what it is called")]
pub struct Verdict {
    pub end: End,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}
