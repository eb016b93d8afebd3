//! Runs a process to completion, and measures its time and memory.

use std::io::{self, Read};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;

use crate::memory;

const READ_BUFFER_BYTES: usize = 256 << 10;
/// Further output is read and discarded once this much has been kept.
const KEPT_STDOUT_BYTES: usize = 64 << 10;

/// The measurements and the output of a successful process.
#[derive(Debug)]
pub struct ProcessStats {
    /// Time until the first byte on stdout, or until exit if there was no output.
    pub first_byte_seconds: f64,
    /// Time until exit.
    pub seconds: f64,
    /// Peak memory, excluding child processes.
    pub peak_bytes: u64,
    /// The start of stdout, which is all of it for a short report.
    pub stdout: String,
    /// All of stderr.
    pub stderr: String,
}

impl ProcessStats {
    /// Runs `command`.
    ///
    /// # Errors
    /// Fails if the program cannot start or does not succeed. The error includes the last line of its stderr.
    pub fn measure(command: &mut Command) -> io::Result<Self> {
        Self::run(command)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", command.get_program().display())))
    }

    fn run(command: &mut Command) -> io::Result<Self> {
        let start = Instant::now();
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let memory_watcher = memory::watch_peak(&child);
        let mut stdout = child.stdout.take().expect("stdout is piped");
        // Read stderr on a separate thread, so that the child cannot block on either pipe.
        let waiter = thread::spawn(move || child.wait_with_output());
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut kept_stdout = Vec::new();
        let mut first_byte_seconds = None;
        while let read_bytes @ 1.. = stdout.read(&mut buffer)? {
            first_byte_seconds.get_or_insert_with(|| start.elapsed().as_secs_f64());
            if kept_stdout.len() < KEPT_STDOUT_BYTES {
                kept_stdout.extend_from_slice(&buffer[..read_bytes]);
            }
        }
        let output = waiter.join().expect("the waiter thread does not panic")?;
        let seconds = start.elapsed().as_secs_f64();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if !output.status.success() {
            let last_line = stderr.lines().last().unwrap_or("no error output");
            return Err(io::Error::other(format!("{}: {last_line}", output.status)));
        }
        Ok(Self {
            first_byte_seconds: first_byte_seconds.unwrap_or(seconds),
            seconds,
            peak_bytes: memory_watcher.join().expect("the memory watcher does not panic")?,
            stdout: String::from_utf8_lossy_owned(kept_stdout),
            stderr,
        })
    }

    /// Parses the last line of stdout as a number.
    pub(crate) fn printed_number(&self) -> io::Result<f64> {
        let last_line = self.stdout.lines().last().unwrap_or_default();
        last_line.trim().parse().map_err(|_| io::Error::other(format!("expected a number, but got '{last_line}'")))
    }
}

/// Returns the seconds that `work` takes, and its result.
pub fn measure_seconds<T>(work: impl FnOnce() -> T) -> (f64, T) {
    let start = Instant::now();
    let result = work();
    (start.elapsed().as_secs_f64(), result)
}
