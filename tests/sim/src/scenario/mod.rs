//! Generates a scenario from a seed: the cluster, the workload, and a schedule of user actions and faults.
//!
//! This module defines the scenario types. `generator` generates batches of plain commands with faults, and the other
//! submodules extend these scenarios:
//!
//! - `features` adds files, chunks, retry delays, halt policies, a slow stdout reader and a full local disk.
//! - `absences` adds sleeps of the local machine, long tasks with growing leases, shutdowns and a bad host.
//! - `differential` generates timing-independent batches on healthy hosts. Each one runs with and without manager
//!   changes (resume, detach or failover), so that the results can be compared.
//! - `fan_out` gives any of these scenarios a pipeline whose rows are read at run time. It has its own range of seeds.
//! - `limits` gives any of them limits that depend on the row, and tasks whose memory must grow.
//!
//! Regression tests store their scenarios as JSON, so the generator can change. A new field needs a default.

mod absences;
mod differential;
pub(crate) mod fan_out;
mod features;
mod generator;
pub(crate) mod limits;

use std::fmt;
use std::time::Duration;

pub(crate) use differential::{PlannedChange, PlannedChangeKind};
use fan_out::RowSource;
use limits::LimitPlan;
use serde::{Deserialize, Serialize};
use titan_manager::HaltPolicy;
use titan_proto::id::TaskId;

/// The index of a simulated machine: 0 is the local machine, and the hosts are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MachineId(pub(crate) usize);

impl MachineId {
    /// The machine on which the user runs commands.
    pub(crate) const LOCAL: Self = Self(0);

    pub(crate) fn name(self) -> String {
        if self == Self::LOCAL { "localhost".to_owned() } else { format!("host{}", self.0) }
    }
}

impl fmt::Debug for MachineId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name())
    }
}

/// The cluster, workload and schedule of one simulation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SimScenario {
    /// Determines the latencies and delays while the scenario runs.
    pub seed: u64,
    /// Number of slots on each machine. The local machine has zero slots unless it also runs tasks.
    pub(crate) slots: Vec<u32>,
    /// A host that is not part of the batch until the user adds it.
    pub(crate) spare_host: Option<MachineId>,
    pub(crate) lease: Duration,
    /// Limit up to which the lease grows, or `None` if it is fixed.
    #[serde(default)]
    pub(crate) max_lease: Option<Duration>,
    /// A host on which every task fails at once.
    #[serde(default)]
    pub(crate) bad_host: Option<MachineId>,
    /// Time without a heartbeat after which the manager considers a host unhealthy.
    pub(crate) unhealthy_after: Duration,
    pub(crate) max_latency_ms: u64,
    pub(crate) max_delays: MaxDelays,
    /// Whether results are printed in input order, rather than in completion order.
    pub(crate) keeps_order: bool,
    /// Whether each line of output is prefixed with its task's values.
    pub(crate) tags_output: bool,
    /// Whether the manager may start a duplicate attempt of a slow task.
    pub(crate) speculates: bool,
    pub(crate) halt: Option<HaltPolicy>,
    /// Minimum time between task starts, as with `--delay`.
    pub(crate) start_delay: Duration,
    /// Whether stdout is a pipe that is often full.
    pub(crate) has_slow_reader: bool,
    pub(crate) jobs: Vec<JobPlan>,
    /// Set if the jobs form a pipeline that fans out at run time.
    #[serde(default)]
    pub(crate) row_source: Option<RowSource>,
    /// Steps with their time offsets from the start of the simulation. The first step submits the batch.
    pub(crate) schedule: Vec<(Duration, ScheduleStep)>,
    /// If there are any manager changes, the batch also runs without them, and both runs must produce the same results.
    pub(crate) manager_changes: Vec<PlannedChange>,
}

