//! Supervises one attempt from its start to its outcome.
//!
//! The attempt's thread forwards the task's output, enforces its timeout and memory limit, and handles stop requests,
//! which arrive through the *stop pipe*. A task is finished when its root process exits. Any leftover processes are
//! then terminated. The task of a persistent worker is finished when the worker reports its status.

use std::io::{self, PipeReader};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use titan_platform::spawn::ExitInfo;
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary, ToManager};
use titan_proto::service::ServiceConfig;

use super::attempt::CommandAttempt;
use super::leftovers::GracePeriod;
use super::memory;
use super::outcome::{CommandRunSummary, TerminationReason, determine_outcome, shares_agents_signal};
use super::output_files::{self, SendOutputsError};
use super::pipes::POLL_INTERVAL;
use super::service::ServiceReplica;
use super::spawn::CommandStartError;
use super::start::{RunningCommand, start_command};
use super::stop::is_stop_requested;
use super::task_dir::{TaskDirectory, UnsentFiles};
use super::worker::idle::IdleWorker;
use super::worker::pool::WorkerPool;
use super::worker::{WorkerExit, WorkerSession};
use crate::attempt_events::AttemptEvent;
use crate::core::AttemptCompletion;
use crate::files::retained;
use crate::suspension::SuspendAwareStopwatch;

/// Polling interval while waiting for leftover processes to exit.
const LEFTOVER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time reserved for sending a task's checkpoint before the host's allocation (such as a Slurm job) expires.
const CHECKPOINT_MARGIN: Duration = Duration::from_secs(60);

/// How a task has stopped running, before its outputs are collected.
struct TaskEnd {
    wall_time: Duration,
    termination: Option<TerminationReason>,
    /// `None` if waiting for the process failed.
    exit_info: Option<ExitInfo>,
    /// False if the attempt was stopped before all of its stdout and stderr was read.
    are_pipes_drained: bool,
    /// Whether the process is a persistent worker that has reported the status and keeps running.
    is_worker_running: bool,
}

/// Runs an attempt to completion.
///
/// # Errors
/// Fails if the host is temporarily out of processes, file descriptors or memory. The task has not started in that
/// case, so the attempt can be requeued.
pub(super) fn run_attempt(attempt: &mut CommandAttempt, workers: &Arc<WorkerPool>) -> io::Result<AttemptCompletion> {
    let Some(stop_pipe) = attempt.stop_handle.open_pipe()? else { return Ok(AttemptCompletion::Cancelled) };
    let result = run_with_stop_pipe(attempt, workers, &stop_pipe);
    attempt.stop_handle.close_pipe();
    attempt.sink.release_held();
    result
}

fn run_with_stop_pipe(
    attempt: &mut CommandAttempt,
    workers: &Arc<WorkerPool>,
    stop_pipe: &PipeReader,
) -> io::Result<AttemptCompletion> {
    if let Some(service) = &attempt.job.spec.service {
        match ServiceReplica::new(service, attempt.task, &attempt.host.name) {
            Ok(replica) => attempt.replica = Some(replica),
            Err(outcome) => return Ok(AttemptCompletion::without_process(outcome)),
        }
    }
    loop {
        let mut task_dir = None;
        let mut command = match start_command(attempt, workers, stop_pipe, &mut task_dir) {
            Ok(command) => command,
            Err(error) => {
                if let Some(task_dir) = task_dir {
                    // Only the files of a completed attempt can cause an error.
                    let _ = task_dir.release(UnsentFiles::Discard);
                }
                return match error {
                    CommandStartError::ResourceShortage(error) => Err(error),
                    CommandStartError::MissingShebang(outcome) | CommandStartError::Failed(outcome) => {
                        Ok(AttemptCompletion::without_process(outcome))
                    }
                };
            }
        };
        let Some(end) = command.supervise(attempt, stop_pipe, task_dir.as_mut()) else {
            // Another worker gets the task. This repeats only while there are idle workers that have exited.
            drop(command);
            if let Some(task_dir) = task_dir {
                task_dir.release_idle();
            }
            continue;
        };
        let is_worker_running = end.is_worker_running;
        let mut completion = command.complete(attempt, stop_pipe, task_dir.as_mut(), end);
        let unsent =
            task_dir.as_mut().map_or(UnsentFiles::Discard, |task_dir| settle_files(attempt, task_dir, &completion));
        let mut retained = match command.worker.take() {
            Some(session) if is_worker_running => {
                command.process.resources.release_cores();
                let worker = IdleWorker {
                    session,
                    process: command.process,
                    task_dir,
                    host: Arc::clone(&attempt.host),
                    reporter: attempt.reporter.clone(),
                };
                release_worker(attempt, workers, worker, unsent)
            }
            _ => {
                drop(command);
                task_dir.map_or(Ok(()), |task_dir| task_dir.release(unsent))
            }
        };
        if let AttemptCompletion::CommandFinished { outcome, streamed_bytes, .. } = &mut completion
            && let AttemptOutcome::Completed(summary) = outcome
        {
            if attempt.host.is_ephemeral {
                retained = retained.and_then(|()| output_files::send_kept(attempt, || is_stop_requested(stop_pipe)));
                let (size_bytes, crc) = attempt.sink.length_and_crc();
                *streamed_bytes += size_bytes - summary.size_bytes;
                *summary = ResultSummary { size_bytes, crc, ..*summary };
            }
            if let Err(error) = retained {
                *outcome = outcome_for_lost_files(*summary, &attempt.host.name, &error);
            }
        }
        return Ok(completion);
    }
}

