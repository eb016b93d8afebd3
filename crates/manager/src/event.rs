//! Input events of the manager, and the descriptions of jobs and workers that they carry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{HeldAttempt, JobPayload, ToManager};

use crate::backpressure::Backpressure;
use crate::control::{ControlCommand, RequestId};
use crate::effect::{FinishReason, ManagerRecord};
pub use crate::id::{HostId, WorkerId};
pub use crate::join::JobDependency;
use crate::join::KeyJoins;
use crate::row_limits::SharedRowLimits;

/// The labels whose values only a host's agent can report.
pub const AGENT_LABELS: [&str; 2] = ["os", "arch"];

/// How many bytes of a task's inputs each host already has, counting only the outputs of other tasks.
pub type CachedBytes = BTreeMap<HostId, u64>;

/// Resources of a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCapacity {
    /// Number of tasks that may run at once; at least 1.
    pub slots: u32,
    /// Number of cores available to tasks that request cores.
    pub cores: u32,
    /// Total memory available to tasks.
    pub memory_bytes: u64,
    /// Quantities of custom resources, by name.
    pub resources: BTreeMap<String, u32>,
    /// Labels that a `where` constraint can match: `name`, `os`, `arch` and user-defined labels. A label without a
    /// value maps to the empty string.
    pub labels: BTreeMap<String, String>,
    /// Number of GPUs that tasks may use; `None` until the worker has reported it.
    #[serde(default)]
    pub gpus: Option<u32>,
    /// The allocation in which the worker runs, or `None` for a permanent host.
    #[serde(default)]
    pub allocation: Option<Allocation>,
}

/// A temporary allocation from a cluster scheduler such as Slurm. All of its processes are killed when Titan loses the
/// worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// Time that remained when the worker joined, or `None` if there is no time limit.
    pub remaining_time: Option<Duration>,
    /// The time limit as the user specified it, such as `-t 1h`. Used in messages.
    pub time_limit_label: String,
}

impl Allocation {
    /// If a worker is lost within this time of its time limit, the allocation is assumed to have expired.
    pub const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
}

/// Resources that each task of a job needs in addition to a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceRequest {
    /// Number of cores, named after the `--cpus` option and counted against [`WorkerCapacity::cores`]. If zero, the
    /// task uses one core, but still runs if services have reserved all of them.
    pub cpus: u32,
    /// Memory to reserve, or zero for none.
    pub memory_bytes: u64,
    /// Quantities of custom resources, by name.
    pub resources: BTreeMap<String, u32>,
    /// Number of GPUs in thousandths: either a fraction of one device, or a whole number of devices.
    #[serde(skip_serializing_if = "is_zero")]
    pub gpu_thousandths: u32,
    /// Constraints on the worker's labels, all of which must match.
    #[serde(rename = "wanted")]
    pub constraints: Vec<LabelConstraint>,
    /// Whether the task runs without occupying a slot, as the replicas of a service do.
    #[serde(rename = "is_beside")]
    pub is_slotless: bool,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// One constraint in a `where` list.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LabelConstraint {
    /// Name of the label.
    pub label: String,
    /// Required value of the label, or `None` to accept any value.
    pub value: Option<String>,
    /// Whether the match is inverted.
    pub negated: bool,
}

/// Determines when a task may be rerun although an earlier attempt may still be running. Rescheduling, speculation and
/// recovery all follow this policy.
///
/// Each variant is named after the condition under which a rerun is allowed. The names are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RerunPolicy {
    /// Attempts may overlap if the earlier one is slow or its host is unresponsive.
    Anytime,
    /// Attempts may overlap only if the earlier one's host is unresponsive.
    Unresponsive,
    /// The earlier attempt must be lost: it is known to have stopped, or its lease has expired. Attempts therefore
    /// never overlap.
    Lost,
}

