//! Supervises one attempt from spawn to exit.
//!
//! The attempt's thread forwards the task's output, enforces its timeout and memory limit, and handles stop requests,
//! which arrive through the *stop pipe*. A task is finished when its root process exits. Any leftover processes are
//! then terminated.

use std::io::{self, PipeReader, Read};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::io::{ioctl_fionread, read, retry_on_intr};
use rustix::process::Signal;
use titan_platform::spawn::{ProgramSpec, SpawnedProcess};
use titan_proto::capture::CaptureChannel;
use titan_proto::command::PROJECT_DIR_ENV;
use titan_proto::message::{AttemptOutcome, FailureCause, ToManager};
use titan_proto::service::ServiceConfig;

use super::attempt::CommandAttempt;
use super::checkpoint::CheckpointThread;
use super::disk_space::DiskSpaceWatch;
use super::health_check::HealthCheckThread;
use super::leftovers::GracePeriod;
use super::memory::{self, MemoryWatch};
use super::outcome::{CommandRunSummary, TerminationReason, determine_outcome, shares_agents_signal};
use super::output_files::{self, SendOutputsError};
use super::output_sink::MAX_CHUNK_BYTES;
use super::service::ServiceReplica;
use super::spawn::CommandStartError;
use super::stdin_chunk::ChunkWriter;
use super::stop::{ReplicaStopReason, is_stop_requested};
use super::task_dir::TaskDirectory;
use super::tree::TaskProcessTree;
use super::{command, resources, setup, spawn};
use crate::attempt_events::AttemptEvent;
use crate::core::AttemptCompletion;
use crate::poll::wait_readable;
use crate::suspension::SuspendAwareStopwatch;

/// Polling interval for conditions that no file descriptor signals, such as memory usage.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Polling interval while output that spilled to disk is waiting to be forwarded.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to pause reading after one output pipe closes. A process that closes a pipe is usually exiting, and its
/// exit ends the pause immediately.
const PIPE_CLOSE_DELAY: Duration = Duration::from_millis(1);
/// Polling interval while waiting for leftover processes to exit.
const LEFTOVER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time reserved for sending a task's checkpoint before the host's allocation (such as a Slurm job) expires.
const CHECKPOINT_MARGIN: Duration = Duration::from_secs(60);
/// The stream that each of the process's output pipes carries.
const CHANNELS: [CaptureChannel; 2] = [CaptureChannel::Stdout, CaptureChannel::Stderr];

/// Runs an attempt to completion.
///
/// # Errors
/// Fails if the host is temporarily out of processes, file descriptors or memory. The task has not started in that
/// case, so the attempt can be requeued.
pub(super) fn run_attempt(attempt: &mut CommandAttempt) -> io::Result<AttemptCompletion> {
    let Some(stop_pipe) = attempt.stop_handle.open_pipe()? else { return Ok(AttemptCompletion::Cancelled) };
    let result = run_with_stop_pipe(attempt, &stop_pipe);
    attempt.stop_handle.close_pipe();
    result
}

fn run_with_stop_pipe(attempt: &mut CommandAttempt, stop_pipe: &PipeReader) -> io::Result<AttemptCompletion> {
    if let Some(service) = &attempt.job.spec.service {
        match ServiceReplica::new(service, attempt.task, &attempt.host.name) {
            Ok(replica) => attempt.replica = Some(replica),
            Err(outcome) => return Ok(AttemptCompletion::without_process(outcome)),
        }
    }
    let mut task_dir = None;
    let (result, was_spawned) = match start_command(attempt, stop_pipe, &mut task_dir) {
        Ok(running_command) => (Ok(running_command.supervise(attempt, stop_pipe, task_dir.as_mut())), true),
        Err(CommandStartError::ResourceShortage(error)) => (Err(error), false),
        Err(CommandStartError::MissingShebang(outcome) | CommandStartError::Failed(outcome)) => {
            (Ok(AttemptCompletion::without_process(outcome)), false)
        }
    };
    if let Some(mut task_dir) = task_dir {
        // The manager stores only the outputs of a completed attempt, so treat those of any other attempt as unsent.
        if !matches!(result, Ok(AttemptCompletion::CommandFinished { outcome: AttemptOutcome::Completed(_), .. })) {
            task_dir.sent_paths.clear();
        }
        // Retained files stay on the host so that the user can fetch them later. A service's files are temporary state,
        // so retain them only if the service declares outputs and none were sent.
        let should_retain_files =
            attempt.replica.is_none() || (!attempt.command.outputs.is_empty() && task_dir.sent_paths.is_empty());
        // The next attempt needs the space that this one has filled.
        let lacked_space = matches!(
            result,
            Ok(AttemptCompletion::CommandFinished {
                outcome: AttemptOutcome::Failed { cause: FailureCause::CacheEvicted, .. },
                ..
            })
        );
        task_dir.release(attempt, was_spawned && should_retain_files && !lacked_space);
    }
    result
}

