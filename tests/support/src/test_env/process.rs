//! Spawns child processes, captures their output, and provides assertions on the result.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::WAIT_TIMEOUT;
use crate::testbed::wait::poll_until;
use crate::{failure_report, program};

/// A process that does not exit within this time is considered hung.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A child process, usually titan, whose output is captured in the background. The process is killed on drop.
#[derive(Debug)]
pub struct TestProcess {
    child: Child,
    /// The command's arguments, formatted for the failure report.
    args_label: String,
    stdout: StreamCollector,
    stderr: StreamCollector,
}

/// Reads a stream into a buffer on a background thread.
#[derive(Debug)]
struct StreamCollector {
    bytes: Arc<Mutex<Vec<u8>>>,
    thread: Option<JoinHandle<()>>,
}

impl StreamCollector {
    fn spawn(stream: Option<impl Read + Send + 'static>) -> Self {
        let bytes = Arc::<Mutex<Vec<u8>>>::default();
        let shared_bytes = Arc::clone(&bytes);
        let thread = stream.map(|mut stream| {
            thread::spawn(move || {
                let mut buffer = [0; 64 << 10];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    shared_bytes.lock().expect("mutex poisoned").extend_from_slice(&buffer[..length]);
                }
            })
        });
        Self { bytes, thread }
    }

    fn snapshot(&self) -> Vec<u8> {
        self.bytes.lock().expect("mutex poisoned").clone()
    }

    /// Waits briefly for EOF and returns all bytes read. The wait is bounded because an orphaned process may keep the
    /// stream open.
    fn collect_all(&mut self) -> Vec<u8> {
        if let Some(thread) = &self.thread {
            poll_until(Duration::from_secs(2), || thread.is_finished());
        }
        self.snapshot()
    }
}

impl TestProcess {
    /// Spawns a command and captures its stdout and stderr.
    pub fn spawn(command: &mut Command) -> Self {
        Self::spawn_with_stdout(command, Stdio::piped())
    }

    /// Spawns a command with its stdout redirected to `stdout`, and captures its stderr.
    pub fn spawn_with_stdout(command: &mut Command, stdout: impl Into<Stdio>) -> Self {
        let child = command.stdout(stdout).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let stdout = StreamCollector::spawn(child.stdout.take());
        let stderr = StreamCollector::spawn(child.stderr.take());
        Self { child, args_label: format!("{:?}", command.get_args().collect::<Vec<_>>()), stdout, stderr }
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the stderr captured so far.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&self.stderr.snapshot()).into_owned()
    }

    /// Returns the stdout captured so far.
    pub fn stdout(&self) -> Vec<u8> {
        self.stdout.snapshot()
    }

    /// Waits until stderr contains `text`.
    #[track_caller]
    pub fn wait_for_stderr(&mut self, text: &str) {
        self.wait_for_stderr_count(1, text);
    }

    /// Waits until stderr contains `text` at least `count` times.
    #[track_caller]
    pub fn wait_for_stderr_count(&mut self, count: usize, text: &str) {
        // Check for EOF rather than for exit, because the pipe may still hold unread output after the process exits.
        let is_closed = || self.stderr.thread.as_ref().is_none_or(JoinHandle::is_finished);
        let is_found = || self.stderr().matches(text).count() >= count;
        poll_until(WAIT_TIMEOUT, || is_found() || is_closed());
        assert!(is_found(), "expected '{text}' {count} times in: {}", self.stderr());
    }

    /// Returns `true` if the process has exited.
    pub fn has_exited(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Sends a signal to the process. Panics if the process has already exited.
    #[track_caller]
    pub fn send_signal(&mut self, signal: Signal) {
        assert!(!self.has_exited(), "the process exited before the signal: {}", self.stderr());
        send_signal(self.pid(), signal);
    }

    /// Waits for the process to exit and returns its output.
    #[track_caller]
    pub fn wait(mut self) -> ProcessOutput {
        let has_exited = poll_until(EXIT_TIMEOUT, || self.has_exited());
        assert!(has_exited, "the process did not exit within {EXIT_TIMEOUT:?}: {}", self.stderr());
        let status = self.child.wait().expect("the process has exited");
        let stderr = String::from_utf8_lossy(&self.stderr.collect_all()).into_owned();
        ProcessOutput {
            exit_code: program::exit_code(status),
            signal: status.signal(),
            stdout: self.stdout.collect_all(),
            stderr,
        }
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        failure_report::print_output(&format!("stderr of {}", self.args_label), &self.stderr.snapshot());
    }
}

/// Sends a signal to `pid`. Does nothing if the process has already exited.
pub fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid as i32) {
        let _ = kill_process(pid, signal);
    }
}

/// The exit status and output of a finished process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessOutput {
    /// The exit code as a shell reports it: 128 plus the signal number if a signal killed the process.
    pub exit_code: i32,
    /// The signal that killed the process, if any.
    pub signal: Option<i32>,
    /// The captured stdout.
    pub stdout: Vec<u8>,
    /// The captured stderr.
    pub stderr: String,
}

impl From<Output> for ProcessOutput {
    fn from(output: Output) -> Self {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        Self {
            exit_code: program::exit_code(output.status),
            signal: output.status.signal(),
            stdout: output.stdout,
            stderr,
        }
    }
}

impl ProcessOutput {
    /// Asserts the exit code, and returns `self` for chaining.
    #[track_caller]
    pub fn assert_exit_code(self, expected_code: i32) -> Self {
        assert_eq!(self.exit_code, expected_code, "stdout: {}\nstderr: {}", self.stdout_text(), self.stderr);
        self
    }

    /// Asserts that stderr contains `text`.
    #[track_caller]
    pub fn assert_stderr_contains(&self, text: &str) -> &Self {
        assert!(self.stderr.contains(text), "no '{text}' in: {}", self.stderr);
        self
    }

    /// Asserts that stderr contains `text` exactly `count` times.
    #[track_caller]
    pub fn assert_stderr_count(&self, count: usize, text: &str) -> &Self {
        assert_eq!(self.stderr.matches(text).count(), count, "'{text}' in: {}", self.stderr);
        self
    }

    /// Asserts that stderr does not contain `text`.
    #[track_caller]
    pub fn assert_stderr_excludes(&self, text: &str) -> &Self {
        assert!(!self.stderr.contains(text), "'{text}' in: {}", self.stderr);
        self
    }

    /// Returns stdout as a string, replacing invalid UTF-8.
    pub fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Parses stdout as JSON Lines.
    #[track_caller]
    pub fn json_lines(&self) -> Vec<Value> {
        let parse_line = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        self.stdout_text().lines().map(parse_line).collect()
    }

    /// Asserts that stdout contains exactly one JSON object, and returns it.
    #[track_caller]
    pub fn single_json_object(&self) -> Value {
        let mut objects = self.json_lines();
        assert_eq!(objects.len(), 1, "{}", self.stdout_text());
        objects.remove(0)
    }

    /// Asserts that the last line of stderr reports an interruption and the command to resume. `progress` is the
    /// expected task count, such as `3 of 16`.
    #[track_caller]
    pub fn assert_interrupted(&self, progress: &str) {
        let prefix = format!("interrupted: {progress} done; resume with: titan resume ");
        let batch_id = self.last_stderr_line().strip_prefix(&prefix);
        assert!(batch_id.is_some_and(|batch_id| batch_id.len() == 4), "{}", self.stderr);
    }

    /// Returns the last line of stderr.
    pub fn last_stderr_line(&self) -> &str {
        self.stderr.lines().next_back().unwrap_or_default()
    }
}
