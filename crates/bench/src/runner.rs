//! Runs and times Titan and other programs as subprocesses, in a temporary directory that is removed on drop.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::process::ProcessStats;
use crate::{memory, workloads};

/// Runs the subprocesses of a benchmark, and owns their temporary directory.
#[derive(Debug)]
pub(crate) struct CommandRunner {
    titan_path: PathBuf,
    temp_dir: PathBuf,
}

/// Statistics of a batch that finished or was stopped early.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchStats {
    /// Peak memory of the `titan` process.
    pub(crate) peak_bytes: u64,
    pub(crate) completed_tasks: u64,
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl CommandRunner {
    /// Creates a runner with a new temporary directory.
    pub(crate) fn new() -> io::Result<Self> {
        let temp_dir = std::env::temp_dir().join(format!("titan-bench-{}", std::process::id()));
        fs::DirBuilder::new().mode(0o700).create(&temp_dir)?;
        Ok(Self { titan_path: titan_platform::executable::path()?, temp_dir })
    }

    pub(crate) fn temp_dir(&self) -> &Path {
        &self.temp_dir
    }

    /// Runs one of the [`workloads`] on the local machine.
    pub(crate) fn run_workload(&self, workload: &str, stdin_text: &str) -> io::Result<ProcessStats> {
        self.run(self.workload_command(&workloads::local(workload)), stdin_text)
    }

    /// Runs the program `args[0]` with the remaining arguments.
    pub(crate) fn run_program(&self, args: &[&str], stdin_text: &str) -> io::Result<ProcessStats> {
        let mut command = Command::new(args[0]);
        command.args(&args[1..]);
        self.run(command, stdin_text)
    }

    /// Runs `titan` until a line on its stderr contains `needle`, and then stops it. Returns the time until that line,
    /// in seconds.
    pub(crate) fn time_until_stderr_contains(&self, workload: &str, needle: &str) -> io::Result<f64> {
        let start = Instant::now();
        let mut child = self.workload_command(workload).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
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
        for _line in lines {}
        child.wait()?;
        if !found_match {
            return Err(io::Error::other(format!("titan {workload} started no task: {last_line}")));
        }
        Ok(seconds)
    }

    /// Runs a batch until it finishes or `should_stop` returns `true`.
    pub(crate) fn run_batch_until(&self, workload: &str, should_stop: impl Fn() -> bool) -> io::Result<BatchStats> {
        let mut child =
            self.workload_command(workload).arg("--json").stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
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

    fn workload_command(&self, workload: &str) -> Command {
        self.batch_command(&workload.split(' ').collect::<Vec<_>>())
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

    /// Runs `command` to completion in the temporary directory.
    fn run(&self, mut command: Command, stdin_text: &str) -> io::Result<ProcessStats> {
        let stdin_path = self.temp_dir.join("stdin");
        fs::write(&stdin_path, stdin_text)?;
        ProcessStats::measure(command.current_dir(&self.temp_dir).stdin(File::open(stdin_path)?))
    }
}

impl Drop for CommandRunner {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.temp_dir);
    }
}
