//! Generates a scenario from a seed: the cluster, the workload, and a schedule of user actions and faults.
//!
//! - This file: the types, and batches of plain commands under faults.
//! - `features`: adds files, chunks, waits, halt policies, a slow reader and a full local disk.
//! - `differential`: batches on healthy hosts whose results do not depend on timing, and their manager changes.

mod differential;
mod features;

use std::fmt;
use std::time::Duration;

pub(crate) use differential::{Change, ChangeKind};
use titan_manager::Halt;
use titan_proto::id::{JobId, TaskId};
use titan_random::Random;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    Plain,
    Features,
    Differential,
}

/// Consecutive seeds cycle through these.
const FAMILIES: [Family; 7] = {
    use Family::{Differential, Features, Plain};
    [Differential, Features, Plain, Features, Plain, Differential, Plain]
};

/// A machine. The hosts are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

/// Everything that is decided before a simulation starts.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub(crate) seed: u64,
    /// Slots of each machine. The local machine has none unless it is a worker.
    pub(crate) slots: Vec<u32>,
    /// A host that is not part of the batch until the user adds it.
    pub(crate) spare: Option<MachineId>,
    pub(crate) lease: Duration,
    pub(crate) unhealthy_after: Duration,
    pub(crate) max_latency_ms: u64,
    pub(crate) delays: Delays,
    pub(crate) keeps_order: bool,
    pub(crate) tags: bool,
    pub(crate) speculates: bool,
    pub(crate) halt: Option<Halt>,
    pub(crate) start_delay: Duration,
    /// Whether stdout is a pipe that is often full.
    pub(crate) has_slow_reader: bool,
    pub(crate) jobs: Vec<JobPlan>,
    /// Steps by their time since the start. The first one submits the batch.
    pub(crate) schedule: Vec<(Duration, Step)>,
    /// If there are any, the batch also runs without them, and must give the same results.
    pub(crate) changes: Vec<Change>,
}

/// Maximum delays, which model slow machines and disks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delays {
    pub(crate) process_start_ms: u64,
    pub(crate) thread_start_ms: u64,
    pub(crate) thread_wake_ms: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct JobPlan {
    pub(crate) kind: JobKind,
    pub(crate) source: ValueSource,
    pub(crate) files: Files,
    pub(crate) retries: u32,
    pub(crate) retry_wait: Option<Duration>,
    /// Time that a replica takes to shut down, if that is slow. Such a service is ready only when all replicas are.
    pub(crate) shutdown: Option<Duration>,
    /// The job that must finish first, or the service that must be ready.
    pub(crate) after: Option<usize>,
    pub(crate) tasks: Vec<TaskPlan>,
    /// Number of tasks at the end of `tasks` that exist only if the user adds them.
    pub(crate) added: usize,
}

/// The files of a job's tasks.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Files {
    pub(crate) has_input: bool,
    pub(crate) declares_output: bool,
    pub(crate) syncs: bool,
    /// The job whose outputs are inputs of this one.
    pub(crate) reads_job: Option<usize>,
}