/// A spawned command, together with the resources and helper threads that it uses.
struct RunningCommand {
    /// The root process. Its pipes correspond to [`CHANNELS`], and each becomes `None` at EOF.
    process: SpawnedProcess,
    /// Whether an output pipe has reached EOF since the previous poll.
    pipe_just_closed: bool,
    tree: TaskProcessTree,
    started: Instant,
    memory: MemoryWatch,
    /// The task's working directory, or `None` if it inherits the agent's.
    working_dir: Option<PathBuf>,
    /// A termination request that has not been acted on yet.
    requested_termination: Option<TerminationReason>,
    checkpoint_thread: Option<CheckpointThread>,
    stdin_writer: Option<ChunkWriter>,
    disk_space: DiskSpaceWatch,
    _resources: resources::ResourceGrant,
    _health_checks: Option<HealthCheckThread>,
}

/// Prepares the attempt's environment, resources and task directory, and spawns its process.
///
/// The directory is returned through `task_dir`, so that the caller can release it even if spawning fails.
fn start_command(
    attempt: &mut CommandAttempt,
    stop_pipe: &PipeReader,
    task_dir: &mut Option<TaskDirectory>,
) -> Result<RunningCommand, CommandStartError> {
    let mut working_dir = command::resolve_working_dir(attempt)?;
    let mut environment = attempt.task_environment(setup::base_environment(attempt, stop_pipe)?)?;
    let resources = attempt.acquire_resources(&environment, || is_stop_requested(stop_pipe))?;
    resources.set_env_vars(&mut environment);
    if command::uses_scratch_dir(attempt) {
        let path = task_dir.insert(TaskDirectory::prepare(attempt, stop_pipe)?).path();
        attempt.enter_task_dir(path, &mut environment)?;
        working_dir = Some(path.to_owned());
    }
    let host = &attempt.host;
    let disk_space = host.disk_space.prepare_start(&host.scratch.evictor, attempt.task, &mut attempt.inputs);
    let attempt = &*attempt;
    if attempt.job.spec.environment.is_some() {
        environment.set(
            PROJECT_DIR_ENV,
            std::path::absolute(working_dir.as_deref().unwrap_or(Path::new("."))).unwrap_or_default(),
        );
    }
    let checkpoint_and_dir = attempt.command.checkpoint.as_ref().zip(working_dir.as_deref());
    let checkpoint_thread =
        checkpoint_and_dir.map(|(checkpoint, dir)| CheckpointThread::start(attempt, dir, checkpoint));
    let checkpoint_thread = checkpoint_thread.transpose().map_err(CommandStartError::ResourceShortage)?;
    let args = &attempt.command.args;
    let program = command::build_program(attempt, args, &environment, working_dir.as_deref(), false)?;
    // The task inherits this thread's CPU affinity. A pinned thread exits after the attempt, so later attempts are
    // unaffected.
    resources.pin_current_thread();
    // Create the cgroup before spawning. Creating the first task cgroup may move the agent to another cgroup, and a
    // child can join the task's cgroup only if it is spawned after that move.
    let cgroup =
        attempt.host.resources.create_memory_cgroup(attempt.id, attempt.job.spec.memory_bytes, &attempt.host.scratch);
    let try_spawn = |mut program: ProgramSpec<'_>| {
        let (stdin_writer, stdin) = ChunkWriter::start(&attempt.inputs)?.unzip();
        program.stdin = stdin.or(program.stdin);
        program.cgroup_procs = cgroup.as_ref().and_then(|cgroup| cgroup.open_procs().ok());
        spawn::spawn_with_retry(&program, attempt).map(|process| (process, stdin_writer))
    };
    let (process, stdin_writer) = match try_spawn(program) {
        // Like a shell, fall back to `sh` for a script without a shebang line.
        Err(CommandStartError::MissingShebang(_)) => {
            try_spawn(command::build_program(attempt, args, &environment, working_dir.as_deref(), true)?)
        }
        result => result,
    }?;
    let cgroup = cgroup.filter(|_| process.is_in_cgroup);
    let tree = TaskProcessTree::new(process.pid, environment.process_markers(), cgroup);
    let health_checks = match &attempt.job.spec.service {
        Some(service) => HealthCheckThread::start(attempt, service, &environment, working_dir.as_deref()),
        None => Ok(None),
    };
    let (health_checks, requested_termination) = match health_checks {
        Ok(health_checks) => (health_checks, None),
        Err(outcome) => (None, Some(TerminationReason::Unhealthy { message: health_check_error_message(&outcome) })),
    };
    Ok(RunningCommand {
        process,
        pipe_just_closed: false,
        tree,
        started: Instant::now(),
        memory: MemoryWatch::default(),
        working_dir,
        requested_termination,
        checkpoint_thread,
        stdin_writer,
        disk_space,
        _resources: resources,
        _health_checks: health_checks,
    })
}

