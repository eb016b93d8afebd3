//! Events that the manager handles, and the jobs and hosts that they describe.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_collections::SortedSet;
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{Held, ToManager, Work};

use crate::backpressure::Backpressure;
use crate::control::{Control, RequestId};
use crate::effect::{End, Record};
pub use crate::id::{HostId, WorkerId};

/// Resources of a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Number of tasks that may run at once; at least 1.
    pub slots: u32,
    /// Cores for tasks that ask for cores.
    pub cores: u32,
    /// Memory for all tasks together, in bytes.
    pub memory_bytes: u64,
    /// Counted resources, by name.
    pub resources: BTreeMap<String, u32>,
    /// Labels that `where` can name: `name`, `os`, `arch` and the host's own labels. A label without a value has an empty one.
    pub labels: BTreeMap<String, String>,
    /// Number of GPUs that tasks may use; `None` until the worker has reported it.
    #[serde(default)]
    pub gpus: Option<u32>,
    /// Terms on which the worker was lent. None: it is its user's own.
    #[serde(default)]
    pub loan: Option<Allocation>,
}

/// Terms on which an engine such as Slurm lends a worker. All that runs there ends when titan loses the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// Time that was left when the worker joined. None: it has no end.
    pub left: Option<Duration>,
    /// All of that time in the words of whoever asked for it, such as `-t 1h`.
    pub asked: String,
}

impl Allocation {
    /// A worker that is lost so shortly before its end was ended by its engine.
    pub const NEAR_END: Duration = Duration::from_secs(30);
}

/// Resources that one task of a job needs while it runs, beside a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// Cores; 0: the task doesn't ask for cores and needs only a slot. Beside tasks that do ask, it counts as one core.
    pub cpus: u32,
    /// Memory that is reserved, in bytes; 0: none.
    pub memory_bytes: u64,
    /// Counted resources, by name.
    pub resources: BTreeMap<String, u32>,
    /// GPUs, in thousandths of a device: a fraction of one, or a multiple.
    #[serde(skip_serializing_if = "is_zero")]
    pub gpu_thousandths: u32,
    /// Conditions on a worker's labels; all must hold.
    pub wanted: Vec<Condition>,
    /// True if the task takes no slot, because it runs beside others.
    pub is_beside: bool,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// One condition of a `where`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Condition {
    /// The label.
    pub label: String,
    /// The value that the label must have; None: any.
    pub value: Option<String>,
    /// True if the condition must not hold.
    pub negated: bool,
}

/// When a task may get another attempt while an earlier one may still be running. Rescheduling, speculation and recovery all
/// follow this policy. Stored batches contain the names of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rerun {
    /// When its host is unresponsive, or the attempt is slow.
    Anytime,
    /// When its host is unresponsive.
    Unresponsive,
    /// Never: the earlier attempt must be known to have stopped, or its lease must have expired.
    Lost,
}

/// A job that another one waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// The job, submitted before.
    pub job: JobId,
    /// True if group i waits for group i only; otherwise each task waits for all tasks of the job.
    pub each: bool,
    /// True if FAILED and CANCELLED tasks let the waiting task start too; otherwise they make it CANCELLED.
    pub any_end: bool,
}

/// A job as it is submitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Name of the job, for messages to people.
    pub name: String,
    /// The kernel or command that its tasks run.
    pub work: Work,
    /// Number of tasks that it has so far.
    pub tasks: u32,
    /// True if the job has all its tasks; otherwise it may grow until it is closed.
    pub closed: bool,
    /// Further attempts after one that failed.
    pub retries: u32,
    /// Time that a task waits for its next try after its first failure. It doubles with each further failure. None: no
    /// time if the task has run, and a second if it couldn't begin.
    pub retry_wait: Option<Duration>,
    /// Memory that a task needs of its slot, in bytes; a worker whose slots have less can't take it.
    pub slot_memory_bytes: u64,
    /// Resources that a task needs beside a slot.
    pub request: Request,
    /// Rule for running a task again while its old attempt may still run.
    pub rerun: Rerun,
    /// Priority of its tasks. Those with a higher one go first.
    pub priority: i32,
    /// Number of tasks that belong together as a group; at least 1. A job that waits for this one task by task waits for whole groups.
    pub group: u32,
    /// Jobs that this one waits for.
    pub after: Vec<Dependency>,
    /// True if the files of a task must be in their places before it is COMPLETED. [`Event::Committed`] says when they are.
    pub commits: bool,
    /// Rules for a service, whose tasks run for as long as others need them. None: they run to their end.
    pub service: Option<Serves>,
}

