//! Generates a scenario from a seed: the cluster, the workload, and a schedule of user actions and faults.
//!
//! This module defines the scenario types, and generates batches of plain commands with faults. Its submodules extend
//! these scenarios:
//!
//! - `features` adds files, chunks, retry delays, halt policies, a slow stdout reader and a full local disk.
//! - `absences` adds sleeps of the local machine, long tasks with growing leases, shutdowns and a bad host.
//! - `differential` generates timing-independent batches on healthy hosts. Each one runs with and without manager
//!   changes (resume, detach or failover), so that the results can be compared.
//! - `fan_out` gives any of these scenarios a pipeline whose rows are read at run time. It has its own range of seeds.
//!
//! Regression tests store their scenarios as JSON, so the generator can change. A new field needs a default.

mod absences;
mod differential;
pub(crate) mod fan_out;
mod features;

use std::fmt;
use std::time::Duration;

pub(crate) use differential::{PlannedChange, PlannedChangeKind};
use fan_out::{FIRST_FAN_OUT_SEED, RowSource};
use serde::{Deserialize, Serialize};
use titan_manager::HaltPolicy;
use titan_proto::id::{JobId, TaskId};
use titan_random::SeededRng;

/// The kind of scenario that a seed generates. See the module documentation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScenarioFamily {
    Plain,
    Features,
    Differential,
}