impl RunningCommand {
    /// Monitors the process until it exits, then terminates leftover processes and sends the output files.
    fn supervise(
        mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        task_dir: Option<&mut TaskDirectory>,
    ) -> AttemptCompletion {
        let timeout_ms = attempt.job.spec.timeout_ms;
        let stopwatch = (timeout_ms > 0).then(SuspendAwareStopwatch::start);
        let next_deadline = |attempt: &CommandAttempt| {
            let timeout_deadline =
                stopwatch.and_then(|stopwatch| stopwatch.deadline_for(Duration::from_millis(timeout_ms)));
            let deadlines = [
                (timeout_deadline, TerminationReason::TimedOut),
                (preemption_deadline(attempt), TerminationReason::Preempted),
            ];
            deadlines
                .into_iter()
                .filter_map(|(deadline, termination)| Some((deadline?, termination)))
                .min_by_key(|(deadline, _)| *deadline)
        };
        let mut deadline = next_deadline(attempt);
        let mut termination = None;
        let mut kill_at = None;
        while !self.poll_once(
            attempt,
            stop_pipe,
            termination.is_some(),
            kill_at.or(deadline.as_ref().map(|(deadline, _)| *deadline)),
        ) {
            let now = Instant::now();
            if termination.is_none() {
                deadline = next_deadline(attempt);
                termination = self.check_termination(attempt, deadline.as_ref(), now);
                if termination.is_some() {
                    match &attempt.job.spec.service {
                        Some(service) => self.tree.signal_root(stop_signal(service)),
                        None => self.tree.terminate(),
                    }
                    kill_at = Some(now + Duration::from_millis(attempt.job.spec.kill_after_ms));
                }
            } else if kill_at.is_some_and(|kill_at| now >= kill_at) {
                self.tree.kill();
                kill_at = Some(now + POLL_INTERVAL);
            }
        }
        let wall_time = self.started.elapsed();
        if termination.is_none() && attempt.host.is_terminated.load(Ordering::Relaxed) {
            // The signal may have reached the task too, so its exit status means nothing.
            attempt.stop_handle.interrupt();
        }
        attempt.stop_handle.mark_exited();
        termination = termination.or(attempt.stop_handle.is_interrupted().then_some(TerminationReason::Cancelled));
        let have_all_exited = self.wait_for_leftovers(attempt, stop_pipe, termination.is_none());
        // An attempt whose stdout or stderr is truncated must not count as completed, even if the process succeeded.
        let are_pipes_drained = self.drain_pipes(attempt, stop_pipe);
        // Terminate leftover processes before reaping the root, because reaping allows its PID and process group ID to
        // be reused.
        if !have_all_exited {
            if termination.is_none()
                && let Some(program_names) = self.tree.format_leftover_names()
            {
                attempt.reporter.report(
                    AttemptEvent::Notice(ToManager::LeftoverProcesses { task: attempt.task, program_names }),
                    true,
                );
            }
            self.tree.terminate_leftovers(Duration::from_millis(attempt.job.spec.kill_after_ms));
        }
        let exit_info = self.process.wait().ok();
        let is_interrupted = attempt.stop_handle.is_interrupted()
            || (termination.is_none() && shares_agents_signal(attempt, exit_info.as_ref()));
        termination = if is_interrupted { Some(TerminationReason::Cancelled) } else { termination };
        termination = termination.or_else(|| memory::detect_oom_kill(attempt, &self.tree, exit_info.as_ref()));
        termination = termination
            .or_else(|| Some(TerminationReason::IoFailed { message: self.stdin_writer.as_ref()?.error_message()? }));
        let has_succeeded = match &termination {
            None => exit_info.as_ref().is_some_and(|exit_info| exit_info.status.success()),
            Some(termination) => *termination == TerminationReason::Retired,
        };
        if are_pipes_drained
            && has_succeeded
            && let Some(task_dir) = task_dir
        {
            match output_files::send(attempt, task_dir, || is_stop_requested(stop_pipe)) {
                Ok(()) => {}
                Err(SendOutputsError::Failed(error)) => {
                    termination = Some(TerminationReason::IoFailed { message: error.to_string() });
                }
                Err(SendOutputsError::Stopped) => termination = Some(TerminationReason::Cancelled),
            }
        }
        let has_failed_by_itself = match &termination {
            None => !has_succeeded,
            Some(termination) => matches!(termination, TerminationReason::IoFailed { .. }),
        };
        let host = &attempt.host;
        if has_failed_by_itself
            && attempt.replica.is_none()
            && host.disk_space.grant_rerun(&host.scratch.evictor, attempt.task, &self.disk_space)
        {
            attempt
                .warn("a task failed on a full disk, so Titan cleared its caches and runs the task again".to_owned());
            termination = Some(TerminationReason::CacheEvicted);
        }
        // An attempt that is already cancelled does not wait for its stdout and stderr to be flushed.
        let was_capture_interrupted = !are_pipes_drained
            || (termination != Some(TerminationReason::Cancelled)
                && !attempt.sink.flush_blocking(|| is_stop_requested(stop_pipe)));
        if was_capture_interrupted {
            termination = Some(TerminationReason::Cancelled);
        } else if attempt.sink.has_lost_data() && termination != Some(TerminationReason::Cancelled) {
            termination = Some(TerminationReason::OutputLost);
        }
        termination = if is_interrupted { Some(TerminationReason::Interrupted) } else { termination };
        let has_failed = !has_succeeded || termination.is_some();
        let checkpoint_summary =
            self.checkpoint_thread.take().map(|thread| thread.finish(has_failed)).unwrap_or_default();
        determine_outcome(
            attempt,
            self.working_dir.as_deref(),
            termination.as_ref(),
            &CommandRunSummary { wall_time, checkpoint_summary, exit_info },
        )
    }

