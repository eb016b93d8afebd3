//! Runs and times Titan and other programs as subprocesses, in a temporary directory that is removed on drop.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::memory;

/// Runs the subprocesses of a benchmark, and owns their temporary directory.
#[derive(Debug)]
pub(crate) struct CommandRunner {
    titan_path: PathBuf,
    temp_dir: PathBuf,
    background_processes: BackgroundProcesses,
}

/// The PIDs of running background processes, tracked so that they can be killed if the benchmark is interrupted.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackgroundProcesses(Arc<Mutex<Vec<Pid>>>);

impl BackgroundProcesses {
    pub(crate) fn kill_all(&self) {
        for pid in self.lock().drain(..) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Pid>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The wall time and stdout of a successful process.
#[derive(Debug)]
pub(crate) struct TimedOutput {
    pub(crate) seconds: f64,
    pub(crate) stdout: Vec<u8>,
}

/// The timings and peak memory of a successful process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessStats {
    /// Time until the first byte on stdout, or until exit if there was no output.
    pub(crate) first_byte_seconds: f64,
    /// Time until exit.
    pub(crate) seconds: f64,
    pub(crate) peak_bytes: u64,
}

/// Statistics of a batch that finished or was stopped early.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchStats {
    /// Peak memory of the `titan` process.
    pub(crate) peak_bytes: u64,
    pub(crate) completed_tasks: u64,
}

