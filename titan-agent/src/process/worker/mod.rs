//! Persistent workers: processes that run many tasks of a job, one after another.
//!
//! An attempt takes an idle worker from the [`pool`] or starts one, and supervises it like any other process. The
//! attempt finishes when the worker writes a status to its [`channel`]. A worker that has to be terminated is not reused.
//!
//! Workers do not belong to slots, so that a few tasks at a time need only a few workers.

mod channel;
pub(super) mod idle;
pub(super) mod pool;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use titan_platform::ProcessUsage;
use titan_platform::spawn::ExitInfo;
use titan_proto::command::{CommandArg, CommandJob};
use titan_proto::id::JobId;

use super::attempt::CommandAttempt;
use super::environment::TaskEnvironment;
use super::task_dir::TaskDirectory;
use super::tree::TaskProcessTree;
use channel::{ProtocolError, WorkerChannel};

/// The range of the interval at which a new worker is checked for having read from its stdin.
const MIN_START_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which a worker is checked for waiting for another task without having reported a status.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The resolution of CPU times. Measuring more often would only slow down short tasks.
const USAGE_INTERVAL: Duration = Duration::from_millis(10);

/// What a worker is started with. It runs only the tasks that would start it in the same way.
#[derive(Debug, PartialEq)]
pub(super) struct WorkerSettings {
    job_id: JobId,
    job: CommandJob,
    args: Vec<CommandArg>,
    variables: BTreeMap<OsString, OsString>,
    working_dir: Option<PathBuf>,
}

impl WorkerSettings {
    pub(super) fn new(attempt: &CommandAttempt, environment: &TaskEnvironment, working_dir: Option<&Path>) -> Self {
        Self {
            job_id: attempt.task.job,
            // The timeout applies to a task instead of the process.
            job: CommandJob { timeout_ms: 0, ..attempt.job.spec.clone() },
            args: attempt.command.args.clone(),
            variables: environment.overrides().clone(),
            working_dir: working_dir.map(Path::to_owned),
        }
    }
}

/// The agent's side of the conversation with one worker.
pub(super) struct WorkerSession {
    settings: WorkerSettings,
    channel: WorkerChannel,
    phase: TaskPhase,
    /// The number of tasks whose status the worker has reported.
    finished_count: u64,
    has_failed_task: bool,
    /// False if the files from the worker's start cannot be distinguished from those of its first task.
    is_reusable: bool,
    /// The usage when it was last measured, and the time of that measurement.
    usage: (ProcessUsage, Instant),
}

/// How far a worker is with its current task.
enum TaskPhase {
    /// The line was sent without its newline. Once a new worker has read that much, it has finished starting, and
    /// cannot have started the task. The files that exist at that moment are therefore its own.
    Starting {
        since: Instant,
    },
    Running {
        line_bytes: usize,
        check_stall_at: Instant,
    },
    Answered(Result<u8, ProtocolError>),
}

/// What the exit of a worker's process means for its task.
pub(super) enum WorkerExit {
    /// The task has finished with this status.
    Finished(ExitInfo),
    /// The task has failed with this message, whatever the exit status is.
    Failed(String),
    /// The worker has exited after an earlier task, without reading this one.
    TaskUnread,
}

impl WorkerSession {
    pub(super) fn new(settings: WorkerSettings) -> io::Result<Self> {
        let now = Instant::now();
        Ok(Self {
            settings,
            channel: WorkerChannel::new()?,
            phase: TaskPhase::Starting { since: now },
            finished_count: 0,
            has_failed_task: false,
            is_reusable: true,
            usage: (ProcessUsage::default(), now),
        })
    }

    pub(super) fn worker_stdin(&self) -> io::Result<File> {
        self.channel.worker_stdin()
    }

    pub(super) fn is_reusable(&self) -> bool {
        self.is_reusable
    }

    /// Sends a task, whose `line` has no newline.
    pub(super) fn start_task(&mut self, mut line: Vec<u8>, has_task_dir: bool) {
        if has_task_dir && self.finished_count == 0 {
            if !line.is_empty() {
                return self.channel.send(&line);
            }
            self.is_reusable = false;
        }
        line.push(b'\n');
        self.finish_line(&line);
    }

    fn finish_line(&mut self, bytes: &[u8]) {
        self.channel.send(bytes);
        self.phase =
            TaskPhase::Running { line_bytes: bytes.len(), check_stall_at: Instant::now() + STALL_CHECK_INTERVAL };
    }

