//! Generates the schedule of a chaos run as a pure function of a seed.

use std::fmt;
use std::time::Duration;

use titan_random::SeededRng;

/// The hosts that run the manager replicas.
pub(super) const MANAGER_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
/// The host that only runs tasks.
pub(super) const WORKER_HOST: &str = "delta";
/// Minimum number of tasks that remain after the last step, so that the batch is still running at every step.
const TRAILING_TASK_COUNT: usize = 12;

/// The configuration of a run's batch, and the steps to perform while it is running.
pub(super) struct ChaosSchedule {
    /// How long each task sleeps. Tasks are numbered from 1.
    pub(super) task_durations: Vec<Duration>,
    pub(super) starts_detached: bool,
    pub(super) disk_kind: StateDiskKind,
    pub(super) input_mode: InputMode,
    pub(super) file_mode: OutputFileMode,
    pub(super) steps: Vec<ChaosStep>,
}

/// How the tasks receive their input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputMode {
    /// As values after `:::`.
    Values,
    /// As chunks of a file, with `--pipepart`.
    FileChunks,
    /// As chunks of titan's stdin, with `--pipe`.
    PipeChunks,
}

/// How the tasks return their output files. Tasks that write output files also read an input file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputFileMode {
    None,
    /// Declared with `-o`. Titan may start a second attempt of such a task once its host is unhealthy, so these runs
    /// use a health timeout that is longer than any fault.
    Declared,
    /// Downloaded by `--sync`.
    Synced,
}

/// The kind of disk that stores each manager replica's state.
///
/// Only a tmpfs can be filled, but it does not survive a power failure. A replica therefore gets either
/// [`HostFault::FillDisk`] or [`HostFault::PowerOff`] in a run, never both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateDiskKind {
    Durable,
    SmallTmpfs,
}

