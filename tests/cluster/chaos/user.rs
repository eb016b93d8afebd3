//! The user of a run: starts, interrupts and collects titan commands, and keeps a transcript of them.

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use titan_tests::scene::Scene;
use titan_tests::test_env::running::send_signal;
use titan_tests::test_env::{Outcome, PATIENCE, Running};
use titan_tests::testbed::{Signal, holds_within, wait_until};

use super::data;
use super::schedule::MANAGERS;
use super::tasks::now;

/// The exit code with which titan reports a bug.
const EXIT_BUG: i32 = 70;
/// The exit code of a foreground process whose batch was detached.
const EXIT_DETACHED: i32 = 1;

/// A titan command that runs in the background.
struct Command {
    name: String,
    process: Running,
}

impl Command {
    fn has_exited(&mut self) -> bool {
        self.process.has_ended()
    }

    fn signal(&mut self, signal: Signal) {
        // After a process has been waited for, its pid may belong to another one.
        if !self.has_exited() {
            send_signal(self.process.pid(), signal);
        }
    }
}

pub(super) struct User<'s> {
    scene: &'s Scene,
    /// The process that runs the batch until it is detached.
    foreground: Option<Command>,
    detach: Option<Command>,
    /// The viewer, and when to interrupt it.
    viewer: Option<(Command, Option<Instant>)>,
    queries: Vec<Command>,
    is_detached: bool,
    /// What the foreground processes have printed, and what the viewers have printed after them.
    foreground_output: String,
    viewer_output: String,
    /// What one more `titan attach` prints once the batch is downloaded.
    replayed_output: String,
    pub(super) transcript: Vec<String>,
}

impl<'s> User<'s> {
    pub(super) fn new(scene: &'s Scene) -> Self {
        Self {
            scene,
            foreground: None,
            detach: None,
            viewer: None,
            queries: Vec::new(),
            is_detached: false,
            foreground_output: String::new(),
            viewer_output: String::new(),
            replayed_output: String::new(),
            transcript: Vec::new(),
        }
    }

    pub(super) fn log(&mut self, text: &str) {
        self.transcript.push(format!("{:.2} {}", now().as_secs_f64(), text.trim_end()));
    }

    pub(super) fn is_detached(&self) -> bool {
        self.is_detached
    }

    pub(super) fn is_detaching(&self) -> bool {
        self.detach.is_some()
    }

    /// True if `titan detach` has said that it waits for the tasks of a host that it cannot take over.
    pub(super) fn detach_waits_for_tasks(&self) -> bool {
        self.detach.as_ref().is_some_and(|detach| detach.process.stderr().contains("cannot take over tasks"))
    }

    /// Runs a command to its end.
    pub(super) fn run(&mut self, arguments: &[&str]) -> Outcome {
        let command = self.spawn(arguments);
        self.collect(command)
    }

    pub(super) fn start_batch(&mut self, arguments: &[&str], stdin: Stdio) {
        let command = self.spawn_with_stdin(arguments, stdin);
        if arguments.contains(&"--detach") {
            self.collect(command).expect(0);
        } else {
            self.foreground = Some(command);
        }
    }

    /// The tasks whose output the user got, whether they read what all viewers printed or only the replay.
    pub(super) fn printed(&self) -> BTreeSet<usize> {
        let [viewed, replayed] = [&self.viewer_output, &self.replayed_output]
            .map(|output| data::printed(&format!("{}{output}", self.foreground_output)));
        &viewed & &replayed
    }

    pub(super) fn start_query(&mut self, arguments: &[&str]) {
        let query = self.spawn(arguments);
        self.queries.push(query);
    }

    pub(super) fn kill_foreground(&mut self) {
        if let Some(mut foreground) = self.foreground.take() {
            foreground.signal(Signal::KILL);
            self.collect_output(foreground);
            // Its last line may be incomplete.
            self.foreground_output.push('\n');
        }
    }

    /// Starts `titan detach`, unless one is running.
    pub(super) fn start_detach(&mut self) {
        if self.detach.is_none() {
            self.detach = Some(self.spawn(&["detach", "--managers", &MANAGERS.join(",")]));
        }
    }

    /// Returns the exit code of `titan detach` if it exits within that time.
    pub(super) fn wait_for_detach(&mut self, timeout: Duration) -> Option<i32> {
        let detach = self.detach.take_if(|detach| holds_within(timeout, || detach.has_exited()))?;
        Some(self.collect(detach).code)
    }