/// Maximum delays, which model slow machines and disks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MaxDelays {
    pub(crate) process_start_ms: u64,
    pub(crate) thread_start_ms: u64,
    pub(crate) thread_wake_ms: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct JobPlan {
    pub(crate) kind: JobKind,
    pub(crate) source: ValueSource,
    pub(crate) files: FilePlan,
    pub(crate) retries: u32,
    /// Delay before the first retry of a failed task.
    pub(crate) retry_wait: Option<Duration>,
    /// Shutdown time of each replica, for a service that stops slowly. Such a service is ready only once all its
    /// replicas are.
    pub(crate) shutdown_delay: Option<Duration>,
    /// Index of the job that must finish first, or of the service that must be ready.
    pub(crate) dependency: Option<usize>,
    pub(crate) tasks: Vec<TaskPlan>,
    /// Number of trailing entries in `tasks` that exist only if the user adds them to the running batch.
    pub(crate) added_task_count: usize,
    #[serde(default)]
    pub(crate) limits: Option<LimitPlan>,
}

/// The input and output files of a job's tasks.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct FilePlan {
    /// Whether each task reads its own input file.
    pub(crate) has_input: bool,
    /// Whether each task declares an output file.
    pub(crate) declares_output: bool,
    /// Whether tasks run in a copy of the project, as with `--sync`. Each task then also writes an output file.
    pub(crate) syncs_project: bool,
    /// Index of the job whose outputs are inputs of this one.
    pub(crate) input_job: Option<usize>,
}

impl FilePlan {
    pub(crate) fn has_output_file(self) -> bool {
        self.declares_output || self.syncs_project
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JobKind {
    /// Attempts of a task must never overlap.
    #[default]
    SideEffects,
    /// Attempts of a task may overlap, because the user has allowed that.
    Idempotent,
    Service,
}

/// Where the parameter values of a job's tasks come from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ValueSource {
    /// A task array, as in a batch file.
    #[default]
    Array,
    /// Command-line arguments.
    Arguments,
    /// The lines of a file.
    File,
    /// Chunks of a file, as with `--pipepart`.
    FileChunks,
    /// Chunks of stdin, as with `--pipe`.
    PipeChunks,
}

impl ValueSource {
    pub(crate) fn is_chunked(self) -> bool {
        matches!(self, Self::FileChunks | Self::PipeChunks)
    }
}

/// The behavior of a task's command.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct TaskPlan {
    /// Run time, or the time until a replica is ready.
    pub(crate) duration: Duration,
    pub(crate) output_bytes: usize,
    /// Number of writes, spread evenly over the run time.
    pub(crate) write_count: u32,
    /// Number of executions that fail before one succeeds.
    pub(crate) failure_count: u32,
    /// Size of the task's output file, if the job has output files.
    pub(crate) file_bytes: usize,
    /// Whether the agent warns about the task when it exits.
    pub(crate) emits_warning: bool,
    pub(crate) barrier: Option<StartBarrier>,
    /// An execution with a lower memory limit is killed.
    #[serde(default)]
    pub(crate) memory_bytes: u64,
}

