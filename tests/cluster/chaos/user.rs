//! Simulates the user of a chaos run, who starts, interrupts and waits for titan commands.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use titan_tests::test_cluster::TestCluster;
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::{ProcessOutput, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, poll_until, wait_until};

use super::data;
use super::schedule::MANAGER_HOSTS;
use super::tasks::now;

/// The exit code of an internal error in titan.
const EXIT_INTERNAL_ERROR: i32 = 70;
/// The exit code of a foreground process whose batch was detached.
const EXIT_DETACHED: i32 = 1;

/// A titan command that has been started and not yet waited for.
struct SpawnedCommand {
    description: String,
    process: TestProcess,
}

impl SpawnedCommand {
    fn has_exited(&mut self) -> bool {
        self.process.has_exited()
    }

    fn send_signal(&mut self, signal: Signal) {
        // Once a process has been reaped, its PID may be reused by another process.
        if !self.has_exited() {
            send_signal(self.process.pid(), signal);
        }
    }
}

/// The titan commands that the user has started, and their output so far.
pub(super) struct SimulatedUser<'cluster> {
    cluster: &'cluster TestCluster,
    /// The `titan map` or `titan resume` process that runs the batch until the batch is detached.
    foreground: Option<SpawnedCommand>,
    /// The running `titan detach` command.
    detach_command: Option<SpawnedCommand>,
    /// The running `titan attach` command (the viewer), and when to interrupt it, if ever.
    viewer: Option<(SpawnedCommand, Option<Instant>)>,
    /// The read-only commands that have been started.
    queries: Vec<SpawnedCommand>,
    /// Whether the batch is known to be detached, which means that it runs on its hosts without a foreground process.
    is_detached: bool,
    /// The concatenated stdout of all foreground processes.
    foreground_output: String,
    /// The concatenated stdout of all viewers.
    viewer_output: String,
    /// The stdout of a final `titan attach`, which replays the batch's output after the results have been downloaded.
    replayed_output: String,
    /// A timestamped log of the run, for the failure report.
    pub(super) transcript: Vec<String>,
}

impl<'cluster> SimulatedUser<'cluster> {
    pub(super) fn new(cluster: &'cluster TestCluster) -> Self {
        Self {
            cluster,
            foreground: None,
            detach_command: None,
            viewer: None,
            queries: Vec::new(),
            is_detached: false,
            foreground_output: String::new(),
            viewer_output: String::new(),
            replayed_output: String::new(),
            transcript: Vec::new(),
        }
    }

    pub(super) fn log(&mut self, message: &str) {
        self.transcript.push(format!("{:.2} {}", now().as_secs_f64(), message.trim_end()));
    }

    pub(super) fn is_detached(&self) -> bool {
        self.is_detached
    }

    pub(super) fn is_detaching(&self) -> bool {
        self.detach_command.is_some()
    }

    /// Returns `true` if `titan detach` has reported that it is waiting for tasks that the detached batch cannot take
    /// over.
    pub(super) fn is_detach_waiting_for_tasks(&self) -> bool {
        self.detach_command.as_ref().is_some_and(|detach| detach.process.stderr().contains("cannot take over tasks"))
    }

    /// Runs titan and waits for it to exit.
    pub(super) fn run_titan(&mut self, args: &[&str]) -> ProcessOutput {
        let command = self.spawn(args);
        self.wait_for_exit(command)
    }

    /// Starts the batch. With `--detach`, waits for titan to exit. Otherwise, titan becomes the foreground process.
    pub(super) fn start_batch(&mut self, args: &[&str], stdin: Stdio) {
        let command = self.spawn_with_stdin(args, stdin);
        if args.contains(&"--detach") {
            self.wait_for_exit(command).assert_exit_code(0);
        } else {
            self.foreground = Some(command);
        }
    }

    /// Returns the tasks whose stdout the user received. A task counts if a foreground process printed its stdout, or
    /// if both a viewer and the final replay did.
    pub(super) fn tasks_with_stdout(&self) -> BTreeSet<usize> {
        let [viewer_tasks, replayed_tasks] = [&self.viewer_output, &self.replayed_output]
            .map(|output| data::parse_printed_tasks(&format!("{}{output}", self.foreground_output)));
        &viewer_tasks & &replayed_tasks
    }

    /// Starts a read-only command without waiting for it.
    pub(super) fn start_query(&mut self, args: &[&str]) {
        let query = self.spawn(args);
        self.queries.push(query);
    }

    pub(super) fn kill_foreground(&mut self) {
        if let Some(mut foreground) = self.foreground.take() {
            foreground.send_signal(Signal::KILL);
            self.wait_for_foreground(foreground);
            // The killed process may have left an incomplete last line.
            self.foreground_output.push('\n');
        }
    }

    /// Starts `titan detach`, unless one is running.
    pub(super) fn start_detach(&mut self) {
        if self.detach_command.is_none() {
            self.detach_command = Some(self.spawn(&["detach", "--managers", &MANAGER_HOSTS.join(",")]));
        }
    }

    /// Waits for `titan detach` and returns its exit code. Returns `None` on timeout, or if no detach is running.
    pub(super) fn wait_for_detach(&mut self, timeout: Duration) -> Option<i32> {
        let detach = self.detach_command.take_if(|detach| poll_until(timeout, || detach.has_exited()))?;
        Some(self.wait_for_exit(detach).exit_code)
    }