    /// Returns true if all processes of the task have exited. Must be called after the root process has exited.
    ///
    /// If `allow_grace_period` is set, waits briefly for leftover processes and captures their output.
    fn wait_for_leftovers(
        &mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        allow_grace_period: bool,
    ) -> bool {
        let mut grace_period = GracePeriod::new(Instant::now());
        while !self.tree.processes.has_exited() {
            if !allow_grace_period {
                return false;
            }
            let now = Instant::now();
            grace_period.observe(self.tree.processes.is_busy(), now);
            if grace_period.has_expired(now) || !self.drain_pipes(attempt, stop_pipe) {
                return false;
            }
            std::thread::sleep(LEFTOVER_POLL_INTERVAL);
        }
        true
    }

    /// Waits for output, a stop request, the process's exit or `deadline`, and reads any available output. Returns true
    /// if the process has exited.
    fn poll_once(
        &mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        is_terminating: bool,
        deadline: Option<Instant>,
    ) -> bool {
        let time_left = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        let time_left = time_left.min(attempt.host.scratch.evictor.poll());
        // Wait for capacity in the output buffer separately, because there is no file descriptor to poll for it.
        let has_capacity = attempt.sink.poll_capacity(time_left.min(POLL_INTERVAL));
        let timeout = match has_capacity {
            false => Duration::ZERO,
            // Wake up regularly to forward spilled output as capacity becomes available.
            true if !attempt.sink.is_flushed() => time_left.min(BACKLOG_POLL_INTERVAL),
            true if memory::needs_polling(attempt, &self.tree) => time_left.min(POLL_INTERVAL),
            true => time_left,
        };
        let (should_read, timeout) = match std::mem::take(&mut self.pipe_just_closed) {
            true => (false, timeout.min(PIPE_CLOSE_DELAY)),
            false => (has_capacity, timeout),
        };
        let output_fds =
            self.process.pipes.each_ref().map(|pipe| pipe.as_ref().filter(|_| should_read).map(AsFd::as_fd));
        let stop_fd = (!is_terminating).then(|| stop_pipe.as_fd());
        let [has_exited, has_stop_request, is_pipe_readable @ ..] =
            wait_readable([Some(self.process.exit_fd.as_fd()), stop_fd, output_fds[0], output_fds[1]], timeout);
        if has_stop_request {
            self.requested_termination = Some(read_stop_request(stop_pipe, attempt));
        }
        for pipe_index in [0, 1] {
            if is_pipe_readable[pipe_index] {
                self.read_pipe(pipe_index, MAX_CHUNK_BYTES, attempt);
            }
        }
        has_exited
    }

