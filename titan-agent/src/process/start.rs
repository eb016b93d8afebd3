//! Gets an attempt running: spawns its process, or passes its task to an idle persistent worker.

use std::io::PipeReader;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Instant;

use titan_platform::spawn::ProgramSpec;
use titan_proto::command::PROJECT_DIR_ENV;
use titan_proto::message::AttemptOutcome;

use super::attempt::CommandAttempt;
use super::checkpoint::CheckpointThread;
use super::claims::ResourceClaim;
use super::disk_space::DiskSpaceWatch;
use super::environment::TaskEnvironment;
use super::health_check::HealthCheckThread;
use super::memory::MemoryWatch;
use super::outcome::TerminationReason;
use super::resources::ResourceGrant;
use super::spawn::CommandStartError;
use super::stdin_chunk::ChunkWriter;
use super::stop::is_stop_requested;
use super::task_dir::{TaskDirectory, link_read_only_inputs};
use super::task_process::TaskProcess;
use super::tree::TaskProcessTree;
use super::worker::idle::IdleWorker;
use super::worker::pool::WorkerPool;
use super::worker::{WorkerSession, WorkerSettings};
use super::{command, setup, spawn};

/// A running attempt, together with its process and helper threads.
pub(super) struct RunningCommand {
    pub(super) process: TaskProcess,
    /// Set if the process is a persistent worker.
    pub(super) worker: Option<WorkerSession>,
    /// Whether an output pipe has reached EOF since the previous poll.
    pub(super) pipe_just_closed: bool,
    pub(super) started: Instant,
    /// A termination request that has not been acted on yet.
    pub(super) requested_termination: Option<TerminationReason>,
    pub(super) checkpoint_thread: Option<CheckpointThread>,
    pub(super) stdin_writer: Option<ChunkWriter>,
    pub(super) disk_space: DiskSpaceWatch,
    health_checks: Option<HealthCheckThread>,
}