    pub(super) fn kill_detach(&mut self) {
        if let Some(mut detach) = self.detach_command.take() {
            detach.send_signal(Signal::KILL);
            self.wait_for_exit(detach);
        }
    }

    /// Attaches a viewer for `duration`. Does nothing if a viewer is already attached or the batch is not detached.
    pub(super) fn attach_for(&mut self, duration: Duration) {
        if self.is_detached && self.viewer.is_none() {
            self.viewer = Some((self.spawn(&["attach"]), Some(Instant::now() + duration)));
        }
    }

    /// Replaces the viewer with one that has no deadline. Attaching also restarts the daemons of rebooted hosts.
    pub(super) fn reattach(&mut self) {
        self.interrupt_viewer();
        self.viewer = Some((self.spawn(&["attach"]), None));
    }

    /// Interrupts the viewer if its deadline has passed, reaps `titan detach` and the foreground process if they have
    /// exited, and resumes the batch if it is neither running nor detached. The batch must be unfinished.
    pub(super) fn poll(&mut self) {
        if self.viewer.as_ref().is_some_and(|(_, deadline)| deadline.is_some_and(|deadline| deadline <= Instant::now()))
        {
            self.interrupt_viewer();
        }
        self.wait_for_detach(Duration::ZERO);
        if self.is_detached || self.detach_command.is_some() {
            return;
        }
        if let Some(foreground) = self.foreground.take_if(SpawnedCommand::has_exited) {
            let exit_code = self.wait_for_foreground(foreground);
            assert!(
                self.has_daemon_list_file(),
                "the foreground process exited with {exit_code}, but the batch is not detached"
            );
            assert_eq!(exit_code, EXIT_DETACHED, "unexpected exit code of the foreground process");
        }
        if self.foreground.is_none() {
            self.is_detached = self.has_daemon_list_file();
            if !self.is_detached {
                self.resume();
            }
        }
    }

    /// Waits for all commands, downloads the results, and returns the batch's exit code. The caller must first unblock
    /// all tasks.
    ///
    /// Returns `None` if the batch was cancelled while it was neither running nor detached.
    pub(super) fn finish(&mut self, is_cancelled: bool) -> Option<i32> {
        self.interrupt_viewer();
        for command in std::mem::take(&mut self.queries).into_iter().chain(self.detach_command.take()) {
            self.wait_for_exit(command);
        }
        let foreground_exit_code = self.foreground.take().map(|foreground| self.wait_for_foreground(foreground));
        if self.is_detached || self.has_daemon_list_file() {
            let download_output = self.run_titan(&["attach"]);
            self.viewer_output += &download_output.stdout_text();
            self.replayed_output = self.run_titan(&["attach"]).stdout_text();
            Some(download_output.exit_code)
        } else if foreground_exit_code.is_none() && !is_cancelled {
            let command = self.spawn(&["resume"]);
            Some(self.wait_for_foreground(command))
        } else {
            foreground_exit_code
        }
    }

    /// Resumes the batch, and waits until the new process owns it. Otherwise, the next command could take over the
    /// batch first.
    fn resume(&mut self) {
        let mut command = self.spawn(&["resume"]);
        wait_until(WAIT_TIMEOUT, "the batch is resumed", || {
            command.has_exited() || self.cluster.batch_status()["pid"] == command.process.pid()
        });
        self.foreground = Some(command);
    }

    fn interrupt_viewer(&mut self) {
        if let Some((mut viewer, _)) = self.viewer.take() {
            viewer.send_signal(Signal::INT);
            let stdout = self.wait_for_exit(viewer).stdout_text();
            self.viewer_output += &stdout;
        }
    }

    /// Returns `true` if the batch directory contains `deputies.json`. That file lists the daemons on the hosts, and
    /// exists only once the batch is detached.
    fn has_daemon_list_file(&self) -> bool {
        let batch_dirs = fs::read_dir(self.cluster.testbed.client().state_dir().join("titan/batches"));
        batch_dirs.into_iter().flatten().flatten().any(|entry| entry.path().join("deputies.json").exists())
    }

    fn spawn(&mut self, args: &[&str]) -> SpawnedCommand {
        self.spawn_with_stdin(args, Stdio::null())
    }

    fn spawn_with_stdin(&mut self, args: &[&str], stdin: Stdio) -> SpawnedCommand {
        let description = format!("titan {:.40}", args.join(" "));
        self.log(&format!("started: {description}"));
        let process = TestProcess::spawn(self.cluster.titan_command(args).stdin(stdin));
        SpawnedCommand { description, process }
    }

    /// Waits for a command and logs its result. A fault may make the command fail, but must never make it crash.
    fn wait_for_exit(&mut self, command: SpawnedCommand) -> ProcessOutput {
        let output = command.process.wait();
        self.log(&format!("exit code {}: {}\n{}", output.exit_code, command.description, output.stderr));
        assert!(
            output.exit_code != EXIT_INTERNAL_ERROR && !output.stderr.contains("panicked"),
            "{} crashed",
            command.description
        );
        output
    }

    /// Waits for a foreground process, stores its stdout, and returns its exit code.
    fn wait_for_foreground(&mut self, command: SpawnedCommand) -> i32 {
        let output = self.wait_for_exit(command);
        self.foreground_output += &output.stdout_text();
        output.exit_code
    }
}