    pub(super) fn kill_detach(&mut self) {
        if let Some(mut detach) = self.detach.take() {
            detach.signal(Signal::KILL);
            self.collect(detach);
        }
    }

    /// Attaches a viewer for that time, unless there is one or the batch is not detached.
    pub(super) fn attach_for(&mut self, duration: Duration) {
        if self.is_detached && self.viewer.is_none() {
            self.viewer = Some((self.spawn(&["attach"]), Some(Instant::now() + duration)));
        }
    }

    /// Attaches a new viewer that stays until the end. This is how a user restarts the daemons of rebooted hosts.
    pub(super) fn reattach(&mut self) {
        self.interrupt_viewer();
        self.viewer = Some((self.spawn(&["attach"]), None));
    }

    /// Collects the commands that have exited, and resumes a batch that nothing runs. The batch must be unfinished.
    pub(super) fn poll(&mut self) {
        if self.viewer.as_ref().is_some_and(|(_, deadline)| deadline.is_some_and(|it| it <= Instant::now())) {
            self.interrupt_viewer();
        }
        self.wait_for_detach(Duration::ZERO);
        if self.is_detached || self.detach.is_some() {
            return;
        }
        if let Some(foreground) = self.foreground.take_if(Command::has_exited) {
            let code = self.collect_output(foreground);
            assert!(self.has_daemon_file(), "the foreground process exited with {code}, but the batch is not detached");
            assert_eq!(code, EXIT_DETACHED, "the exit code of the foreground process");
        }
        if self.foreground.is_none() {
            self.is_detached = self.has_daemon_file();
            if !self.is_detached {
                self.resume();
            }
        }
    }

    /// Waits for all commands, downloads the results, and returns the batch's exit code. The tasks must be free to end.
    pub(super) fn finish(&mut self, is_cancelled: bool) -> Option<i32> {
        self.interrupt_viewer();
        for command in std::mem::take(&mut self.queries).into_iter().chain(self.detach.take()) {
            self.collect(command);
        }
        let foreground_code = self.foreground.take().map(|foreground| self.collect_output(foreground));
        if self.is_detached || self.has_daemon_file() {
            let download = self.run(&["attach"]);
            self.viewer_output += &download.text();
            self.replayed_output = self.run(&["attach"]).text();
            Some(download.code)
        } else if foreground_code.is_none() && !is_cancelled {
            let resumed = self.spawn(&["resume"]);
            Some(self.collect_output(resumed))
        } else {
            foreground_code
        }
    }

    /// Resumes the batch, and waits until the new process owns it. Otherwise the next command could take the batch first.
    fn resume(&mut self) {
        let mut resumed = self.spawn(&["resume"]);
        wait_until(PATIENCE, "the batch is resumed", || {
            resumed.has_exited() || self.scene.status()["pid"] == resumed.process.pid()
        });
        self.foreground = Some(resumed);
    }

    fn interrupt_viewer(&mut self) {
        if let Some((mut viewer, _)) = self.viewer.take() {
            viewer.signal(Signal::INT);
            let output = self.collect(viewer).text();
            self.viewer_output += &output;
        }
    }

    /// True if the batch directory lists the batch's daemons.
    fn has_daemon_file(&self) -> bool {
        let batches = fs::read_dir(self.scene.rig.laptop().state_dir().join("titan/batches"));
        batches.into_iter().flatten().flatten().any(|batch| batch.path().join("deputies.json").exists())
    }

    fn spawn(&mut self, arguments: &[&str]) -> Command {
        self.spawn_with_stdin(arguments, Stdio::null())
    }

    fn spawn_with_stdin(&mut self, arguments: &[&str], stdin: Stdio) -> Command {
        let name = format!("titan {:.40}", arguments.join(" "));
        self.log(&format!("started: {name}"));
        let process = Running::start(self.scene.titan(arguments).stdin(stdin));
        Command { name, process }
    }

    /// Waits for a command. Faults may make it fail, but never crash.
    fn collect(&mut self, command: Command) -> Outcome {
        let outcome = command.process.wait();
        self.log(&format!("exit code {}: {}\n{}", outcome.code, command.name, outcome.stderr));
        assert!(outcome.code != EXIT_BUG && !outcome.stderr.contains("panicked"), "{} crashed", command.name);
        outcome
    }

    /// Waits for a foreground process, and returns its exit code.
    fn collect_output(&mut self, command: Command) -> i32 {
        let outcome = self.collect(command);
        self.foreground_output += &outcome.text();
        outcome.code
    }
}