/// The description of a submitted job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Name of the job in user-facing messages.
    pub name: String,
    /// The kernel or command that the tasks run.
    pub work: JobPayload,
    /// Current number of tasks.
    pub task_count: u32,
    /// Whether the number of tasks is final. An open job may grow.
    pub is_closed: bool,
    /// Maximum number of retries for a failed task.
    pub retries: u32,
    /// Delay before the first retry, which doubles with each further failure. The default is zero, or one second if the
    /// task's process could not be started.
    pub retry_delay: Option<Duration>,
    /// Minimum memory per slot that a worker must have to run the tasks.
    pub slot_memory_bytes: u64,
    /// Resources that each task needs in addition to a slot. With `row_limits`, its cores and memory are lower bounds.
    pub request: ResourceRequest,
    /// Set if the cores, the memory or the timeout can differ between tasks or attempts.
    #[serde(skip)]
    pub row_limits: Option<SharedRowLimits>,
    /// The hosts that could not install the job's environment, each with the reason.
    #[serde(skip)]
    pub excluded_hosts: BTreeMap<HostId, String>,
    /// Policy for rerunning a task whose previous attempt may still be running.
    pub rerun: RerunPolicy,
    /// Tasks with a higher priority are scheduled first.
    pub priority: i32,
    /// The mean duration of the tasks in an earlier run, which applies until one of them has completed.
    pub expected_duration: Option<Duration>,
    /// Number of consecutive tasks that form a group; at least 1. Per-task dependencies apply to entire groups.
    pub group_size: u32,
    /// Jobs that this one waits for.
    pub dependencies: Vec<JobDependency>,
    /// The joins of the dependencies that have key columns. Empty while the job awaits its rows.
    #[serde(skip)]
    pub joins: KeyJoins,
    /// Whether the job's rows are unknown until [`ManagerEvent::RowsRead`]. Until then, it has a single task.
    pub awaits_rows: bool,
    /// Whether a task's output files must be committed before it is COMPLETED. See [`ManagerEvent::Committed`].
    pub commits_outputs: bool,
    /// Set if the job is a service, whose tasks run for as long as other jobs need them.
    pub service: Option<ServiceSpec>,
}

/// Whether tasks store data in a service that a restart would lose. It is stored as the value of the key `stateful`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Option<bool>", into = "Option<bool>")]
pub enum ServiceState {
    /// A replica may restart or move at any time.
    #[default]
    Stateless,
    /// A replica that tasks have used does not restart, unless those tasks run again too.
    Stateful,
    /// A replica that tasks have used does not restart, and those tasks do not run again.
    Undeclared,
}

impl From<Option<bool>> for ServiceState {
    fn from(is_stateful: Option<bool>) -> Self {
        match is_stateful {
            Some(false) => Self::Stateless,
            Some(true) => Self::Stateful,
            None => Self::Undeclared,
        }
    }
}

impl From<ServiceState> for Option<bool> {
    fn from(state: ServiceState) -> Self {
        (state != ServiceState::Undeclared).then_some(state == ServiceState::Stateful)
    }
}

/// Settings of a job that is a service. The job's tasks are the replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Number of replicas that must be ready before dependent tasks start.
    pub min_ready: u32,
    /// Whether a replica that tasks have used may restart.
    pub state: ServiceState,
    /// Services whose addresses the replicas receive at startup. If one of these addresses changes, the replicas are
    /// restarted.
    pub referenced_services: Vec<JobId>,
}

impl JobSpec {
    /// Creates a closed job without retries, dependencies or resource requests. Attempts of its tasks may overlap.
    pub fn new(name: impl Into<String>, work: JobPayload, task_count: u32) -> Self {
        Self {
            name: name.into(),
            work,
            task_count,
            is_closed: true,
            retries: 0,
            retry_delay: None,
            slot_memory_bytes: 0,
            request: ResourceRequest::default(),
            row_limits: None,
            excluded_hosts: BTreeMap::new(),
            rerun: RerunPolicy::Anytime,
            priority: 0,
            expected_duration: None,
            group_size: 1,
            dependencies: Vec::new(),
            joins: KeyJoins::new(),
            awaits_rows: false,
            commits_outputs: false,
            service: None,
        }
    }
}