/// Rules for a service. Its tasks are its replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serves {
    /// Number of replicas that have to be ready for those who need it.
    pub enough: u32,
    /// True if it has what tasks put into it, and begins with nothing when it is started again.
    pub is_stateful: bool,
    /// Services whose places its replicas know from their beginning. When one of these moves, the replicas begin anew.
    pub names: Vec<JobId>,
}

impl JobSpec {
    /// Makes a closed job with that many tasks. They may run twice, are tried once, need nothing but a slot, and wait for no other job.
    pub fn new(name: impl Into<String>, work: Work, tasks: u32) -> Self {
        Self {
            name: name.into(),
            work,
            tasks,
            closed: true,
            retries: 0,
            retry_wait: None,
            slot_memory_bytes: 0,
            request: Request::default(),
            rerun: Rerun::Anytime,
            priority: 0,
            group: 1,
            after: Vec::new(),
            commits: false,
            service: None,
        }
    }
}

/// Something that happened. Jobs are numbered from 0 in the order of their submission.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub enum Event {
    /// New jobs are to be run. Jobs that belong together come in one event; otherwise the batch could be over before
    /// the last of them has come.
    Submit(Vec<JobSpec>),
    /// A job that isn't closed has that many new tasks.
    Grow { job: JobId, tasks: u32 },
    /// A job has all its tasks.
    Close { job: JobId },
    /// A host is being started for the first time. All hosts are announced before the first job, so that "too few" can be
    /// told from "not yet announced".
    HostStarting { host: HostId },
    /// A host comes when it can, however long that takes: it is asked for when tasks wait, and may stand in a queue.
    HostLater { host: HostId },
    /// A worker isn't needed any more. It is let go if it holds nothing.
    LetGo { worker: WorkerId },
    /// A start of a host has failed, and another one follows.
    StartFailed { host: HostId },
    /// A host is given up for this batch.
    HostDown { host: HostId },
    /// All that earlier agents of this batch have run on a host has ended.
    HostEmptied { host: HostId },
    /// An agent has said hello.
    WorkerJoined {
        host: HostId,
        /// Number of the new worker, never used before.
        worker: WorkerId,
        capacity: Capacity,
        /// True if everything that earlier agents of this batch have run on that host is known to have ended, except what is in `held`.
        is_alone: bool,
        /// Attempts that the agent has from an earlier manager, and could go on with for this one.
        held: Vec<Held>,
    },
    /// A message from a worker; also a sign of life.
    Message { worker: WorkerId, message: ToManager },
    /// A sign of life without a message.
    Heard { worker: WorkerId },
    /// A worker's session is over. Its host is being started afresh, unless `HostDown` follows. If the worker is dead,
    /// everything that it ran is known to have ended; otherwise its lease has to run out first.
    SessionLost { worker: WorkerId, is_dead: bool },
    /// [`crate::Effect::Commit`] is done: the task's files are in their places, unless there was a problem.
    Committed { task: TaskId, problem: Option<String> },
    /// Another manager, which does the work of this batch, has noted this. This one has no workers, and only follows.
    Noted(Record),
    /// That manager has come to its end.
    Followed(End),
    /// Nobody wants a task any more. It is CANCELLED, unless it has run well before.
    CancelTask { task: TaskId },
    /// The batch is cancelled: no more tasks start, and running ones are stopped.
    Cancel,
    /// Results can't be kept any more: no more tasks start, and running ones go on.
    Halt,
    /// The tasks that were told to stop have had their time. They are CANCELLED without waiting for their hosts.
    StopTimedOut,
    /// The batch ends without waiting for anything: every task that isn't over is CANCELLED.
    Abandon,
    /// A service is to run otherwise from now on. Its replicas are replaced one after another. What it asks of hosts, and for which jobs it
    /// waits, stays the same.
    Change { job: JobId, spec: Box<JobSpec> },
    /// Time has passed.
    Tick,
    /// Replaces the set of draining hosts; the empty set ends draining. These hosts get no new attempts, their queued attempts are
    /// recalled, and their replicas move to other hosts once no running task uses them. Replicas of stateful services stay.
    Drain { hosts: SortedSet<HostId> },
    /// Replaces the set of tasks that wait because of unprinted output.
    Backpressure(Backpressure),
    /// [`crate::Effect::Commit`] has failed through no fault of the task. The next manager repeats it.
    Undelivered { task: TaskId },
    /// This machine cannot store the result of an attempt. The next manager runs its task again.
    Unstored { attempt: titan_proto::id::AttemptId },
    /// The user changes the batch. Its tasks and hosts must exist.
    Control { request: RequestId, control: Control },
    /// [`crate::Effect::Reopen`] is done.
    Reopened { task: TaskId },
}