/// Consecutive seeds cycle through these families.
const FAMILIES: [ScenarioFamily; 7] = {
    use ScenarioFamily::{Differential, Features, Plain};
    [Differential, Features, Plain, Features, Plain, Differential, Plain]
};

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
    /// Attempts of a task may overlap, because the user has allowed that or has declared the task's outputs.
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
    /// Generates the scenario of a seed.
    pub fn generate(seed: u64) -> Self {
        let rng = &mut SeededRng::new(seed).fork();
        let mut scenario = Self::generate_static(seed, rng);
        if seed >= FIRST_FAN_OUT_SEED {
            scenario.add_fan_out(rng);
        }
        scenario
    }

    /// Generates a scenario in which no job fans out yet.
    fn generate_static(seed: u64, rng: &mut SeededRng) -> Self {
        let family = FAMILIES[(seed % FAMILIES.len() as u64) as usize];
        let host_count = if family != ScenarioFamily::Plain && rng.percent_chance(12) {
            5
        } else {
            rng.pick(&[1, 2, 3, 3, 3, 3, 4])
        };
        let local_slots = rng.pick(&[0, 0, 0, 1]);
        let slots: Vec<u32> = [local_slots].into_iter().chain((0..host_count).map(|_| rng.pick(&[1, 1, 2]))).collect();
        let is_pipeline = seed >= FIRST_FAN_OUT_SEED;
        let has_only_services = !is_pipeline && family != ScenarioFamily::Differential && rng.percent_chance(12);
        let mut jobs = if is_pipeline {
            fan_out::generate_jobs(rng)
        } else if has_only_services {
            generate_services(rng)
        } else {
            generate_jobs(rng, slots.iter().sum())
        };
        // In some scenarios, tasks print nothing. Draw from a clone, so that this decision does not affect later draws.
        if rng.clone().fork().percent_chance(20) {
            jobs.iter_mut().flat_map(|job| &mut job.tasks).for_each(|task| task.output_bytes = 0);
        }
        let mut scenario = Self {
            seed,
            row_source: None,
            spare_host: None,
            max_lease: None,
            bad_host: None,
            unhealthy_after: Duration::from_secs(3),
            tags_output: false,
            speculates: true,
            halt: None,
            start_delay: Duration::ZERO,
            has_slow_reader: false,
            manager_changes: Vec::new(),
            lease: Duration::from_secs(rng.pick(&[5, 12, 12])),
            max_latency_ms: rng.pick(&[2, 2, 10, 40]),
            max_delays: MaxDelays {
                process_start_ms: rng.pick(&[10, 100, 700]),
                thread_start_ms: rng.pick(&[0, 20, 400]),
                thread_wake_ms: rng.pick(&[0, 0, 5, 40]),
            },
            keeps_order: rng.percent_chance(20),
            schedule: generate_schedule(rng, host_count, has_only_services),
            slots,
            jobs,
        };
        match family {
            ScenarioFamily::Plain => {}
            ScenarioFamily::Features => {
                scenario.add_features(rng);
                scenario.add_local_faults(rng);
            }
            ScenarioFamily::Differential => {
                scenario.add_features(rng);
                return scenario.into_differential(rng);
            }
        }
        if !has_only_services && rng.percent_chance(40) {
            scenario.add_controls(rng, host_count);
        }
        if rng.percent_chance(40) {
            scenario.add_absences(rng, host_count);
        }
        scenario
    }

    /// Adds random control requests to the schedule, and adjusts the first job so that they have an effect.
    fn add_controls(&mut self, rng: &mut SeededRng, host_count: usize) {
        let mut controls = Vec::new();
        // With one, three or five hosts, every host may be needed as a manager replica, so none can be a spare.
        if matches!(host_count, 2 | 4) && rng.percent_chance(60) {
            self.spare_host = Some(MachineId(host_count));
            controls.push((rng.millis_between(200, 6_000), ControlRequest::AddHost(MachineId(host_count))));
        }
        for _ in 0..rng.between(1, 4) {
            let host = MachineId(rng.between(1, host_count as u64) as usize);
            let job_index = rng.between(1, self.jobs.len() as u64) - 1;
            let index = rng.between(1, self.jobs[job_index as usize].tasks.len() as u64) as u32 - 1;
            let holds = [
                SchedulingHold::Pause,
                SchedulingHold::Drain(host),
                SchedulingHold::Cancel(TaskId { job: JobId(job_index as u32), index }),
            ];
            let other_controls = [
                ControlRequest::Retry,
                ControlRequest::Retry,
                ControlRequest::Release,
                ControlRequest::Slots(host, rng.pick(&[1, 2, 4])),
            ];
            controls.push((
                rng.millis_between(200, 8_000),
                rng.pick(&[&holds.map(ControlRequest::Hold)[..], &other_controls].concat()),
            ));
        }
        if let Some(job) = self.jobs.first_mut().filter(|job| job.kind != JobKind::Service && rng.percent_chance(40)) {
            // Make the first tasks exhaust their retries, so that the retry requests find failed tasks.
            job.tasks.iter_mut().take(3).for_each(|task| task.failure_count = (job.retries + 1) * rng.pick(&[1, 1, 2]));
            controls.extend([(); 3].map(|()| (rng.millis_between(1_000, 9_000), ControlRequest::Retry)));
        }
        if let Some(job) =
            self.jobs.first_mut().filter(|job| matches!(job.source, ValueSource::Arguments | ValueSource::File))
        {
            job.added_task_count = rng.between(1, 3) as usize;
            let max_offset_ms = rng.pick(&[600, 8_000, 12_000]);
            controls.push((rng.millis_between(1, max_offset_ms), ControlRequest::AddValues));
        }
        // Follow each power loss with a request to declare a powered-off host dead.
        for (offset, step) in &self.schedule {
            if matches!(step, ScheduleStep::Fault(SimFault::PowerLoss, ..)) {
                controls.push((*offset + rng.millis_between(1, 2_500), ControlRequest::Down));
            }
        }
        self.schedule.extend(
            controls
                .into_iter()
                .map(|(offset, control)| (offset, generate_user_step(rng, UserCommand::Control(control)))),
        );
        self.schedule.sort_by_key(|(offset, _)| *offset);
    }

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

fn generate_services(rng: &mut SeededRng) -> Vec<JobPlan> {
    (0..rng.between(1, 2)).map(|_| generate_service(rng)).collect()
}

