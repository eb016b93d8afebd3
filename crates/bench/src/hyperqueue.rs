//! Runs HyperQueue, another task scheduler, for comparison with Titan. The setup is typical: a server with a journal,
//! and one worker that uses all local cores.

use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use titan_platform::programs::program_exists;

use crate::runner::{CommandRunner, TimedOutput};

const HQ_PROGRAM: &str = "hq";
/// How long HyperQueue may take to start or to shut down.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn is_installed() -> bool {
    program_exists(HQ_PROGRAM)
}

/// A running HyperQueue server and worker. Both are stopped on drop.
pub(crate) struct HyperQueue<'r> {
    runner: &'r CommandRunner,
    /// The `--server-dir` through which the worker and clients find the server.
    server_dir: PathBuf,
    server: Child,
    worker: Option<Child>,
}

impl<'r> HyperQueue<'r> {
    /// Starts a server and a worker, and waits until both are ready.
    pub(crate) fn start(runner: &'r CommandRunner) -> io::Result<Self> {
        let server_dir = runner.temp_dir().join("hyperqueue");
        fs::create_dir(&server_dir)?;
        let server_dir_arg = server_dir.to_string_lossy().into_owned();
        let journal_path = server_dir.join("journal").to_string_lossy().into_owned();
        let server_args = [
            HQ_PROGRAM,
            "--server-dir",
            &server_dir_arg,
            "server",
            "start",
            "--host",
            "localhost",
            "--journal",
            &journal_path,
        ];
        let mut hyperqueue = Self { runner, server_dir, server: runner.spawn_background(&server_args)?, worker: None };
        hyperqueue.wait_until_ready("server", &["server", "info"], "Server")?;
        hyperqueue.worker =
            Some(runner.spawn_background(&[HQ_PROGRAM, "--server-dir", &server_dir_arg, "worker", "start"])?);
        hyperqueue.wait_until_ready("worker", &["worker", "list"], "RUNNING")?;
        Ok(hyperqueue)
    }

    /// Submits an array of `task_count` tasks, numbered from 1, that each run `command`.
    pub(crate) fn submit_array(&self, options: &[&str], task_count: u32, command: &[&str]) -> io::Result<TimedOutput> {
        let array_range = format!("1-{task_count}");
        self.run_client(&[&["submit", "--array", &array_range], options, &["--"], command].concat())
    }

    pub(crate) fn submit_and_wait(&self, command: &[&str]) -> io::Result<TimedOutput> {
        self.run_client(&[&["submit", "--wait", "--"], command].concat())
    }

    /// Returns the server's peak memory so far.
    pub(crate) fn server_peak_bytes(&self) -> io::Result<u64> {
        let peak = titan_platform::tree::peak_resident_bytes(rustix::process::Pid::from_child(&self.server))?;
        peak.ok_or_else(|| io::Error::other("the HyperQueue server has exited"))
    }

    fn run_client(&self, args: &[&str]) -> io::Result<TimedOutput> {
        let server_dir = self.server_dir.to_string_lossy();
        self.runner.run_program(&[&[HQ_PROGRAM, "--server-dir", &server_dir], args].concat(), "")
    }

    /// Runs `hq` with `args` repeatedly until its output contains `needle`. `component` is used in the timeout error.
    fn wait_until_ready(&self, component: &str, args: &[&str], needle: &str) -> io::Result<()> {
        let deadline = Instant::now() + START_STOP_TIMEOUT;
        loop {
            let stdout = self.run_client(args).map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
            match stdout {
                Ok(stdout) if stdout.contains(needle) => return Ok(()),
                _ if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
                _ => return Err(io::Error::other(format!("the HyperQueue {component} did not start"))),
            }
        }
    }
}

impl Drop for HyperQueue<'_> {
    fn drop(&mut self) {
        // Stop the worker first, so that it does not try to reach a server that has exited.
        for child in self.worker.iter_mut().chain([&mut self.server]) {
            self.runner.terminate(child, START_STOP_TIMEOUT);
        }
        let _ = fs::remove_dir_all(&self.server_dir);
    }
}