/// Moves a finished task's files out of its worker's directory, and keeps the worker for the next task if possible.
fn release_worker(
    attempt: &CommandAttempt,
    workers: &Arc<WorkerPool>,
    mut worker: IdleWorker,
    unsent: UnsentFiles,
) -> io::Result<()> {
    let finished = worker.task_dir.as_mut().map_or(Ok(true), |task_dir| task_dir.finish_task(unsent));
    // Files leave a pod only with a result, and they are complete only once the worker has exited.
    if let Some(path) = worker.task_dir.as_ref().and_then(TaskDirectory::file_to_send_after_exit) {
        attempt.warn(format!(
            "a persistent worker is restarted, so that its file {} is not deleted with the pod; if the file is not a \
             result, write it to /tmp or declare the outputs",
            path.display()
        ));
        let task_dir = worker.task_dir.take();
        workers.stop(worker);
        return finished.and(task_dir.map_or(Ok(()), |task_dir| task_dir.release(unsent)));
    }
    if matches!(finished, Ok(true)) && worker.session.is_reusable() {
        workers.put(worker);
    } else {
        workers.stop(worker);
    }
    finished.map(drop)
}

/// Decides which of an attempt's files count as sent, and what happens to the others.
fn settle_files(attempt: &CommandAttempt, task_dir: &mut TaskDirectory, completion: &AttemptCompletion) -> UnsentFiles {
    let AttemptCompletion::CommandFinished { outcome, .. } = completion else { return UnsentFiles::Discard };
    // Treat the files that the manager will not store as unsent.
    let has_sent_only_failure_outputs = std::mem::take(&mut task_dir.has_sent_only_failure_outputs);
    match outcome {
        AttemptOutcome::Completed(_) => {}
        AttemptOutcome::Failed { .. } if has_sent_only_failure_outputs => {}
        _ => task_dir.sent_paths.clear(),
    }
    // Retained files stay on the host so that the user can fetch them later. A service's files are temporary state, so
    // retain them only if the service declares outputs and none were sent.
    let are_files_wanted =
        attempt.replica.is_none() || (!attempt.command.outputs.is_empty() && task_dir.sent_paths.is_empty());
    match outcome {
        _ if !are_files_wanted => UnsentFiles::Discard,
        // Other attempts need the space that this one has filled.
        AttemptOutcome::Failed { cause: FailureCause::CacheEvicted, .. } => UnsentFiles::Discard,
        AttemptOutcome::Completed(_) => UnsentFiles::OfCompletedAttempt,
        _ => UnsentFiles::OfFailedAttempt,
    }
}

/// Returns the outcome of an attempt that has succeeded, but whose only results could not be retained or sent.
fn outcome_for_lost_files(summary: ResultSummary, host_name: &str, error: &io::Error) -> AttemptOutcome {
    if error.kind() == io::ErrorKind::Interrupted {
        return AttemptOutcome::Cancelled;
    }
    let note = retained::full_disk_note();
    let reason = format!("cannot keep the task's files on {host_name}: {error}{note}; declare them as outputs");
    AttemptOutcome::Failed { reason: reason.into(), cause: FailureCause::Task, result: Some(summary) }
}