const READ_BUFFER_BYTES: usize = 256 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl CommandRunner {
    /// Creates a runner with a new temporary directory.
    pub(crate) fn new() -> io::Result<Self> {
        let temp_dir = std::env::temp_dir().join(format!("titan-bench-{}", std::process::id()));
        fs::DirBuilder::new().mode(0o700).create(&temp_dir)?;
        Ok(Self {
            titan_path: titan_platform::executable::path()?,
            temp_dir,
            background_processes: BackgroundProcesses::default(),
        })
    }

    pub(crate) fn temp_dir(&self) -> &Path {
        &self.temp_dir
    }

    /// Runs `titan`, ignoring any cluster file set in the environment.
    pub(crate) fn run_titan(&self, args: &[&str], stdin_text: &str) -> io::Result<TimedOutput> {
        let mut command = Command::new(&self.titan_path);
        command.args(args).env_remove("TITAN_CLUSTER");
        self.run(command, stdin_text)
    }

    /// Runs a batch locally, and returns its output and parsed JSON summary.
    pub(crate) fn run_local_batch(&self, args: &[&str]) -> io::Result<(TimedOutput, Value)> {
        let output = self.run(self.batch_command(&[args, &["--local", "--json"]].concat()), "")?;
        let summary = serde_json::from_slice(&output.stdout).map_err(io::Error::other)?;
        Ok((output, summary))
    }

    /// Runs `command` locally through `titan map`.
    pub(crate) fn run_local_map(&self, command: &[&str], stdin_text: &str) -> io::Result<TimedOutput> {
        self.run(self.batch_command(&[&["map", "--local", "--"], command].concat()), stdin_text)
    }

    /// Runs the program `args[0]` with the remaining arguments.
    pub(crate) fn run_program(&self, args: &[&str], stdin_text: &str) -> io::Result<TimedOutput> {
        let mut command = Command::new(args[0]);
        command.args(&args[1..]);
        self.run(command, stdin_text)
    }

    /// Starts a background process, which runs until [`Self::terminate`] is called.
    pub(crate) fn spawn_background(&self, args: &[&str]) -> io::Result<Child> {
        let mut command = Command::new(args[0]);
        command.args(&args[1..]).current_dir(&self.temp_dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // Hold the lock while spawning, so that a concurrent `kill_all` cannot miss the new process.
        let mut background_pids = self.background_processes.lock();
        let child = command.spawn().map_err(|error| with_program_name(args[0].as_ref(), &error))?;
        background_pids.push(Pid::from_child(&child));
        Ok(child)
    }

    /// Sends SIGTERM to a background process, and SIGKILL if it has not exited within `timeout`.
    pub(crate) fn terminate(&self, child: &mut Child, timeout: Duration) {
        let pid = Pid::from_child(child);
        let _ = kill_process(pid, Signal::TERM);
        let deadline = Instant::now() + timeout;
        while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        // Stop tracking the PID, so that `kill_all` does not signal it later: a reaped process's PID can be reused.
        self.background_processes.lock().retain(|background_pid| *background_pid != pid);
        let _ = child.kill();
        let _ = child.wait();
    }

    pub(crate) fn background_processes(&self) -> BackgroundProcesses {
        self.background_processes.clone()
    }

    /// Runs `titan` until a line on its stderr contains `needle`, and then stops it. Returns the time until that line,
    /// in seconds.
    pub(crate) fn time_until_stderr_contains(&self, args: &[&str], needle: &str) -> io::Result<f64> {
        let start = Instant::now();
        let mut child = self.batch_command(args).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stderr.take().expect("stderr is piped")).lines();
        let mut last_line = String::new();
        let mut record_and_match = |line: String| {
            last_line = line;
            last_line.contains(needle)
        };
        let found_match = lines.by_ref().map_while(Result::ok).any(&mut record_and_match);
        let seconds = start.elapsed().as_secs_f64();
        kill_process(Pid::from_child(&child), Signal::TERM)?;
        // Keep reading stderr, or `titan` could block on a full pipe while shutting down.
        lines.for_each(drop);
        child.wait()?;
        found_match
            .then_some(seconds)
            .ok_or_else(|| io::Error::other(format!("titan {} started no task: {last_line}", args.join(" "))))
    }

    /// Runs a batch until it finishes or `should_stop` returns `true`.
    pub(crate) fn run_batch_until(&self, args: &[&str], should_stop: impl Fn() -> bool) -> io::Result<BatchStats> {
        let mut child =
            self.batch_command(&[args, &["--json"]].concat()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let pid = Pid::from_child(&child);
        let memory_watcher = memory::watch_peak(&child);
        let completed_tasks = thread::scope(|scope| {
            let waiter = scope.spawn(move || Self::wait_for_completed_count(&mut child));
            while !waiter.is_finished() {
                if should_stop() {
                    kill_process(pid, Signal::TERM)?;
                    break;
                }
                thread::sleep(POLL_INTERVAL);
            }
            waiter.join().expect("the waiter thread does not panic")
        })?;
        Ok(BatchStats {
            peak_bytes: memory_watcher.join().expect("the memory watcher does not panic")?,
            completed_tasks,
        })
    }

    /// Waits for `titan` to exit, and returns the number of completed tasks from its JSON summary.
    fn wait_for_completed_count(child: &mut Child) -> io::Result<u64> {
        let mut stdout = Vec::new();
        child.stdout.take().expect("stdout is piped").read_to_end(&mut stdout)?;
        child.wait()?;
        let summary: Value = serde_json::from_slice(&stdout).map_err(io::Error::other)?;
        Ok(summary["tasks"]["completed"].as_u64().unwrap_or(0))
    }

    pub(crate) fn titan_path(&self) -> &Path {
        &self.titan_path
    }

    /// Builds a `titan` command that stores its batch in the temporary directory. `args` starts with the subcommand.
    pub(crate) fn batch_command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.titan_path);
        let (subcommand, rest) = args.split_first().expect("the arguments include a subcommand");
        command.arg(subcommand).arg("--batch-dir").arg(self.batches_dir()).args(rest).env_remove("TITAN_CLUSTER");
        command.current_dir(&self.temp_dir).stdin(Stdio::null());
        command
    }

    fn batches_dir(&self) -> PathBuf {
        self.temp_dir.join("batches")
    }

    /// Returns the path of the batch's journal, assuming that there is at most one batch.
    pub(crate) fn journal_path(&self) -> Option<PathBuf> {
        let batches = fs::read_dir(self.batches_dir()).ok()?.flatten();
        batches.map(|batch| batch.path().join("journal")).find(|journal| journal.exists())
    }

    pub(crate) fn remove_batches(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.batches_dir()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs `command` to completion, reading and discarding its stdout.
    pub(crate) fn run_discarding_output(&self, command: &mut Command) -> io::Result<ProcessStats> {
        let program = command.get_program().to_owned();
        let start = Instant::now();
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let memory_watcher = memory::watch_peak(&child);
        let mut stdout = child.stdout.take().expect("stdout is piped");
        let mut stderr = child.stderr.take();
        // Read stderr on a separate thread, so that the child cannot block on either pipe.
        let stderr_reader = thread::spawn(move || {
            let mut buffer = Vec::new();
            stderr.as_mut().map(|stream| stream.read_to_end(&mut buffer));
            buffer
        });
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut first_byte_delay = None;
        while stdout.read(&mut buffer)? > 0 {
            first_byte_delay.get_or_insert_with(|| start.elapsed());
        }
        let status = child.wait()?;
        let seconds = start.elapsed().as_secs_f64();
        let stderr_bytes = stderr_reader.join().expect("the stderr reader does not panic");
        check_status(&program, status, &stderr_bytes)?;
        let first_byte_seconds = first_byte_delay.map_or(seconds, |delay| delay.as_secs_f64());
        Ok(ProcessStats {
            first_byte_seconds,
            seconds,
            peak_bytes: memory_watcher.join().expect("the memory watcher does not panic")?,
        })
    }

    /// Runs `command` to completion in the temporary directory, and captures its stdout. Fails if `command` fails.
    fn run(&self, mut command: Command, stdin_text: &str) -> io::Result<TimedOutput> {
        let program = command.get_program().to_owned();
        command.current_dir(&self.temp_dir).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let start = Instant::now();
        let mut child = command.spawn().map_err(|error| with_program_name(&program, &error))?;
        let mut stdin_pipe = child.stdin.take().expect("stdin is piped");
        let owned_stdin_text = stdin_text.to_owned();
        // Write stdin on a separate thread, because the input may exceed the pipe's capacity.
        let stdin_writer = std::thread::spawn(move || drop(stdin_pipe.write_all(owned_stdin_text.as_bytes())));
        let output = child.wait_with_output()?;
        let seconds = start.elapsed().as_secs_f64();
        let _ = stdin_writer.join();
        check_status(&program, output.status, &output.stderr)?;
        Ok(TimedOutput { seconds, stdout: output.stdout })
    }
}

impl Drop for CommandRunner {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.temp_dir);
    }
}

/// Converts an unsuccessful exit status into an error that includes the last line of stderr.
fn check_status(program: &OsStr, status: ExitStatus, stderr: &[u8]) -> io::Result<()> {
    if status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(stderr);
    let last_line = stderr.lines().last().unwrap_or("no error output");
    Err(with_program_name(program, &io::Error::other(format!("{status}: {last_line}"))))
}

fn with_program_name(program: &OsStr, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", program.to_string_lossy()))
}