/// A condition that a command waits for before its run time starts to elapse.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum StartBarrier {
    /// At least this many attempts have started in the batch.
    AttemptsStarted(usize),
    /// A manager has recorded the outcome of this task.
    OutcomeRecorded(TaskId),
    NeverOpens,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum ScheduleStep {
    /// The user runs a command. If a duration is given, the command is killed after that time.
    User(UserCommand, Option<Duration>),
    /// The user presses Ctrl-C in the foreground process.
    Interrupt,
    /// A fault, and the time until it is repaired.
    Fault(SimFault, FaultTarget, Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UserCommand {
    /// Submits the batch and runs it in the foreground.
    Run,
    /// Submits the batch as a detached batch, with `managers` manager replicas.
    RunDetached {
        managers: usize,
    },
    /// Hands the running batch over to its hosts, with `managers` manager replicas.
    Detach {
        managers: usize,
    },
    Attach,
    Resume,
    Status,
    Cancel,
    /// Updates the batch's services to a new version.
    Update,
    Control(ControlRequest),
}

/// A request that modifies the running batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ControlRequest {
    Hold(SchedulingHold),
    /// Unpauses the batch and undrains all hosts.
    Release,
    /// Retries all failed tasks.
    Retry,
    /// Sets the number of slots on a host.
    Slots(MachineId, u32),
    AddHost(MachineId),
    /// Adds the last [`JobPlan::added_task_count`] tasks of the first job.
    AddValues,
    /// Declares a powered-off host dead, if there is one.
    Down,
}

/// A request after which certain tasks must not start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SchedulingHold {
    Pause,
    Drain(MachineId),
    Cancel(TaskId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SimFault {
    /// Kills the foreground process on the local machine, or the daemon on a host.
    KillManager,
    KillAgent,
    /// Sends the agent a termination signal.
    TerminateAgent,
    /// Sends the agent a termination signal while the network goes down. The machine's disk loses nothing.
    Shutdown,
    /// Suspends Titan on the local machine, and blocks its traffic.
    Sleep,
    PowerLoss,
    /// Kills all processes of a machine without closing their connections. Its disk loses nothing.
    Crash,
    /// Appends to write-ahead logs fail. Other writes are unaffected.
    FullDisk,
    /// No file on the local machine can be written.
    FullLocalDisk,
    /// Writes in the project directory fail. The batch directory is unaffected, as if it were on another disk.
    FullProjectDisk,
    ResetConnections,
    /// Blocks all traffic to and from the target.
    Isolate,
    /// Blocks the traffic to the target.
    DropIncoming,
    /// Blocks the traffic from the target.
    DropOutgoing,
    /// Blocks the traffic between the target and one other machine.
    CutLink(MachineId),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum FaultTarget {
    Machine(MachineId),
    /// The machine on which the most recent manager started.
    Manager,
    AllHosts,
}

impl SimScenario {
    pub(crate) fn machines(&self) -> impl Iterator<Item = MachineId> + use<> {
        (0..self.slots.len()).map(MachineId)
    }

    pub(crate) fn machine_by_name(&self, name: &str) -> MachineId {
        self.machines().find(|machine| machine.name() == name).expect("all hosts are simulated")
    }

    pub(crate) fn job_plan(&self, task: TaskId) -> &JobPlan {
        &self.jobs[task.job.0 as usize]
    }

    pub(crate) fn task_plan(&self, task: TaskId) -> TaskPlan {
        self.job_plan(task).tasks[task.index as usize]
    }

    /// Returns true if any task writes to stdout or to an output file.
    pub(crate) fn has_any_output(&self) -> bool {
        self.jobs.iter().any(|job| job.files.has_output_file() || job.tasks.iter().any(|task| task.output_bytes > 0))
    }

    /// Returns true if all jobs are services, in which case the batch runs until it is cancelled.
    pub(crate) fn has_only_services(&self) -> bool {
        self.jobs.iter().all(|job| job.kind == JobKind::Service)
    }
}

impl fmt::Display for SimScenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { slots, lease, max_latency_ms, max_delays, .. } = self;
        writeln!(formatter, "  slots {slots:?}, lease {lease:?}, latency {max_latency_ms} ms, {max_delays:?}")?;
        writeln!(formatter, "  max lease {:?}, bad host {:?}", self.max_lease, self.bad_host)?;
        let Self { keeps_order, has_slow_reader, halt, start_delay, .. } = self;
        writeln!(formatter, "  ordered {keeps_order}, slow reader {has_slow_reader}, {halt:?}, delay {start_delay:?}")?;
        for (index, JobPlan { kind, source, retries, dependency, tasks, files, retry_wait, limits, .. }) in
            self.jobs.iter().enumerate()
        {
            let task_count = tasks.len();
            writeln!(
                formatter,
                "  job {index}: {task_count} x {kind:?}, {source:?}, {retries} retries, after {dependency:?}"
            )?;
            writeln!(formatter, "    retry wait {retry_wait:?}, {files:?}, limits {limits:?}")?;
        }
        if let Some(source) = self.row_source {
            writeln!(formatter, "  rows from {source:?}")?;
        }
        for change in &self.manager_changes {
            writeln!(formatter, "  {change:?}")?;
        }
        for (offset, step) in &self.schedule {
            writeln!(formatter, "  {:6.3} {step:?}", offset.as_secs_f64())?;
        }
        Ok(())
    }
}
