//! Runs a batch with JSON progress output, and collects its events, summary and image.

use super::events::StderrEventLog;
use super::reference_image;
use crate::testbed::{Signal, poll_until};
use rustix::process::{Pid, kill_process};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Timeout for all waits. Most take a few seconds, and the margin is for heavily loaded machines.
const BATCH_WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A titan process that is running a batch. The process is killed on drop.
pub struct BatchProcess {
    child: Child,
    output_path: PathBuf,
    events: Arc<Mutex<StderrEventLog>>,
    stderr_reader: Option<JoinHandle<()>>,
    stdout_reader: Option<JoinHandle<Vec<u8>>>,
    /// Files that blocked tasks wait for. [`finish`](Self::finish) creates them.
    gate_files: Vec<PathBuf>,
}

/// The result of a [`BatchProcess`] that has exited.
pub struct BatchProcessOutput {
    /// The exit status of the process.
    pub status: ExitStatus,
    /// All events that titan reported.
    pub events: StderrEventLog,
    /// The JSON summary on the last line of stdout, or `null` if there is none.
    pub summary: Value,
    /// The contents of the output file, if it exists. For a render, this is the PNG image.
    pub image: Option<Vec<u8>>,
}

impl BatchProcess {
    /// Spawns titan with JSON events on stderr and a JSON summary on stdout. `output_path` is where `command` writes
    /// its result.
    pub fn spawn(command: Command, output_path: PathBuf) -> Self {
        Self::spawn_with_stdin(command, output_path, Stdio::null())
    }

    /// Like [`spawn`](Self::spawn), but with the given stdin.
    pub fn spawn_with_stdin(mut command: Command, output_path: PathBuf, stdin: Stdio) -> Self {
        command.args(["--progress", "json", "--json"]);
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("failed to spawn titan");
        let events = Arc::new(Mutex::new(StderrEventLog::default()));
        let stderr_reader = child.stderr.take().map(|stream| {
            let events = Arc::clone(&events);
            thread::spawn(move || {
                for line in BufReader::new(stream).split(b'\n').map_while(Result::ok) {
                    lock(&events).push_line(&String::from_utf8_lossy(&line));
                }
            })
        });
        let stdout_reader = child.stdout.take().map(|mut stream| {
            thread::spawn(move || {
                let mut bytes = Vec::new();
                let _ = stream.read_to_end(&mut bytes);
                bytes
            })
        });
        Self { child, output_path, events, stderr_reader, stdout_reader, gate_files: Vec::new() }
    }

    /// Sets the files that [`finish`](Self::finish) creates to unblock the hosts' tasks. See
    /// [`BLOCK_UNTIL_FINISH`](super::BLOCK_UNTIL_FINISH).
    #[must_use]
    pub(super) fn with_gate_files(mut self, files: Vec<PathBuf>) -> Self {
        self.gate_files = files;
        self
    }

    /// Returns the events reported so far.
    pub fn events(&self) -> StderrEventLog {
        lock(&self.events).clone()
    }

    /// Waits until the events reported so far satisfy `condition`.
    #[track_caller]
    pub fn wait_for_events(&mut self, description: &str, condition: impl Fn(&StderrEventLog) -> bool) {
        drop(self.wait_and_capture_events(description, condition));
    }

    /// Like [`wait_for_events`](Self::wait_for_events), but returns the events that satisfied `condition`.
    #[track_caller]
    pub fn wait_and_capture_events(
        &mut self,
        description: &str,
        condition: impl Fn(&StderrEventLog) -> bool,
    ) -> StderrEventLog {
        let mut has_exited = false;
        let mut matching_events = None;
        poll_until(BATCH_WAIT_TIMEOUT, || {
            // Check for EOF rather than for exit, because the pipe may still hold unread events after the process
            // exits.
            let is_stderr_closed = self.stderr_reader.as_ref().is_none_or(JoinHandle::is_finished);
            let events = lock(&self.events);
            matching_events = condition(&events).then(|| events.clone());
            has_exited = is_stderr_closed && matching_events.is_none();
            matching_events.is_some() || has_exited
        });
        let failure = if has_exited { "exited" } else { "timed out" };
        matching_events
            .unwrap_or_else(|| panic!("titan {failure} while waiting until {description}:\n{}", self.events()))
    }

