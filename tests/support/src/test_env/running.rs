//! A running titan: its output so far, signals to it, and how it ended.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::PATIENCE;
use crate::testbed::wait::holds_within;
use crate::{failure_report, program};

/// Longest time that titan may run before it counts as hung.
const LONGEST: Duration = Duration::from_secs(120);

/// A running titan, or another program. Killed when it is dropped.
#[derive(Debug)]
pub struct Running {
    child: Child,
    arguments: String,
    stdout: Reader,
    stderr: Reader,
}

/// Reads one stream to its end.
#[derive(Debug)]
struct Reader {
    bytes: Arc<Mutex<Vec<u8>>>,
    thread: Option<JoinHandle<()>>,
}

impl Reader {
    fn start(stream: Option<impl Read + Send + 'static>) -> Self {
        let bytes = Arc::<Mutex<Vec<u8>>>::default();
        let kept = Arc::clone(&bytes);
        let thread = stream.map(|mut stream| {
            thread::spawn(move || {
                let mut buffer = [0; 64 << 10];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    kept.lock().expect("no reader panics").extend_from_slice(&buffer[..length]);
                }
            })
        });
        Self { bytes, thread }
    }

    fn so_far(&self) -> Vec<u8> {
        self.bytes.lock().expect("no reader panics").clone()
    }

    /// All bytes that were read. Doesn't wait for a stream that a process left behind keeps open.
    fn all(&mut self) -> Vec<u8> {
        if let Some(thread) = &self.thread {
            holds_within(Duration::from_secs(2), || thread.is_finished());
        }
        self.so_far()
    }
}

impl Running {
    /// Starts a command, and reads its stdout and stderr.
    pub fn start(command: &mut Command) -> Self {
        Self::start_with_stdout(command, Stdio::piped())
    }

    /// Starts a command that writes its stdout to `stdout`, and reads its stderr.
    pub fn start_with_stdout(command: &mut Command, stdout: impl Into<Stdio>) -> Self {
        let child = command.stdout(stdout).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let stdout = Reader::start(child.stdout.take());
        let stderr = Reader::start(child.stderr.take());
        Self { child, arguments: format!("{:?}", command.get_args().collect::<Vec<_>>()), stdout, stderr }
    }

    /// Pid of the process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Text on stderr so far.
    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&self.stderr.so_far()).into_owned()
    }

    /// Bytes on stdout so far.
    pub fn stdout(&self) -> Vec<u8> {
        self.stdout.so_far()
    }

    /// Waits until stderr contains this text.
    #[track_caller]
    pub fn wait_for(&mut self, text: &str) {
        self.wait_for_times(1, text);
    }

    /// Waits until stderr contains this text at least that many times.
    #[track_caller]
    pub fn wait_for_times(&mut self, times: usize, text: &str) {
        // The stream is checked, not the process: output can still be unread when the process has exited.
        let is_closed = || self.stderr.thread.as_ref().is_none_or(JoinHandle::is_finished);
        let is_there = || self.stderr().matches(text).count() >= times;
        holds_within(PATIENCE, || is_there() || is_closed());
        assert!(is_there(), "'{text}' is not {times} times in: {}", self.stderr());
    }

    /// True if the process has ended.
    pub fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Sends the process a signal.
    #[track_caller]
    pub fn signal(&mut self, signal: Signal) {
        assert!(!self.has_ended(), "it has ended before the signal: {}", self.stderr());
        send_signal(self.pid(), signal);
    }

    /// Waits until the process ends.
    #[track_caller]
    pub fn wait(mut self) -> Outcome {
        let ended = holds_within(LONGEST, || self.has_ended());
        assert!(ended, "it hangs after {LONGEST:?}: {}", self.stderr());
        let status = self.child.wait().expect("it has ended");
        let stderr = String::from_utf8_lossy(&self.stderr.all()).into_owned();
        Outcome { code: program::code(status), signal: status.signal(), stdout: self.stdout.all(), stderr }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        failure_report::record(&format!("stderr of {}", self.arguments), &self.stderr.so_far());
    }
}

/// Signals a process; one that has ended meanwhile is no error.
pub fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid as i32) {
        let _ = kill_process(pid, signal);
    }
}

/// Exit code and output of a program that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Exit code as a shell has it: for a signal, 128 plus its number.
    pub code: i32,
    /// Signal that ended the program.
    pub signal: Option<i32>,
    /// All of stdout.
    pub stdout: Vec<u8>,
    /// All of stderr.
    pub stderr: String,
}

impl From<Output> for Outcome {
    fn from(output: Output) -> Self {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        Self { code: program::code(output.status), signal: output.status.signal(), stdout: output.stdout, stderr }
    }
}

impl Outcome {
    /// Asserts the exit code, and returns the outcome.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, code, "stdout: {}\nstderr: {}", self.text(), self.stderr);
        self
    }

    /// Asserts that stderr contains this text.
    #[track_caller]
    pub fn says(&self, text: &str) -> &Self {
        assert!(self.stderr.contains(text), "no '{text}' in: {}", self.stderr);
        self
    }

    /// Asserts that stderr contains this text so many times.
    #[track_caller]
    pub fn says_times(&self, times: usize, text: &str) -> &Self {
        assert_eq!(self.stderr.matches(text).count(), times, "'{text}' in: {}", self.stderr);
        self
    }

    /// Asserts that stderr doesn't contain this text.
    #[track_caller]
    pub fn never_says(&self, text: &str) -> &Self {
        assert!(!self.stderr.contains(text), "'{text}' in: {}", self.stderr);
        self
    }

    /// stdout as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// stdout as JSON, one object a line.
    #[track_caller]
    pub fn json(&self) -> Vec<Value> {
        let object = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        self.text().lines().map(object).collect()
    }

    /// The only object on stdout.
    #[track_caller]
    pub fn one_object(&self) -> Value {
        let mut objects = self.json();
        assert_eq!(objects.len(), 1, "{}", self.text());
        objects.remove(0)
    }

    /// Asserts that titan was told to end, and that its last line says so and how to continue.
    #[track_caller]
    pub fn assert_interrupted(&self, done: &str) {
        let beginning = format!("interrupted: {done} done; resume with: titan resume ");
        let id = self.last_line().strip_prefix(&beginning);
        assert!(id.is_some_and(|id| id.len() == 4), "{}", self.stderr);
    }

    /// The last line of stderr.
    pub fn last_line(&self) -> &str {
        self.stderr.lines().next_back().unwrap_or_default()
    }
}