pub(super) struct ChaosStep {
    /// The number of tasks that must finish before the action is performed.
    pub(super) after_finished_tasks: usize,
    pub(super) action: ChaosAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChaosAction {
    /// Injects a fault for the given duration. Later steps do not wait for it to heal.
    InjectFault(HostFault, TargetRole, Duration),
    /// Kills the foreground titan process, then resumes the batch.
    KillAndResume,
    /// Kills the foreground titan process, then detaches the interrupted batch.
    KillAndDetach,
    /// Runs `titan detach` and waits for it to exit.
    Detach,
    /// Starts `titan detach` without waiting for it to exit.
    StartDetach,
    /// Starts `titan detach`, and kills it after the given delay.
    KillDetach(Duration),
    /// Starts `titan attach`, and sends it SIGINT after the given delay.
    Attach(Duration),
    /// Starts a read-only command with the given arguments.
    Query(&'static [&'static str]),
    /// Drains the given host for a while, or pauses the entire batch if the host is `None`.
    Pause(Option<&'static str>, Duration),
    /// Changes the number of slots of the given host.
    SetSlots(&'static str, u32),
    /// Cancels the second-to-last task, which cannot have finished yet.
    CancelTask,
    /// Adds [`WORKER_HOST`] to the batch. If a schedule has this action, the batch starts without that host.
    AddWorker,
    /// Adds the last task to the batch. If a schedule has this action, the batch starts without that task.
    AddLastTask,
    /// Retries the first task. If a schedule has this action, that task fails initially.
    RetryFirstTask,
    /// Powers off [`WORKER_HOST`], and declares it dead with `titan host down`.
    DeclareWorkerDead,
    CancelBatch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostFault {
    KillDaemon,
    FreezeDaemon,
    Partition,
    PowerOff,
    FillDisk,
}

/// The host that a fault affects, identified by its role at the time of the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetRole {
    Leader,
    /// One of the two manager replicas that are not the leader, by index.
    Follower(usize),
    Worker,
}

impl ChaosSchedule {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &mut SeededRng::new(seed);
        let task_durations: Vec<Duration> = (0..rng.between(40, 60)).map(|_| rng.millis_between(50, 300)).collect();
        let starts_detached = rng.percent_chance(40);
        let disk_kind = if rng.percent_chance(35) { StateDiskKind::SmallTmpfs } else { StateDiskKind::Durable };

        let mut actions = if starts_detached { Vec::new() } else { random_detach_actions(rng, disk_kind) };
        for _ in 0..rng.between(3, 5) {
            actions.push(if rng.percent_chance(60) {
                random_fault(rng, disk_kind)
            } else {
                random_read_only_action(rng)
            });
        }
        for control_action in random_control_actions(&mut SeededRng::new(!seed)) {
            actions.insert(rng.between(0, actions.len() as u64) as usize, control_action);
        }
        if rng.percent_chance(20) {
            actions.push(ChaosAction::CancelBatch);
        }

        // Spread the steps evenly over the batch, with a random offset for each.
        let tasks_per_step = (task_durations.len() - TRAILING_TASK_COUNT) / actions.len();
        let to_step = |(index, action)| {
            let offset = rng.between(1, tasks_per_step as u64) as usize;
            ChaosStep { after_finished_tasks: index * tasks_per_step + offset, action }
        };
        let steps = actions.iter().copied().enumerate().map(to_step).collect();
        let input_mode = match actions.contains(&ChaosAction::AddLastTask) {
            true => InputMode::Values,
            false => rng.pick(&[InputMode::Values, InputMode::FileChunks, InputMode::PipeChunks]),
        };
        // A host must become unhealthy before it can be declared dead, which rules out `OutputFileMode::Declared`.
        let file_mode = match actions.contains(&ChaosAction::DeclareWorkerDead) {
            true => rng.pick(&[OutputFileMode::None, OutputFileMode::Synced]),
            false => rng.pick(&[OutputFileMode::None, OutputFileMode::Declared, OutputFileMode::Synced]),
        };
        Self { task_durations, starts_detached, disk_kind, input_mode, file_mode, steps }
    }

    pub(super) fn has_action(&self, action: ChaosAction) -> bool {
        self.steps.iter().any(|step| step.action == action)
    }

    pub(super) fn task_count(&self) -> usize {
        self.task_durations.len()
    }
}

/// Returns a sequence of actions that ends with the foreground batch being detached.
fn random_detach_actions(rng: &mut SeededRng, disk_kind: StateDiskKind) -> Vec<ChaosAction> {
    let mut actions = Vec::new();
    if rng.percent_chance(20) {
        actions.push(ChaosAction::KillAndResume);
    }
    if rng.percent_chance(30) {
        actions.push(ChaosAction::KillDetach(rng.millis_between(0, 1_000)));
    } else if rng.percent_chance(25) {
        // The fault may make this detach fail. If it succeeds, the detach below is a no-op.
        actions.extend([ChaosAction::StartDetach, random_fault(rng, disk_kind)]);
    }
    actions.push(if rng.percent_chance(20) { ChaosAction::KillAndDetach } else { ChaosAction::Detach });
    actions
}

fn random_fault(rng: &mut SeededRng, disk_kind: StateDiskKind) -> ChaosAction {
    let target = rng.pick(&[
        TargetRole::Leader,
        TargetRole::Leader,
        TargetRole::Leader,
        TargetRole::Follower(0),
        TargetRole::Follower(1),
        TargetRole::Worker,
    ]);
    let storage_fault = if disk_kind == StateDiskKind::SmallTmpfs && target != TargetRole::Worker {
        HostFault::FillDisk
    } else {
        HostFault::PowerOff
    };
    let fault = rng.pick(&[HostFault::KillDaemon, HostFault::FreezeDaemon, HostFault::Partition, storage_fault]);
    // Long faults outlast a leader election and `unhealthy_after`. Short faults heal in the middle of the recovery.
    let duration = match fault {
        HostFault::KillDaemon => Duration::ZERO,
        _ if rng.percent_chance(30) => rng.millis_between(2_000, 4_500),
        _ => rng.millis_between(100, 1_500),
    };
    ChaosAction::InjectFault(fault, target, duration)
}

/// Returns a random subset of the actions that modify a running batch.
fn random_control_actions(rng: &mut SeededRng) -> Vec<ChaosAction> {
    let host = rng.pick(&MANAGER_HOSTS);
    let duration = rng.millis_between(1_500, 3_000);
    let set_slots = ChaosAction::SetSlots(rng.pick(&MANAGER_HOSTS), rng.pick(&[2, 3]));
    let worker_action = rng.pick(&[ChaosAction::AddWorker, ChaosAction::DeclareWorkerDead]);
    let pauses = [None, Some(host)].map(|host| ChaosAction::Pause(host, duration));
    let other_actions =
        [set_slots, ChaosAction::CancelTask, worker_action, ChaosAction::AddLastTask, ChaosAction::RetryFirstTask];
    pauses.into_iter().chain(other_actions).filter(|_| rng.percent_chance(40)).collect()
}

fn random_read_only_action(rng: &mut SeededRng) -> ChaosAction {
    let queries: [&[&str]; 4] = [&["status"], &["logs", "map"], &["logs", "map", "1"], &["logs", "map", "--managers"]];
    if rng.percent_chance(50) {
        ChaosAction::Attach(rng.millis_between(50, 3_000))
    } else {
        ChaosAction::Query(rng.pick(&queries))
    }
}

impl fmt::Display for ChaosSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start_mode = if self.starts_detached { "detached" } else { "in the foreground" };
        writeln!(f, "{} tasks, started {start_mode}, {:?} disks", self.task_count(), self.disk_kind)?;
        writeln!(f, "input: {:?}, files: {:?}", self.input_mode, self.file_mode)?;
        self.steps
            .iter()
            .try_for_each(|step| writeln!(f, "after {} ends: {:?}", step.after_finished_tasks, step.action))
    }
}