    /// Waits until each of the named hosts has completed some tiles (the tasks of a render) and is running others.
    #[track_caller]
    pub fn wait_until_midway(&mut self, host_names: &[&str]) {
        let description = format!("some tiles are COMPLETED and some RUNNING on {}", host_names.join(", "));
        self.wait_for_events(&description, |events| host_names.iter().all(|name| events.is_midway_on(name)));
    }

    /// Sends a signal to titan. Panics if titan has already exited.
    #[track_caller]
    pub fn send_signal(&mut self, signal: Signal) {
        assert!(!self.has_exited(), "titan exited before the signal:\n{}", self.events());
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("the child has not been reaped yet");
    }

    /// Creates the gate files, if any, to unblock the tasks. Then waits for titan to exit.
    #[track_caller]
    pub fn finish(mut self) -> BatchProcessOutput {
        for file in &self.gate_files {
            fs::write(file, "").expect("the testbed directory is writable");
        }
        let has_exited = poll_until(BATCH_WAIT_TIMEOUT, || self.has_exited());
        assert!(has_exited, "titan did not exit:\n{}", self.events());
        let status = self.child.wait().expect("failed to wait for titan");
        if let Some(reader) = self.stderr_reader.take() {
            let _ = reader.join();
        }
        let stdout = self.stdout_reader.take().and_then(|reader| reader.join().ok()).unwrap_or_default();
        let last_line = stdout.split(|byte| *byte == b'\n').rfind(|line| !line.is_empty()).unwrap_or_default();
        let summary = serde_json::from_slice(last_line).unwrap_or_default();
        BatchProcessOutput { status, events: self.events(), summary, image: fs::read(&self.output_path).ok() }
    }

    /// Returns `true` if titan has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("failed to wait for titan").is_some()
    }
}

impl Drop for BatchProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        crate::failure_report::print_output("stderr of titan", self.events().to_string().as_bytes());
    }
}

impl BatchProcessOutput {
    /// Asserts the exit code.
    #[track_caller]
    pub fn assert_exit_code(&self, expected_code: i32) -> &Self {
        let signal = self.status.signal();
        assert_eq!(
            crate::program::exit_code(self.status),
            expected_code,
            "signal {signal:?}, summary {}\n{}",
            self.summary,
            self.events
        );
        self
    }

    /// Asserts that titan rendered the [`reference_image`]: the exit code is 0, each tile completed exactly once, and
    /// the image is identical to a local render.
    #[track_caller]
    pub fn assert_render_succeeded(&self) -> &Self {
        self.assert_exit_code(0);
        let mut completed = self.events.completed_tasks();
        completed.sort_unstable();
        assert!(completed.iter().copied().eq(0..reference_image::TILE_COUNT as u64), "{completed:?}\n{}", self.events);
        assert!(
            self.image.as_deref() == Some(reference_image::expected_png()),
            "the image differs from a local render:\n{}",
            self.events
        );
        self
    }

    /// Returns the summary's entry for the host `name`.
    #[track_caller]
    pub fn host_summary(&self, name: &str) -> &Value {
        let hosts = self.summary["hosts"].as_array();
        let entry = hosts.and_then(|hosts| hosts.iter().find(|host| host["host"] == name));
        entry.unwrap_or_else(|| panic!("no host {name} in the summary {}\n{}", self.summary, self.events))
    }

    /// Returns the summary's explanation of why the host `name` was unavailable, formatted as `REASON; HINT`.
    #[track_caller]
    pub fn host_error(&self, name: &str) -> String {
        let host = self.host_summary(name);
        format!("{}; {}", host["reason"].as_str().unwrap_or_default(), host["hint"].as_str().unwrap_or_default())
    }
}

fn lock(events: &Mutex<StderrEventLog>) -> MutexGuard<'_, StderrEventLog> {
    events.lock().unwrap_or_else(PoisonError::into_inner)
}
