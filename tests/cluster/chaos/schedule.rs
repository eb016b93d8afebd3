//! The schedule of a run, as a pure function of its seed.

use std::fmt;
use std::time::Duration;

use titan_random::Random;

/// Hosts of the manager replicas.
pub(super) const MANAGERS: [&str; 3] = ["alpha", "beta", "gamma"];
/// The host that only runs tasks.
pub(super) const WORKER: &str = "delta";
/// Number of tasks after the last step, so that every step meets a running batch.
const FINAL_TASKS: usize = 12;

pub(super) struct Schedule {
    /// How long each task sleeps. The values of the tasks count from 1.
    pub(super) task_durations: Vec<Duration>,
    pub(super) starts_detached: bool,
    pub(super) disks: Disks,
    pub(super) input: Input,
    pub(super) files: Files,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    Values,
    FileChunks,
    PipeChunks,
}

/// How the tasks return their output files. Those that have any also have an input file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Files {
    None,
    /// With `-o`, which allows a second attempt once a host is unhealthy. No fault of such a run lasts that long.
    Declared,
    /// With `--sync`.
    Synced,
}

/// The state disks of the managers. A disk that can be filled is in memory, so it would not survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disks {
    Durable,
    Small,
}

pub(super) struct Step {
    /// The step is due when that many tasks have ended.
    pub(super) after_ends: usize,
    pub(super) action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The next steps do not wait until the fault is healed.
    Inject(Fault, Target, Duration),
    /// Kills the titan that runs the batch in the foreground, and resumes the batch.
    KillAndResume,
    /// Kills that titan, and detaches the interrupted batch.
    KillAndDetach,
    Detach,
    /// Starts `titan detach`, and goes straight to the next step.
    StartDetach,
    /// Kills `titan detach` after that time.
    KillDetach(Duration),
    /// Attaches a viewer, and sends it SIGINT after that time.
    Attach(Duration),
    /// Runs a command that changes nothing.
    Query(&'static [&'static str]),
    /// Pauses the batch, or drains a host, for that time.
    Hold(Option<&'static str>, Duration),
    Slots(&'static str, u32),
    /// Cancels the task before the last one, which cannot have ended yet.
    CancelTask,
    /// Adds the worker, which the batch was started without.
    AddHost,
    /// Adds the last task, which the batch was started without.
    AddValue,
    /// Retries the first task, which has failed.
    Retry,
    /// Switches the worker off, and declares it dead.
    DeclareDead,
    Cancel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    KillDaemon,
    FreezeDaemon,
    Cut,
    PowerOff,
    FillDisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Leader,
    /// The first or second of the other managers.
    Follower(usize),
    Worker,
}

impl Schedule {
    pub(super) fn generate(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let task_durations: Vec<Duration> = (0..random.between(40, 60)).map(|_| random.millis(50, 300)).collect();
        let starts_detached = random.chance(40);
        let disks = if random.chance(35) { Disks::Small } else { Disks::Durable };

        let mut actions = if starts_detached { Vec::new() } else { handover(random, disks) };
        for _ in 0..random.between(3, 5) {
            actions.push(if random.chance(60) { fault(random, disks) } else { observation(random) });
        }
        for control in controls(&mut Random::new(!seed)) {
            actions.insert(random.between(0, actions.len() as u64) as usize, control);
        }
        if random.chance(20) {
            actions.push(Action::Cancel);
        }

        let interval = (task_durations.len() - FINAL_TASKS) / actions.len();
        let step = |(index, action)| {
            let offset = random.between(1, interval as u64) as usize;
            Step { after_ends: index * interval + offset, action }
        };
        let steps = actions.iter().copied().enumerate().map(step).collect();
        let input = match actions.contains(&Action::AddValue) {
            true => Input::Values,
            false => random.pick(&[Input::Values, Input::FileChunks, Input::PipeChunks]),
        };
        // A host must become unhealthy before it can be declared dead.
        let files = match actions.contains(&Action::DeclareDead) {
            true => random.pick(&[Files::None, Files::Synced]),
            false => random.pick(&[Files::None, Files::Declared, Files::Synced]),
        };
        Self { task_durations, starts_detached, disks, input, files, steps }
    }

    pub(super) fn has(&self, action: Action) -> bool {
        self.steps.iter().any(|step| step.action == action)
    }

    pub(super) fn tasks(&self) -> usize {
        self.task_durations.len()
    }
}

/// The actions that take a batch from the foreground to its hosts.
fn handover(random: &mut Random, disks: Disks) -> Vec<Action> {
    let mut actions = Vec::new();
    if random.chance(20) {
        actions.push(Action::KillAndResume);
    }
    if random.chance(30) {
        actions.push(Action::KillDetach(random.millis(0, 1_000)));
    } else if random.chance(25) {
        // This detach may fail because of the fault. The next one does nothing if it has succeeded.
        actions.extend([Action::StartDetach, fault(random, disks)]);
    }
    actions.push(if random.chance(20) { Action::KillAndDetach } else { Action::Detach });
    actions
}

fn fault(random: &mut Random, disks: Disks) -> Action {
    let target = random.pick(&[
        Target::Leader,
        Target::Leader,
        Target::Leader,
        Target::Follower(0),
        Target::Follower(1),
        Target::Worker,
    ]);
    let storage = if disks == Disks::Small && target != Target::Worker { Fault::FillDisk } else { Fault::PowerOff };
    let fault = random.pick(&[Fault::KillDaemon, Fault::FreezeDaemon, Fault::Cut, storage]);
    // Long faults outlast an election and `unhealthy_after`. Short ones end in the middle of the recovery.
    let duration = match fault {
        Fault::KillDaemon => Duration::ZERO,
        _ if random.chance(30) => random.millis(2_000, 4_500),
        _ => random.millis(100, 1_500),
    };
    Action::Inject(fault, target, duration)
}

fn controls(random: &mut Random) -> Vec<Action> {
    let host = random.pick(&MANAGERS);
    let duration = random.millis(1_500, 3_000);
    let slots = Action::Slots(random.pick(&MANAGERS), random.pick(&[2, 3]));
    let of_worker = random.pick(&[Action::AddHost, Action::DeclareDead]);
    let holds = [None, Some(host)].map(|host| Action::Hold(host, duration));
    let others = [slots, Action::CancelTask, of_worker, Action::AddValue, Action::Retry];
    holds.into_iter().chain(others).filter(|_| random.chance(40)).collect()
}

fn observation(random: &mut Random) -> Action {
    let queries: [&[&str]; 4] = [&["status"], &["logs", "map"], &["logs", "map", "1"], &["logs", "map", "--managers"]];
    if random.chance(50) { Action::Attach(random.millis(50, 3_000)) } else { Action::Query(random.pick(&queries)) }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = if self.starts_detached { "detached" } else { "in the foreground" };
        writeln!(f, "{} tasks, started {start}, {:?} disks", self.tasks(), self.disks)?;
        writeln!(f, "input: {:?}, files: {:?}", self.input, self.files)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "after {} ends: {:?}", step.after_ends, step.action))
    }
}