/// An input to the manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ManagerEvent {
    /// Submits jobs, which are numbered from 0 in order of submission. Related jobs must be submitted in one event, or
    /// the batch could finish before the last one arrives.
    Submit(Vec<JobSpec>),
    /// Adds tasks to an open job.
    Grow { job: JobId, new_task_count: u32 },
    /// Marks a job's number of tasks as final.
    Close { job: JobId },
    /// A host's agent is being launched for the first time. All hosts are announced before the first job, so that the
    /// manager can reliably detect a shortage of hosts.
    HostStarting { host: HostId },
    /// A host is allocated on demand, when tasks are waiting. The allocation may be queued, so the manager waits for it
    /// without a timeout.
    HostOnDemand { host: HostId },
    /// A starting host no longer belongs to the batch. It gets no tasks, and only finishes those of previous managers.
    HostRetired { host: HostId },
    /// Releases a worker that is no longer needed. Ignored if the worker still has attempts.
    ReleaseWorker { worker: WorkerId },
    /// Launching a host's agent failed and will be retried.
    LaunchFailed { host: HostId },
    /// The driver has given up on a host for this batch.
    HostDown { host: HostId },
    /// All processes that earlier agents of this batch started on a host have exited.
    HostCleanedUp { host: HostId },
    /// An agent has completed its handshake.
    WorkerJoined {
        host: HostId,
        /// ID of the new worker. IDs are never reused.
        worker: WorkerId,
        capacity: WorkerCapacity,
        /// Whether all attempts that earlier agents of this batch ran on the host are known to have exited, apart from
        /// `held_attempts`.
        is_host_clean: bool,
        /// Attempts of a previous manager or a previous agent that the agent holds, and that this manager may adopt.
        held_attempts: Vec<HeldAttempt>,
    },
    /// A worker has sent a message, which also counts as a heartbeat.
    Message { worker: WorkerId, message: ToManager },
    /// A worker has shown that it is alive without sending a message.
    Heartbeat { worker: WorkerId },
    /// The round-trip time of a worker's connection has been measured. Until then, it counts as zero.
    RoundTripMeasured { worker: WorkerId, round_trip: Duration },
    /// A worker's session was lost. Its agent is being relaunched, unless `HostDown` follows.
    ///
    /// If `is_dead` is set, all of the worker's attempts are known to have exited. Otherwise they may run until its
    /// lease expires.
    SessionLost { worker: WorkerId, is_dead: bool },
    /// A worker's agent has stopped its attempts and exited. Its successor is about to offer their results.
    AgentReplaced { worker: WorkerId },
    /// This machine was asleep for a time that the manager's clock has not counted.
    Slept { duration: Duration },
    /// [`crate::ManagerEffect::Commit`] has finished. The task's output files are committed unless `error` is set.
    Committed { task: TaskId, error: Option<FailureReason> },
    /// The leader has journaled this record. Only a follower receives this event.
    Replicated(ManagerRecord),
    /// The leader has finished the batch. Only a follower receives this event.
    LeaderFinished(FinishReason),
    /// Cancels a task, unless one of its attempts has already succeeded.
    CancelTask { task: TaskId },
    /// Cancels the batch: no more tasks start, and running tasks are stopped.
    Cancel,
    /// Halts the batch because results can no longer be stored: no more tasks start, but running tasks continue.
    Halt,
    /// The grace period for stopping tasks has expired. They become CANCELLED without confirmation from their hosts.
    StopTimedOut,
    /// Ends the batch immediately. All unfinished tasks become CANCELLED.
    Abandon,
    /// Starts a rolling update of a service. Its resource request and dependencies do not change.
    UpdateService { job: JobId, spec: Box<JobSpec> },
    /// A periodic timer event.
    Tick,
    /// Replaces the set of draining hosts; the empty set ends draining.
    ///
    /// A draining host gets no new attempts, and its queued attempts are taken back. Its replicas move to other hosts
    /// once no running task uses them, except for those that may hold data.
    Drain { hosts: BTreeSet<HostId> },
    /// Sets which tasks may not start, because too much output of earlier tasks is still waiting to be printed to
    /// Titan's stdout.
    Backpressure(Backpressure),
    /// [`crate::ManagerEffect::Commit`] has failed for a reason unrelated to the task. The next manager retries the
    /// commit.
    CommitAborted { task: TaskId },
    /// The result of an attempt could not be stored locally. The next manager reruns the task.
    StoreFailed { attempt: AttemptId },
    /// Applies a user's command. The tasks and hosts that it refers to must exist.
    Control { request: RequestId, control: ControlCommand },
    /// [`crate::ManagerEffect::Reopen`] has finished.
    Reopened { task: TaskId },
    /// An attempt was not sent to its worker, because [`crate::Manager::prefers_other_host`] returned true.
    InputsElsewhere { worker: WorkerId, attempt: AttemptId, cached_bytes: CachedBytes },
    /// [`crate::ManagerEffect::ReadRows`] has finished, and the rows are in the journal.
    RowsRead {
        job: JobId,
        task_count: u32,
        #[serde(skip)]
        joins: KeyJoins,
    },
    /// [`crate::ManagerEffect::ReadRows`] has failed.
    RowsInvalid { job: JobId, reason: String },
    /// These on-demand hosts will have the cores and the memory of `capacity`, as another host of their pool does.
    PoolMeasured { hosts: Vec<HostId>, capacity: WorkerCapacity },
    /// An attempt was not sent to its worker, because the outputs of an earlier batch complete its task.
    Reused { worker: WorkerId, attempt: AttemptId },
    /// An attempt was not sent to its worker, because its command or its inputs could not be prepared.
    StagingFailed { worker: WorkerId, attempt: AttemptId, reason: FailureReason },
    /// An attempt was still being staged when the manager recalled it, and will not be sent.
    StagingRecalled { worker: WorkerId, attempt: AttemptId },
    /// An attempt was still being staged when the manager stopped it, and will not be sent.
    StagingCancelled { worker: WorkerId, attempt: AttemptId },
}