impl Files {
    pub(crate) fn has_output(self) -> bool {
        self.declares_output || self.syncs
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum JobKind {
    #[default]
    SideEffects,
    /// Its tasks may run twice at once, because the user says so or has declared their outputs.
    Idempotent,
    Service,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ValueSource {
    #[default]
    Array,
    Arguments,
    File,
    /// `--pipepart`.
    FileChunks,
    /// `--pipe`.
    PipeChunks,
}

impl ValueSource {
    pub(crate) fn is_split(self) -> bool {
        matches!(self, Self::FileChunks | Self::PipeChunks)
    }
}

/// The behavior of a task's command.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TaskPlan {
    /// Run time, or the time until a replica is ready.
    pub(crate) duration: Duration,
    pub(crate) output_bytes: usize,
    /// Number of writes, spread evenly over the run time.
    pub(crate) writes: u32,
    /// Number of executions that fail before one succeeds.
    pub(crate) failures: u32,
    /// Size of its output file, if its job has any.
    pub(crate) file_bytes: usize,
    /// Whether the agent warns about the task when it exits.
    pub(crate) warns: bool,
    pub(crate) barrier: Option<Barrier>,
}

/// What a command waits for before its run time starts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Barrier {
    /// This many tasks have started.
    Started(usize),
    /// A manager has recorded the outcome of this task.
    Recorded(TaskId),
    Forever,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    /// The user runs a command, and may kill it after some time.
    User(Command, Option<Duration>),
    /// The user presses Ctrl-C in the foreground process.
    Interrupt,
    /// A fault, and the time until it is repaired.
    Fault(Fault, Target, Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    Run,
    RunDetached { managers: usize },
    Detach { managers: usize },
    Attach,
    Resume,
    Status,
    Cancel,
    Update,
    Control(Control),
}

/// A change to the running batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Control {
    Hold(Hold),
    /// Ends a pause and all drains.
    Release,
    Retry,
    Slots(MachineId, u32),
    AddHost(MachineId),
    AddValues,
    /// Declares a host dead, if one is switched off.
    Down,
}

/// A request after which certain tasks must not start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    Pause,
    Drain(MachineId),
    Cancel(TaskId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills the foreground process on the local machine, or the daemon on a host.
    KillManager,
    KillAgent,
    PowerLoss,
    /// Kills all processes of a machine without closing their connections. Its disk loses nothing.
    Crash,
    /// Logs cannot grow.
    FullDisk,
    /// No file on the local machine can be written.
    FullLocalDisk,
    /// No file in the project can be written. The batch directory is on another disk.
    FullProjectDisk,
    ResetConnections,
    Isolate,
    DropIncoming,
    DropOutgoing,
    /// Blocks the traffic between the target and one other machine.
    CutLink(MachineId),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Target {
    Machine(MachineId),
    /// The machine of the manager that started last.
    Manager,
    AllHosts,
}

impl Scenario {
    /// Generates the scenario of a seed.
    pub fn generate(seed: u64) -> Self {
        let random = &mut Random::new(seed).fork();
        let family = FAMILIES[(seed % FAMILIES.len() as u64) as usize];
        let hosts = if family != Family::Plain && random.chance(12) { 5 } else { random.pick(&[1, 2, 3, 3, 3, 3, 4]) };
        let local_slots = random.pick(&[0, 0, 0, 1]);
        let slots: Vec<u32> = [local_slots].into_iter().chain((0..hosts).map(|_| random.pick(&[1, 1, 2]))).collect();
        let has_only_services = family != Family::Differential && random.chance(12);
        let mut jobs = if has_only_services { services(random) } else { jobs(random, slots.iter().sum()) };
        if random.clone().fork().chance(20) {
            jobs.iter_mut().flat_map(|job| &mut job.tasks).for_each(|task| task.output_bytes = 0);
        }
        let mut scenario = Self {
            seed,
            spare: None,
            unhealthy_after: Duration::from_secs(3),
            tags: false,
            speculates: true,
            halt: None,
            start_delay: Duration::ZERO,
            has_slow_reader: false,
            changes: Vec::new(),
            lease: Duration::from_secs(random.pick(&[5, 12, 12])),
            max_latency_ms: random.pick(&[2, 2, 10, 40]),
            delays: Delays {
                process_start_ms: random.pick(&[10, 100, 700]),
                thread_start_ms: random.pick(&[0, 20, 400]),
                thread_wake_ms: random.pick(&[0, 0, 5, 40]),
            },
            keeps_order: random.chance(20),
            schedule: schedule(random, hosts, has_only_services),
            slots,
            jobs,
        };
        match family {
            Family::Plain => {}
            Family::Features => {
                scenario.add_features(random);
                scenario.add_local_faults(random);
            }
            Family::Differential => {
                scenario.add_features(random);
                return scenario.into_differential(random);
            }
        }
        if !has_only_services && random.chance(40) {
            scenario.add_controls(random, hosts);
        }
        scenario
    }

    fn add_controls(&mut self, random: &mut Random, hosts: usize) {
        let mut controls = Vec::new();
        // Three or five hosts may all be needed as manager replicas.
        if matches!(hosts, 2 | 4) && random.chance(60) {
            self.spare = Some(MachineId(hosts));
            controls.push((random.millis(200, 6_000), Control::AddHost(MachineId(hosts))));
        }
        for _ in 0..random.between(1, 4) {
            let host = MachineId(random.between(1, hosts as u64) as usize);
            let job = random.between(1, self.jobs.len() as u64) - 1;
            let index = random.between(1, self.jobs[job as usize].tasks.len() as u64) as u32 - 1;
            let holds = [Hold::Pause, Hold::Drain(host), Hold::Cancel(TaskId { job: JobId(job as u32), index })];
            let others =
                [Control::Retry, Control::Retry, Control::Release, Control::Slots(host, random.pick(&[1, 2, 4]))];
            controls.push((random.millis(200, 8_000), random.pick(&[&holds.map(Control::Hold)[..], &others].concat())));
        }
        if let Some(job) = self.jobs.first_mut().filter(|job| job.kind != JobKind::Service && random.chance(40)) {
            job.tasks.iter_mut().take(3).for_each(|task| task.failures = (job.retries + 1) * random.pick(&[1, 1, 2]));
            controls.extend([(); 3].map(|()| (random.millis(1_000, 9_000), Control::Retry)));
        }
        if let Some(job) =
            self.jobs.first_mut().filter(|job| matches!(job.source, ValueSource::Arguments | ValueSource::File))
        {
            job.added = random.between(1, 3) as usize;
            let latest_ms = random.pick(&[600, 8_000, 12_000]);
            controls.push((random.millis(1, latest_ms), Control::AddValues));
        }
        for (at, step) in &self.schedule {
            if matches!(step, Step::Fault(Fault::PowerLoss, ..)) {
                controls.push((*at + random.millis(1, 2_500), Control::Down));
            }
        }
        self.schedule
            .extend(controls.into_iter().map(|(at, control)| (at, user_step(random, Command::Control(control)))));
        self.schedule.sort_by_key(|(at, _)| *at);
    }

    pub(crate) fn machines(&self) -> impl Iterator<Item = MachineId> + use<> {
        (0..self.slots.len()).map(MachineId)
    }

    pub(crate) fn machine(&self, name: &str) -> MachineId {
        self.machines().find(|machine| machine.name() == name).expect("all hosts are simulated")
    }

    pub(crate) fn job(&self, task: TaskId) -> &JobPlan {
        &self.jobs[task.job.0 as usize]
    }

    pub(crate) fn task(&self, task: TaskId) -> TaskPlan {
        self.job(task).tasks[task.index as usize]
    }

    pub(crate) fn has_output(&self) -> bool {
        self.jobs.iter().any(|job| job.files.has_output() || job.tasks.iter().any(|task| task.output_bytes > 0))
    }

    /// True if the batch runs until it is cancelled.
    pub(crate) fn has_only_services(&self) -> bool {
        self.jobs.iter().all(|job| job.kind == JobKind::Service)
    }
}

fn services(random: &mut Random) -> Vec<JobPlan> {
    (0..random.between(1, 2)).map(|_| service(random)).collect()
}

fn service(random: &mut Random) -> JobPlan {
    let replicas = random.between(1, 3);
    let replica = |_| TaskPlan { duration: random.millis(10, 800), ..TaskPlan::default() };
    let tasks = (0..replicas).map(replica).collect();
    JobPlan { kind: JobKind::Service, tasks, ..JobPlan::default() }
}

fn jobs(random: &mut Random, slots: u32) -> Vec<JobPlan> {
    let mut jobs: Vec<JobPlan> = random.chance(10).then(|| service(random)).into_iter().collect();
    let count = random.pick(&[1, 1, 1, 2, 3]);
    let tasks = random.between(5, 30);
    // The batch should outlast most of the schedule.
    let mean_ms = (random.between(5_000, 10_000) * u64::from(slots) / tasks).min(4_000);
    let failure_percent = random.pick(&[0, 0, 15]);
    for _ in 0..count {
        let tasks = (0..tasks.div_ceil(count)).map(|_| task(random, mean_ms, failure_percent)).collect();
        let follows = jobs.last().is_some_and(|job| job.kind == JobKind::Service || random.chance(60));
        jobs.push(JobPlan {
            kind: if random.chance(20) { JobKind::Idempotent } else { JobKind::SideEffects },
            source: match count == 1 && jobs.is_empty() {
                true => random.pick(&[ValueSource::Array, ValueSource::Arguments, ValueSource::File]),
                false => ValueSource::Array,
            },
            retries: random.pick(&[0, 1, 2]),
            after: follows.then(|| jobs.len() - 1),
            tasks,
            ..JobPlan::default()
        });
    }
    jobs
}

fn task(random: &mut Random, mean_ms: u64, failure_percent: u64) -> TaskPlan {
    let output_bytes = match random.between(0, 99) {
        0..10 => 0,
        10..92 => random.between(8, 600),
        92..99 => random.between(15_000, 24_000),
        _ => random.between(60_000, 150_000),
    };
    TaskPlan {
        duration: if random.chance(15) { random.millis(1, 30) } else { random.millis(mean_ms / 4, mean_ms * 2) },
        output_bytes: output_bytes as usize,
        writes: random.pick(&[1, 1, 2, 3]),
        failures: if random.chance(failure_percent) { random.pick(&[1, 1, 2, 3]) } else { 0 },
        ..TaskPlan::default()
    }
}

fn managers(random: &mut Random, hosts: usize) -> usize {
    match hosts {
        5 => 5,
        3.. if random.chance(85) => 3,
        _ => 1,
    }
}

fn schedule(random: &mut Random, hosts: usize, has_only_services: bool) -> Vec<(Duration, Step)> {
    let managers = managers(random, hosts);
    let first = if random.chance(35) { Command::RunDetached { managers } } else { Command::Run };
    let mut commands = vec![Command::Attach, Command::Attach, Command::Status, Command::Resume];
    let mut schedule = vec![(Duration::ZERO, user_step(random, first))];
    if first == Command::Run && random.chance(70) {
        schedule.push((random.millis(1, 4_000), user_step(random, Command::Detach { managers })));
        commands.push(Command::Detach { managers });
    }
    if random.chance(25) {
        schedule.push((random.millis(500, 8_000), user_step(random, Command::Cancel)));
    }
    if random.chance(10) {
        schedule.push((random.millis(1, 6_000), Step::Interrupt));
    }
    if has_only_services {
        commands.extend([Command::Update; 5]);
    }
    for _ in 0..random.between(0, 5) {
        let command = random.pick(&commands);
        schedule.push((random.millis(1, 9_000), user_step(random, command)));
    }
    for _ in 0..random.pick(&[0, 0, 1, 1, 2, 2, 3, 5]) {
        // Half of the faults follow another step closely, to hit handovers and recoveries.
        let at = match random.chance(50) {
            true => random.pick(&schedule).0 + random.millis(1, 1_500),
            false => random.millis(1, 9_000),
        };
        schedule.push((at, fault(random, hosts)));
    }
    schedule.sort_by_key(|(at, _)| *at);
    schedule
}

fn user_step(random: &mut Random, command: Command) -> Step {
    let (percent, limits_ms) = match command {
        Command::Run | Command::Resume => (15, [1_000, 3_000, 6_000]),
        Command::Attach => (50, [300, 2_000, 5_000]),
        _ => (20, [60, 400, 2_000]),
    };
    let limit_ms = random.pick(&limits_ms);
    Step::User(command, random.chance(percent).then(|| random.millis(1, limit_ms)))
}

fn fault(random: &mut Random, hosts: usize) -> Step {
    let [machine, peer] = [(); 2].map(|()| MachineId(random.between(0, hosts as u64) as usize));
    let fault = random.pick(&[
        Fault::KillManager,
        Fault::KillManager,
        Fault::KillAgent,
        Fault::PowerLoss,
        Fault::PowerLoss,
        Fault::FullDisk,
        Fault::ResetConnections,
        Fault::Isolate,
        Fault::DropIncoming,
        Fault::DropOutgoing,
        Fault::CutLink(peer),
    ]);
    let target = match random.between(0, 99) {
        0..45 => Target::Manager,
        45..93 => Target::Machine(machine),
        _ => Target::AllHosts,
    };
    let limit_ms = random.pick(&[500, 3_000, 3_000, 8_000]);
    Step::Fault(fault, target, random.millis(50, limit_ms))
}

impl fmt::Display for Scenario {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { slots, lease, max_latency_ms, delays, .. } = self;
        writeln!(formatter, "  slots {slots:?}, lease {lease:?}, latency {max_latency_ms} ms, {delays:?}")?;
        let Self { keeps_order, has_slow_reader, halt, start_delay, .. } = self;
        writeln!(formatter, "  ordered {keeps_order}, slow reader {has_slow_reader}, {halt:?}, delay {start_delay:?}")?;
        for (index, JobPlan { kind, source, retries, after, tasks, files, retry_wait, .. }) in
            self.jobs.iter().enumerate()
        {
            let tasks = tasks.len();
            writeln!(formatter, "  job {index}: {tasks} x {kind:?}, {source:?}, {retries} retries, after {after:?}")?;
            writeln!(formatter, "    retry wait {retry_wait:?}, {files:?}")?;
        }
        self.changes.iter().try_for_each(|change| writeln!(formatter, "  {change:?}"))?;
        self.schedule.iter().try_for_each(|(at, step)| writeln!(formatter, "  {:6.3} {step:?}", at.as_secs_f64()))
    }
}