    /// Returns what to wait for before the next call to [`Self::advance`], and for how long at most.
    pub(super) fn wait_condition(&self) -> ((BorrowedFd<'_>, PollFlags), Duration) {
        let timeout = match self.phase {
            // The delay stays small in relation to the time that the start takes.
            TaskPhase::Starting { since } => {
                (since.elapsed() / 10).clamp(MIN_START_POLL_INTERVAL, MAX_START_POLL_INTERVAL)
            }
            TaskPhase::Running { .. } | TaskPhase::Answered(_) => STALL_CHECK_INTERVAL,
        };
        (self.channel.poll_entry(), timeout)
    }

    /// Sends more of the task, and reads the status if it has arrived.
    pub(super) fn advance(
        &mut self,
        attempt: &CommandAttempt,
        tree: &TaskProcessTree,
        task_dir: Option<&mut TaskDirectory>,
    ) {
        self.channel.flush();
        match (self.channel.read_status(), &mut self.phase) {
            (Some(Ok(_)), TaskPhase::Starting { .. }) => {
                self.phase = TaskPhase::Answered(Err(ProtocolError::EarlyStatus));
            }
            (Some(status), _) => self.phase = TaskPhase::Answered(status),
            (None, TaskPhase::Starting { .. }) if self.channel.unread_bytes() == 0 => {
                if let Some(task_dir) = task_dir {
                    task_dir.adopt_start_files(tree);
                }
                self.finish_line(b"\n");
            }
            (None, TaskPhase::Running { check_stall_at, .. }) if Instant::now() >= *check_stall_at => {
                *check_stall_at = Instant::now() + STALL_CHECK_INTERVAL;
                self.warn_if_stalled(attempt, tree);
            }
            (None, _) => {}
        }
    }

    /// Only warns, because another thread of the worker may be running the task.
    fn warn_if_stalled(&mut self, attempt: &CommandAttempt, tree: &TaskProcessTree) {
        let is_reading = self.channel.worker_stdin_inode().is_some_and(|inode| tree.processes.is_reading_stdin(inode));
        if !is_reading || tree.processes.is_busy() {
            return;
        }
        // The worker may just have written its status.
        match self.channel.read_status() {
            Some(status) => self.phase = TaskPhase::Answered(status),
            None => attempt.warn(
                "a persistent worker is reading stdin again without having reported its task's status; it must read one \
                 line at a time, end each task with 'echo $? >&0', and run its programs with '</dev/null'"
                    .to_owned(),
            ),
        }
    }

    /// Returns the worker's reply to its current task, if it has arrived.
    pub(super) fn status(&self) -> Option<&Result<u8, ProtocolError>> {
        if let TaskPhase::Answered(status) = &self.phase { Some(status) } else { None }
    }

    /// Records that the worker has reported `exit_code` and keeps running. Returns what the task has used.
    pub(super) fn finish_task(&mut self, exit_code: u8, tree: &TaskProcessTree) -> ExitInfo {
        let (previous_usage, measured_at) = self.usage;
        if self.finished_count == 0 || measured_at.elapsed() >= USAGE_INTERVAL {
            self.usage = (tree.processes.usage(), Instant::now());
        }
        self.finished_count += 1;
        self.has_failed_task |= exit_code != 0;
        let (usage, _) = self.usage;
        ExitInfo {
            status: to_exit_status(exit_code),
            cpu_time: usage.cpu_time.saturating_sub(previous_usage.cpu_time),
            max_rss_bytes: usage.max_rss_bytes,
        }
    }

    /// Leaves the CPU time of the earlier tasks out of what the worker's process has used.
    pub(super) fn share_of_current_task(&self, exit_info: ExitInfo) -> ExitInfo {
        ExitInfo { cpu_time: exit_info.cpu_time.saturating_sub(self.usage.0.cpu_time), ..exit_info }
    }

    /// Interprets the exit of a worker that the agent has not terminated.
    pub(super) fn interpret_exit(&self, exit_info: ExitInfo) -> WorkerExit {
        match &self.phase {
            TaskPhase::Answered(Ok(code)) => {
                WorkerExit::Finished(ExitInfo { status: to_exit_status(*code), ..exit_info })
            }
            TaskPhase::Answered(Err(error)) => WorkerExit::Failed(error.to_string()),
            TaskPhase::Running { line_bytes, .. }
                if self.finished_count > 0 && self.channel.unread_bytes() == *line_bytes =>
            {
                WorkerExit::TaskUnread
            }
            _ if exit_info.status.success() => WorkerExit::Failed(
                "the worker exited without reporting the task's status (write it to stdin, as in 'echo $? >&0')"
                    .to_owned(),
            ),
            _ => WorkerExit::Finished(exit_info),
        }
    }
}

fn to_exit_status(exit_code: u8) -> ExitStatus {
    ExitStatus::from_raw(i32::from(exit_code) << 8)
}
