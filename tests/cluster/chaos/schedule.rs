//! Generates the schedule of a chaos run as a pure function of a seed. A schedule is a sequence of user actions and
//! faults that the test performs on a running batch.

use std::fmt;
use std::time::Duration;

use titan_random::SeededRng;

/// The hosts that run tasks and, once the batch is detached, also a manager replica each.
pub(super) const MANAGER_HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];
/// The host that only runs tasks.
pub(super) const WORKER_HOST: &str = "delta";
/// Minimum number of tasks that remain after the last step, so that the batch is still running at every step.
const TRAILING_TASK_COUNT: usize = 12;

/// The configuration of a run's batch, and the steps to perform while it is running.
pub(super) struct ChaosSchedule {
    /// How long each task sleeps, in task order.
    pub(super) task_durations: Vec<Duration>,
    /// Whether the batch is started with `--detach`. Otherwise, it runs in a foreground titan process until a step
    /// detaches it.
    pub(super) starts_detached: bool,
    pub(super) state_disk_kind: StateDiskKind,
    pub(super) input_mode: InputMode,
    pub(super) output_file_mode: OutputFileMode,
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
    /// The tasks write no files.
    None,
    /// The files are declared with `-o`.
    Declared,
    /// The files are not declared, and titan downloads them because of `--sync`.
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

/// An action, and the point in the batch's progress at which to perform it.
pub(super) struct ChaosStep {
    /// The number of tasks that must finish before the action is performed.
    pub(super) finished_task_threshold: usize,
    pub(super) action: ChaosAction,
}

/// Something that the test does to a running batch: a fault or a user command.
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
    /// Drains the given host, or pauses the entire batch if the host is `None`. The running tasks stay blocked for the
    /// given duration, and the pause then lasts half as long again.
    Pause(Option<&'static str>, Duration),
    /// Changes the number of slots of the given host.
    SetSlots(&'static str, u32),
    /// Cancels the second-to-last task, which the test keeps from finishing until after the last step.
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

/// A fault on one host. The *daemon* is the process that each host of a detached batch runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostFault {
    KillDaemon,
    /// Suspends the daemon with SIGSTOP.
    FreezeDaemon,
    /// Cuts the host off from the network.
    Partition,
    PowerOff,
    /// Fills the disk that stores the state of the host's manager replica.
    FillDisk,
}

/// The host that a fault affects, identified by its role at the time of the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetRole {
    /// The manager replica that runs the manager.
    Leader,
    /// One of the two manager replicas that are not the leader, by index.
    Follower(usize),
    /// [`WORKER_HOST`].
    Worker,
}

impl ChaosSchedule {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &mut SeededRng::new(seed);
        let task_durations: Vec<Duration> = (0..rng.between(40, 60)).map(|_| rng.millis_between(50, 300)).collect();
        let starts_detached = rng.percent_chance(40);
        let state_disk_kind = if rng.percent_chance(35) { StateDiskKind::SmallTmpfs } else { StateDiskKind::Durable };

        let mut actions = if starts_detached { Vec::new() } else { random_detach_actions(rng, state_disk_kind) };
        for _ in 0..rng.between(3, 5) {
            actions.push(if rng.percent_chance(60) {
                random_fault(rng, state_disk_kind)
            } else {
                random_read_only_action(rng)
            });
        }
        // The control actions come from a separate generator, whose seed is the bitwise complement of `seed`.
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
            ChaosStep { finished_task_threshold: index * tasks_per_step + offset, action }
        };
        let steps = actions.iter().copied().enumerate().map(to_step).collect();
        let input_mode = if actions.contains(&ChaosAction::AddLastTask) {
            InputMode::Values
        } else {
            rng.pick(&[InputMode::Values, InputMode::FileChunks, InputMode::PipeChunks])
        };
        let output_file_mode = rng.pick(&[OutputFileMode::None, OutputFileMode::Declared, OutputFileMode::Synced]);
        Self { task_durations, starts_detached, state_disk_kind, input_mode, output_file_mode, steps }
    }

    pub(super) fn has_action(&self, action: ChaosAction) -> bool {
        self.steps.iter().any(|step| step.action == action)
    }

    pub(super) fn task_count(&self) -> usize {
        self.task_durations.len()
    }
}

/// Returns a sequence of actions that ends with the foreground batch being detached.
fn random_detach_actions(rng: &mut SeededRng, state_disk_kind: StateDiskKind) -> Vec<ChaosAction> {
    let mut actions = Vec::new();
    if rng.percent_chance(20) {
        actions.push(ChaosAction::KillAndResume);
    }
    if rng.percent_chance(30) {
        actions.push(ChaosAction::KillDetach(rng.millis_between(0, 1_000)));
    } else if rng.percent_chance(25) {
        // The fault may make this detach fail. If it succeeds, the detach below is a no-op.
        actions.extend([ChaosAction::StartDetach, random_fault(rng, state_disk_kind)]);
    }
    actions.push(if rng.percent_chance(20) { ChaosAction::KillAndDetach } else { ChaosAction::Detach });
    actions
}

fn random_fault(rng: &mut SeededRng, state_disk_kind: StateDiskKind) -> ChaosAction {
    // The leader is listed three times, so that it gets half of the faults.
    let target = rng.pick(&[
        TargetRole::Leader,
        TargetRole::Leader,
        TargetRole::Leader,
        TargetRole::Follower(0),
        TargetRole::Follower(1),
        TargetRole::Worker,
    ]);
    let fill_disk_or_power_off = if state_disk_kind == StateDiskKind::SmallTmpfs && target != TargetRole::Worker {
        HostFault::FillDisk
    } else {
        HostFault::PowerOff
    };
    let fault =
        rng.pick(&[HostFault::KillDaemon, HostFault::FreezeDaemon, HostFault::Partition, fill_disk_or_power_off]);
    // Long faults can outlast a leader election and the short health timeout. Short faults heal in the middle of the
    // recovery.
    let duration = match fault {
        HostFault::KillDaemon => Duration::ZERO,
        _ if rng.percent_chance(30) => rng.millis_between(2_000, 4_500),
        _ => rng.millis_between(100, 1_500),
    };
    ChaosAction::InjectFault(fault, target, duration)
}

/// Returns a random subset of the control actions, which are the user commands that modify a running batch.
fn random_control_actions(rng: &mut SeededRng) -> Vec<ChaosAction> {
    let drained_host = rng.pick(&MANAGER_HOSTS);
    let pause_duration = rng.millis_between(1_500, 3_000);
    let set_slots = ChaosAction::SetSlots(rng.pick(&MANAGER_HOSTS), rng.pick(&[2, 3]));
    let worker_action = rng.pick(&[ChaosAction::AddWorker, ChaosAction::DeclareWorkerDead]);
    let pauses = [None, Some(drained_host)].map(|host| ChaosAction::Pause(host, pause_duration));
    let other_actions =
        [set_slots, ChaosAction::CancelTask, worker_action, ChaosAction::AddLastTask, ChaosAction::RetryFirstTask];
    let mut actions = Vec::new();
    for action in pauses.into_iter().chain(other_actions) {
        if rng.percent_chance(40) {
            actions.push(action);
        }
    }
    actions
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
        writeln!(f, "{} tasks, started {start_mode}, {:?} disks", self.task_count(), self.state_disk_kind)?;
        writeln!(f, "input: {:?}, files: {:?}", self.input_mode, self.output_file_mode)?;
        self.steps
            .iter()
            .try_for_each(|step| writeln!(f, "after {} ends: {:?}", step.finished_task_threshold, step.action))
    }
}