fn generate_service(rng: &mut SeededRng) -> JobPlan {
    let replica_count = rng.between(1, 3);
    let generate_replica = |_| TaskPlan { duration: rng.millis_between(10, 800), ..TaskPlan::default() };
    let tasks = (0..replica_count).map(generate_replica).collect();
    JobPlan { kind: JobKind::Service, tasks, ..JobPlan::default() }
}

fn generate_jobs(rng: &mut SeededRng, total_slots: u32) -> Vec<JobPlan> {
    let mut jobs: Vec<JobPlan> = rng.percent_chance(10).then(|| generate_service(rng)).into_iter().collect();
    let job_count = rng.pick(&[1, 1, 1, 2, 3]);
    let task_count = rng.between(5, 30);
    // Choose task durations so that the batch outlasts most of the schedule.
    let mean_duration_ms = (rng.between(5_000, 10_000) * u64::from(total_slots) / task_count).min(4_000);
    let failure_percent = rng.pick(&[0, 0, 15]);
    for _ in 0..job_count {
        let tasks = (0..task_count.div_ceil(job_count))
            .map(|_| generate_task(rng, mean_duration_ms, failure_percent))
            .collect();
        let has_dependency = jobs.last().is_some_and(|job| job.kind == JobKind::Service || rng.percent_chance(60));
        jobs.push(JobPlan {
            kind: if rng.percent_chance(20) { JobKind::Idempotent } else { JobKind::SideEffects },
            source: match job_count == 1 && jobs.is_empty() {
                true => rng.pick(&[ValueSource::Array, ValueSource::Arguments, ValueSource::File]),
                false => ValueSource::Array,
            },
            retries: rng.pick(&[0, 1, 2]),
            dependency: has_dependency.then(|| jobs.len() - 1),
            tasks,
            ..JobPlan::default()
        });
    }
    jobs
}

fn generate_task(rng: &mut SeededRng, mean_duration_ms: u64, failure_percent: u64) -> TaskPlan {
    let output_bytes = match rng.between(0, 99) {
        0..10 => 0,
        10..92 => rng.between(8, 600),
        92..99 => rng.between(15_000, 24_000),
        _ => rng.between(60_000, 150_000),
    };
    TaskPlan {
        duration: if rng.percent_chance(15) {
            rng.millis_between(1, 30)
        } else {
            rng.millis_between(mean_duration_ms / 4, mean_duration_ms * 2)
        },
        output_bytes: output_bytes as usize,
        write_count: rng.pick(&[1, 1, 2, 3]),
        failure_count: if rng.percent_chance(failure_percent) { rng.pick(&[1, 1, 2, 3]) } else { 0 },
        ..TaskPlan::default()
    }
}

fn pick_manager_count(rng: &mut SeededRng, host_count: usize) -> usize {
    match host_count {
        5 => 5,
        3.. if rng.percent_chance(85) => 3,
        _ => 1,
    }
}

fn generate_schedule(rng: &mut SeededRng, host_count: usize, has_only_services: bool) -> Vec<(Duration, ScheduleStep)> {
    let managers = pick_manager_count(rng, host_count);
    let first_command = if rng.percent_chance(35) { UserCommand::RunDetached { managers } } else { UserCommand::Run };
    let mut candidate_commands =
        vec![UserCommand::Attach, UserCommand::Attach, UserCommand::Status, UserCommand::Resume];
    let mut schedule = vec![(Duration::ZERO, generate_user_step(rng, first_command))];
    if first_command == UserCommand::Run && rng.percent_chance(70) {
        schedule.push((rng.millis_between(1, 4_000), generate_user_step(rng, UserCommand::Detach { managers })));
        candidate_commands.push(UserCommand::Detach { managers });
    }
    if rng.percent_chance(25) {
        schedule.push((rng.millis_between(500, 8_000), generate_user_step(rng, UserCommand::Cancel)));
    }
    if rng.percent_chance(10) {
        schedule.push((rng.millis_between(1, 6_000), ScheduleStep::Interrupt));
    }
    if has_only_services {
        candidate_commands.extend([UserCommand::Update; 5]);
    }
    for _ in 0..rng.between(0, 5) {
        let command = rng.pick(&candidate_commands);
        schedule.push((rng.millis_between(1, 9_000), generate_user_step(rng, command)));
    }
    for _ in 0..rng.pick(&[0, 0, 1, 1, 2, 2, 3, 5]) {
        // Half of the faults follow another step closely, to hit handovers and recoveries.
        let offset = match rng.percent_chance(50) {
            true => rng.pick(&schedule).0 + rng.millis_between(1, 1_500),
            false => rng.millis_between(1, 9_000),
        };
        schedule.push((offset, generate_fault(rng, host_count)));
    }
    schedule.sort_by_key(|(offset, _)| *offset);
    schedule
}