/// Prepares the attempt's environment, resources and task directory, and starts its task.
///
/// The directory is returned through `task_dir`, so that the caller can release it even if spawning fails.
pub(super) fn start_command(
    attempt: &mut CommandAttempt,
    workers: &WorkerPool,
    stop_pipe: &PipeReader,
    task_dir: &mut Option<TaskDirectory>,
) -> Result<RunningCommand, CommandStartError> {
    let mut working_dir = command::resolve_working_dir(attempt)?;
    let mut environment = attempt.task_environment(setup::base_environment(attempt, stop_pipe)?)?;
    link_read_only_inputs(attempt)?;
    let settings = attempt.is_persistent().then(|| WorkerSettings::new(attempt, &environment, working_dir.as_deref()));
    let mut idle_worker = None;
    let resources = attempt.wait_for_resources(|| {
        acquire_resources(attempt, &environment, workers, stop_pipe, || {
            idle_worker = settings.as_ref().and_then(|settings| workers.take(settings, attempt));
            if idle_worker.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    });
    let (claim, resources) = match (resources, idle_worker) {
        (Ok(_), Some(worker)) => return reuse_worker(attempt, &mut environment, workers, worker, task_dir),
        (Ok(resources), None) => resources.expect("only an idle worker replaces the resources"),
        (Err(outcome), worker) => {
            // The attempt was withdrawn, and the worker's directory already has its inputs.
            if let Some(worker) = worker {
                workers.stop(worker);
            }
            return Err(outcome.into());
        }
    };
    resources.set_env_vars(&mut environment);
    if command::uses_scratch_dir(attempt) {
        let path = task_dir.insert(TaskDirectory::prepare(attempt, stop_pipe, || workers.free_directory())?).path();
        attempt.enter_task_dir(path, &mut environment)?;
        working_dir = Some(path.to_owned());
    }
    if attempt.job.spec.environment.is_some() {
        environment.set(
            PROJECT_DIR_ENV,
            std::path::absolute(working_dir.as_deref().unwrap_or(Path::new("."))).unwrap_or_default(),
        );
    }
    let worker = settings.map(WorkerSession::new).transpose().map_err(CommandStartError::ResourceShortage)?;
    if worker.is_some() {
        environment.set_worker_vars(workers.register_start(attempt));
    }
    let preparation = TaskPreparation::new(attempt, working_dir.as_deref())?;
    let (process, stdin_writer) = spawn_process(attempt, &environment, working_dir, worker.as_ref(), claim, resources)?;
    let mut command = RunningCommand { stdin_writer, ..preparation.start(process, worker, task_dir.is_some()) };
    if let Some(service) = &attempt.job.spec.service {
        match HealthCheckThread::start(attempt, service, &environment, command.process.working_dir.as_deref()) {
            Ok(health_checks) => command.health_checks = health_checks,
            Err(outcome) => {
                let message = health_check_error_message(&outcome);
                command.requested_termination = Some(TerminationReason::Unhealthy { message });
            }
        }
    }
    Ok(command)
}

/// Acquires the resources for a new process. Returns `None` if `take_idle_worker` breaks first, which it does once it
/// has found a process that has them.
fn acquire_resources(
    attempt: &CommandAttempt,
    environment: &TaskEnvironment,
    workers: &WorkerPool,
    stop_pipe: &PipeReader,
    mut take_idle_worker: impl FnMut() -> ControlFlow<()>,
) -> Result<Option<(ResourceClaim, ResourceGrant)>, AttemptOutcome> {
    let mut has_worker = take_idle_worker().is_break();
    if has_worker {
        return Ok(None);
    }
    let claim = workers.claim(attempt);
    let on_busy_gpus = || {
        has_worker = take_idle_worker().is_break();
        if has_worker || is_stop_requested(stop_pipe) {
            return ControlFlow::Break(());
        }
        workers.free_gpus();
        ControlFlow::Continue(())
    };
    let grant = attempt.host.resources.acquire(&attempt.job.spec, &attempt.host.name, environment, on_busy_gpus);
    if has_worker { Ok(None) } else { Ok(Some((claim, grant?))) }
}

fn reuse_worker(
    attempt: &mut CommandAttempt,
    environment: &mut TaskEnvironment,
    workers: &WorkerPool,
    mut worker: IdleWorker,
    task_dir: &mut Option<TaskDirectory>,
) -> Result<RunningCommand, CommandStartError> {
    let mut prepare = || {
        if let Some(task_dir) = &worker.task_dir {
            attempt.enter_task_dir(task_dir.path(), environment)?;
        }
        TaskPreparation::new(attempt, worker.process.working_dir.as_deref())
    };
    match prepare() {
        Ok(preparation) => {
            worker.process.resources.reserve_cores_again(&worker.process.tree);
            *task_dir = worker.task_dir.take();
            Ok(preparation.start(worker.process, Some(worker.session), task_dir.is_some()))
        }
        Err(error) => {
            workers.stop(worker);
            Err(error)
        }
    }
}

/// What each task needs before it starts, whether or not its process is new.
struct TaskPreparation {
    disk_space: DiskSpaceWatch,
    checkpoint_thread: Option<CheckpointThread>,
    worker_line: Option<Vec<u8>>,
}

impl TaskPreparation {
    /// The attempt's inputs must be in its directory.
    fn new(attempt: &mut CommandAttempt, working_dir: Option<&Path>) -> Result<Self, CommandStartError> {
        let host = &attempt.host;
        let disk_space = host.disk_space.prepare_start(&host.scratch.evictor, attempt.task, &mut attempt.inputs);
        let worker_line = attempt.command.worker_line.as_ref();
        let worker_line =
            worker_line.map(|line| line.expand(|placeholder| attempt.resolve_placeholder(placeholder))).transpose()?;
        let checkpoint_and_dir = attempt.command.checkpoint.as_ref().zip(working_dir);
        let checkpoint_thread =
            checkpoint_and_dir.map(|(checkpoint, dir)| CheckpointThread::start(attempt, dir, checkpoint));
        let checkpoint_thread = checkpoint_thread.transpose().map_err(CommandStartError::ResourceShortage)?;
        Ok(Self { disk_space, checkpoint_thread, worker_line })
    }

    fn start(self, process: TaskProcess, mut worker: Option<WorkerSession>, has_task_dir: bool) -> RunningCommand {
        let started = Instant::now();
        if let Some((worker, line)) = worker.as_mut().zip(self.worker_line) {
            worker.start_task(line, has_task_dir);
        }
        RunningCommand {
            process,
            worker,
            pipe_just_closed: false,
            started,
            requested_termination: None,
            checkpoint_thread: self.checkpoint_thread,
            stdin_writer: None,
            disk_space: self.disk_space,
            health_checks: None,
        }
    }
}

fn spawn_process(
    attempt: &CommandAttempt,
    environment: &TaskEnvironment,
    working_dir: Option<PathBuf>,
    worker: Option<&WorkerSession>,
    claim: ResourceClaim,
    resources: ResourceGrant,
) -> Result<(TaskProcess, Option<ChunkWriter>), CommandStartError> {
    let args = &attempt.command.args;
    let program = command::build_program(attempt, args, environment, working_dir.as_deref(), false)?;
    // The task inherits this thread's CPU affinity. A pinned thread exits after the attempt, so later attempts are
    // unaffected.
    resources.pin_current_thread();
    // Create the cgroup before spawning. Creating the first task cgroup may move the agent to another cgroup, and a
    // child can join the task's cgroup only if it is spawned after that move.
    let cgroup =
        attempt.host.resources.create_memory_cgroup(attempt.id, attempt.job.spec.memory_bytes, &attempt.host.scratch);
    let try_spawn = |mut program: ProgramSpec<'_>| {
        let (stdin_writer, chunk) = ChunkWriter::start(&attempt.inputs)?.unzip();
        let channel =
            worker.map(WorkerSession::worker_stdin).transpose().map_err(CommandStartError::ResourceShortage)?;
        program.stdin = channel.or(chunk).or(program.stdin);
        program.cgroup_procs = cgroup.as_ref().and_then(|cgroup| cgroup.open_procs().ok());
        spawn::spawn_with_retry(&program, attempt).map(|process| (process, stdin_writer))
    };
    let (root, stdin_writer) = match try_spawn(program) {
        // Like a shell, fall back to `sh` for a script without a shebang line.
        Err(CommandStartError::MissingShebang(_)) => {
            try_spawn(command::build_program(attempt, args, environment, working_dir.as_deref(), true)?)
        }
        result => result,
    }?;
    let cgroup = if root.is_in_cgroup { cgroup } else { None };
    let tree = TaskProcessTree::new(root.pid, environment.process_markers(), cgroup);
    let process = TaskProcess { root, tree, memory: MemoryWatch::default(), working_dir, resources, claim };
    Ok((process, stdin_writer))
}

fn health_check_error_message(outcome: &AttemptOutcome) -> String {
    match outcome {
        AttemptOutcome::Failed { reason, .. } => reason.to_string(),
        _ => "cannot run the health check".to_owned(),
    }
}