    /// Returns the reason to terminate the task now, if any: a stop request, an expired deadline or excess memory
    /// usage.
    fn check_termination(
        &mut self,
        attempt: &CommandAttempt,
        deadline: Option<&(Instant, TerminationReason)>,
        now: Instant,
    ) -> Option<TerminationReason> {
        if let Some(termination) = self.requested_termination.take() {
            return Some(termination);
        }
        if let Some((_, termination)) = deadline.filter(|(deadline, _)| now >= *deadline) {
            return Some(termination.clone());
        }
        self.memory.check(attempt, &mut self.tree, now)
    }

    /// Reads the data that is currently buffered in the pipes, ignoring anything that leftover processes write later.
    /// Returns false if the attempt was stopped before all data was read.
    fn drain_pipes(&mut self, attempt: &mut CommandAttempt, stop_pipe: &PipeReader) -> bool {
        for pipe_index in [0, 1] {
            let buffered_bytes = self.process.pipes[pipe_index].as_ref().and_then(|pipe| ioctl_fionread(pipe).ok());
            let mut remaining_bytes = buffered_bytes.unwrap_or(0) as usize;
            while remaining_bytes > 0 {
                if !attempt.sink.wait_for_capacity(|| is_stop_requested(stop_pipe)) {
                    return false;
                }
                match self.read_pipe(pipe_index, remaining_bytes, attempt) {
                    0 => break,
                    length => remaining_bytes = remaining_bytes.saturating_sub(length),
                }
            }
        }
        true
    }

    /// Reads up to `max_bytes` from a pipe and forwards the data. Returns the number of bytes read, or closes the pipe
    /// and returns 0 on EOF or an error.
    ///
    /// Never inlined, so that the large buffer occupies the stack only during this call.
    #[inline(never)]
    fn read_pipe(&mut self, pipe_index: usize, max_bytes: usize, attempt: &mut CommandAttempt) -> usize {
        let Some(pipe) = &mut self.process.pipes[pipe_index] else { return 0 };
        // Leave the buffer uninitialized, because zeroing it would take longer than reading the output of a typical
        // task.
        let mut buffer = [MaybeUninit::uninit(); MAX_CHUNK_BYTES];
        let buffer = &mut buffer[..max_bytes.min(MAX_CHUNK_BYTES)];
        let read_result = retry_on_intr(|| {
            let (chunk, _) = read(&*pipe, &mut *buffer)?;
            if CHANNELS[pipe_index] == CaptureChannel::Stderr {
                self.disk_space.on_stderr(chunk);
            }
            if !chunk.is_empty() && !attempt.try_log_replica_output(chunk) {
                attempt.sink.write_record(CHANNELS[pipe_index], chunk);
            }
            Ok(chunk.len())
        });
        match read_result {
            Ok(length @ 1..) => length,
            _ => {
                self.process.pipes[pipe_index] = None;
                self.pipe_just_closed = true;
                0
            }
        }
    }
}

/// Reads from the stop pipe. A byte means that a [`ReplicaStopReason`] is set, and EOF means cancellation.
fn read_stop_request(mut stop_pipe: &PipeReader, attempt: &CommandAttempt) -> TerminationReason {
    let received_byte = stop_pipe.read(&mut [0]).is_ok_and(|length| length > 0);
    match attempt.stop_handle.replica_stop_reason().filter(|_| received_byte) {
        Some(ReplicaStopReason::Retired) => TerminationReason::Retired,
        Some(ReplicaStopReason::Unhealthy(message)) => TerminationReason::Unhealthy { message },
        None => TerminationReason::Cancelled,
    }
}

fn stop_signal(service: &ServiceConfig) -> Signal {
    titan_platform::signals::from_linux_number(service.stop_signal).unwrap_or(Signal::TERM)
}

fn health_check_error_message(outcome: &AttemptOutcome) -> String {
    match outcome {
        AttemptOutcome::Failed { reason, .. } => reason.clone(),
        _ => "cannot run the health check".to_owned(),
    }
}

/// Returns the time at which a task with a checkpoint must be stopped, so that the checkpoint is saved before the
/// allocation expires. At most a third of the allocation is reserved for stopping and saving.
fn preemption_deadline(attempt: &CommandAttempt) -> Option<Instant> {
    let (expires_at, allocation_duration) = attempt.host.allocation.filter(|_| attempt.command.checkpoint.is_some())?;
    expires_at.checked_sub(
        (Duration::from_millis(attempt.job.spec.kill_after_ms) + CHECKPOINT_MARGIN).min(allocation_duration / 3),
    )
}