/// Generates a step that runs `command`, and that sometimes kills it after a random time.
fn generate_user_step(rng: &mut SeededRng, command: UserCommand) -> ScheduleStep {
    let (kill_percent, lifetime_limit_choices_ms) = match command {
        UserCommand::Run | UserCommand::Resume => (15, [1_000, 3_000, 6_000]),
        UserCommand::Attach => (50, [300, 2_000, 5_000]),
        _ => (20, [60, 400, 2_000]),
    };
    let max_lifetime_ms = rng.pick(&lifetime_limit_choices_ms);
    ScheduleStep::User(command, rng.percent_chance(kill_percent).then(|| rng.millis_between(1, max_lifetime_ms)))
}

fn generate_fault(rng: &mut SeededRng, host_count: usize) -> ScheduleStep {
    let [machine, peer] = [(); 2].map(|()| MachineId(rng.between(0, host_count as u64) as usize));
    let fault = rng.pick(&[
        SimFault::KillManager,
        SimFault::KillManager,
        SimFault::KillAgent,
        SimFault::PowerLoss,
        SimFault::PowerLoss,
        SimFault::FullDisk,
        SimFault::ResetConnections,
        SimFault::Isolate,
        SimFault::DropIncoming,
        SimFault::DropOutgoing,
        SimFault::CutLink(peer),
    ]);
    let target = match rng.between(0, 99) {
        0..45 => FaultTarget::Manager,
        45..93 => FaultTarget::Machine(machine),
        _ => FaultTarget::AllHosts,
    };
    let max_duration_ms = rng.pick(&[500, 3_000, 3_000, 8_000]);
    ScheduleStep::Fault(fault, target, rng.millis_between(50, max_duration_ms))
}

impl fmt::Display for SimScenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { slots, lease, max_latency_ms, max_delays, .. } = self;
        writeln!(formatter, "  slots {slots:?}, lease {lease:?}, latency {max_latency_ms} ms, {max_delays:?}")?;
        writeln!(formatter, "  max lease {:?}, bad host {:?}", self.max_lease, self.bad_host)?;
        let Self { keeps_order, has_slow_reader, halt, start_delay, .. } = self;
        writeln!(formatter, "  ordered {keeps_order}, slow reader {has_slow_reader}, {halt:?}, delay {start_delay:?}")?;
        for (index, JobPlan { kind, source, retries, dependency, tasks, files, retry_wait, .. }) in
            self.jobs.iter().enumerate()
        {
            let task_count = tasks.len();
            writeln!(
                formatter,
                "  job {index}: {task_count} x {kind:?}, {source:?}, {retries} retries, after {dependency:?}"
            )?;
            writeln!(formatter, "    retry wait {retry_wait:?}, {files:?}")?;
        }
        if let Some(source) = self.row_source {
            writeln!(formatter, "  rows from {source:?}")?;
        }
        self.manager_changes.iter().try_for_each(|change| writeln!(formatter, "  {change:?}"))?;
        self.schedule
            .iter()
            .try_for_each(|(offset, step)| writeln!(formatter, "  {:6.3} {step:?}", offset.as_secs_f64()))
    }
}