impl RunningCommand {
    /// Monitors the task until it has finished, and reads the rest of its output. Returns `None` if a persistent worker
    /// has exited without reading the task.
    fn supervise(
        &mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        mut task_dir: Option<&mut TaskDirectory>,
    ) -> Option<TaskEnd> {
        let (mut termination, reported_code) = self.wait_for_task(attempt, stop_pipe, task_dir.as_deref_mut());
        let wall_time = self.started.elapsed();
        if termination.is_none() && attempt.host.is_terminated.load(Ordering::Relaxed) {
            // The signal may have reached the task too, so its exit status means nothing.
            attempt.stop_handle.interrupt();
        }
        attempt.stop_handle.set_exited(true);
        termination = termination.or(attempt.stop_handle.is_interrupted().then_some(TerminationReason::Cancelled));
        if let Some((worker, exit_code)) = self.worker.as_mut().zip(reported_code) {
            let exit_info = Some(worker.finish_task(exit_code, &self.process.tree));
            let are_pipes_drained = self.drain_pipes(attempt, stop_pipe);
            if let Some(task_dir) = task_dir {
                task_dir.scan_with_open_files(&self.process.tree);
            }
            return Some(TaskEnd { wall_time, termination, exit_info, are_pipes_drained, is_worker_running: true });
        }

        let have_all_exited = self.wait_for_leftovers(attempt, stop_pipe, termination.is_none());
        // An attempt whose stdout or stderr is truncated must not count as completed, even if the process succeeded.
        let are_pipes_drained = self.drain_pipes(attempt, stop_pipe);
        let mut unfinished_output = None;
        // Terminate leftover processes before reaping the root, because reaping allows its PID and process group ID to
        // be reused.
        if !have_all_exited {
            if termination.is_none()
                && let Some(program_names) = self.process.tree.format_leftover_names()
            {
                attempt.reporter.report(
                    AttemptEvent::Notice(ToManager::LeftoverProcesses { task: attempt.task, program_names }),
                    true,
                );
            }
            if let (None, Some(task_dir)) = (&termination, task_dir) {
                unfinished_output = output_files::check_leftovers(attempt, task_dir, &self.process.tree).err();
            }
            self.process.tree.terminate_leftovers(Duration::from_millis(attempt.job.spec.kill_after_ms));
        }
        attempt.stop_handle.set_terminating(false);
        let mut exit_info = self.process.root.wait().ok();
        if let Some((worker, exit_info)) = self.worker.as_ref().zip(exit_info.as_mut()) {
            *exit_info = worker.share_of_current_task(*exit_info);
            if termination.is_none() {
                match worker.interpret_exit(*exit_info) {
                    WorkerExit::Finished(task_exit_info) => *exit_info = task_exit_info,
                    WorkerExit::Failed(message) => termination = Some(TerminationReason::IoFailed(message.into())),
                    WorkerExit::TaskUnread => {
                        attempt.stop_handle.set_exited(false);
                        return None;
                    }
                }
            }
        }
        // The exit code of a task that has failed is the better explanation.
        if termination.is_none() && exit_info.is_some_and(|exit_info| exit_info.status.success()) {
            termination = unfinished_output.map(|error| TerminationReason::IoFailed(error.into()));
        }
        Some(TaskEnd { wall_time, termination, exit_info, are_pipes_drained, is_worker_running: false })
    }

    /// Waits until the process exits or a persistent worker reports the task's status, and terminates the process if
    /// that becomes necessary. Returns the reason for the termination, and the status from a worker that keeps running.
    fn wait_for_task(
        &mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        mut task_dir: Option<&mut TaskDirectory>,
    ) -> (Option<TerminationReason>, Option<u8>) {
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
        loop {
            let wake_at = kill_at.or(deadline.as_ref().map(|(deadline, _)| *deadline));
            let has_exited = self.poll_once(attempt, stop_pipe, termination.is_some(), wake_at);
            if termination.is_none()
                && let Some(worker) = &mut self.worker
            {
                worker.advance(attempt, &self.process.tree, task_dir.as_deref_mut());
            }
            if has_exited {
                return (termination, None);
            }
            let now = Instant::now();
            if termination.is_none() {
                deadline = next_deadline(attempt);
                termination = self.check_termination(attempt, deadline.as_ref(), now);
                if termination.is_some() {
                    attempt.stop_handle.set_terminating(true);
                    match &attempt.job.spec.service {
                        Some(service) => self.process.tree.signal_root(stop_signal(service)),
                        None => self.process.tree.terminate(),
                    }
                    kill_at = Some(now + Duration::from_millis(attempt.job.spec.kill_after_ms));
                } else if let Some(Ok(exit_code)) = self.worker.as_ref().and_then(WorkerSession::status) {
                    return (None, Some(*exit_code));
                }
            } else if kill_at.is_some_and(|kill_at| now >= kill_at) {
                self.process.tree.kill();
                kill_at = Some(now + POLL_INTERVAL);
            }
        }
    }

    /// Sends the output files and the checkpoint of a task that has finished, and determines the attempt's outcome.
    fn complete(
        &mut self,
        attempt: &mut CommandAttempt,
        stop_pipe: &PipeReader,
        task_dir: Option<&mut TaskDirectory>,
        TaskEnd { wall_time, mut termination, exit_info, are_pipes_drained, is_worker_running }: TaskEnd,
    ) -> AttemptCompletion {
        let is_interrupted = attempt.stop_handle.is_interrupted()
            || (termination.is_none() && shares_agents_signal(attempt, exit_info.as_ref()));
        termination = if is_interrupted { Some(TerminationReason::Cancelled) } else { termination };
        if !is_worker_running {
            termination =
                termination.or_else(|| memory::detect_oom_kill(attempt, &self.process.tree, exit_info.as_ref()));
        }
        termination = termination
            .or_else(|| Some(TerminationReason::IoFailed(self.stdin_writer.as_ref()?.error_message()?.into())));
        let has_succeeded = match &termination {
            None => exit_info.as_ref().is_some_and(|exit_info| exit_info.status.success()),
            Some(termination) => *termination == TerminationReason::Retired,
        };
        if are_pipes_drained && let Some(task_dir) = task_dir {
            let is_stopped = || is_stop_requested(stop_pipe);
            if has_succeeded && let Err(error) = task_dir.check_read_only_inputs(&attempt.command.outputs) {
                termination = Some(TerminationReason::IoFailed(error.into()));
            } else if has_succeeded {
                match output_files::send(attempt, task_dir, &is_stopped) {
                    Ok(()) => {}
                    Err(SendOutputsError::Failed(error)) => {
                        termination = Some(TerminationReason::IoFailed(error.into()));
                    }
                    Err(SendOutputsError::Stopped) => termination = Some(TerminationReason::Cancelled),
                }
            }
            if termination.as_ref().map_or(!has_succeeded, TerminationReason::is_task_failure) {
                output_files::send_after_failure(attempt, task_dir, &is_stopped);
                task_dir.has_sent_only_failure_outputs = !has_succeeded && !attempt.sink.has_lost_data();
            }
        }
        attempt.inputs.read_only.finish_reading();
        let has_failed_by_itself = match &termination {
            None => !has_succeeded,
            Some(termination) => matches!(termination, TerminationReason::IoFailed(_)),
        };
        let shortage = if has_failed_by_itself && attempt.replica.is_none() {
            attempt.host.disk_space.relieve(&attempt.host.scratch.evictor, attempt.task, &self.disk_space)
        } else {
            None
        };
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
        let mut completion = determine_outcome(
            attempt,
            self.process.working_dir.as_deref(),
            termination.as_ref(),
            &CommandRunSummary { wall_time, checkpoint_summary, exit_info },
        );
        if let (Some(shortage), AttemptCompletion::CommandFinished { outcome, .. }) = (shortage, &mut completion) {
            shortage.explain(outcome, attempt);
        }
        completion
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
        while !self.process.tree.processes.has_exited() {
            if !allow_grace_period {
                return false;
            }
            let now = Instant::now();
            grace_period.observe(self.process.tree.processes.is_busy(), now);
            if grace_period.has_expired(now) || !self.drain_pipes(attempt, stop_pipe) {
                return false;
            }
            std::thread::sleep(LEFTOVER_POLL_INTERVAL);
        }
        true
    }

    /// Returns the reason to terminate the task now, if any: a stop request, an expired deadline, excess memory
    /// usage or a worker's violation of the protocol.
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
        match self.worker.as_ref().and_then(WorkerSession::status) {
            Some(Err(error)) => return Some(TerminationReason::IoFailed(error.to_string().into())),
            // The OOM killer may have killed only a child of the worker. The cgroup would show that to every later task.
            Some(Ok(1..)) if self.process.tree.cgroup.is_some() => {
                return memory::detect_oom_kill(attempt, &self.process.tree, None);
            }
            _ => {}
        }
        self.process.memory.check(attempt, &mut self.process.tree, now)
    }
}

fn stop_signal(service: &ServiceConfig) -> Signal {
    titan_platform::signals::from_linux_number(service.stop_signal).unwrap_or(Signal::TERM)
}

/// Returns the time at which a task with a checkpoint must be stopped, so that the checkpoint is saved before the
/// allocation expires. At most a third of the allocation is reserved for stopping and saving.
fn preemption_deadline(attempt: &CommandAttempt) -> Option<Instant> {
    let (Some((expires_at, allocation_duration)), Some(_)) = (attempt.host.allocation, &attempt.command.checkpoint)
    else {
        return None;
    };
    expires_at.checked_sub(
        (Duration::from_millis(attempt.job.spec.kill_after_ms) + CHECKPOINT_MARGIN).min(allocation_duration / 3),
    )
}
