//! The result of one task of a command.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use titan_engine::sinks::record::TaskRecord;
use titan_manager::TaskLifecycle;
use titan_proto::capture::CaptureChannel;
use titan_store::spool::Spool;

/// The result of a finished task, whether it succeeded or failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskResult {
    /// The task's input values.
    pub values: Vec<OsString>,
    /// Whether the task succeeded.
    pub is_completed: bool,
    /// The exit code, if the process exited normally.
    pub exit: Option<i32>,
    /// The signal that killed the process, if any.
    pub signal: Option<i32>,
    /// The reason for the failure, if the task failed.
    pub reason: Option<String>,
    /// Everything the task wrote to stdout.
    pub stdout: Vec<u8>,
    /// Everything the task wrote to stderr.
    pub stderr: Vec<u8>,
    /// The downloaded output files, relative to the program's working directory when the batch started.
    pub files: Vec<PathBuf>,
    /// The name of the host that ran the task.
    pub host: Option<String>,
    /// The wall-clock run time of the process.
    pub wall: Option<Duration>,
}

impl TaskResult {
    pub(super) fn read(record: &TaskRecord, spool: &Spool) -> io::Result<Self> {
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        record.for_each_output_chunk(spool, |channel, bytes| {
            let stream = if channel == CaptureChannel::Stdout { &mut stdout } else { &mut stderr };
            stream.extend_from_slice(bytes);
            Ok(())
        })?;
        let process = record.outcome.process.unwrap_or_default();
        Ok(Self {
            values: record.invocation.values.iter().cloned().map(OsString::from_vec).collect(),
            is_completed: record.outcome.state == TaskLifecycle::Completed,
            exit: process.exit_code,
            signal: process.signal,
            reason: record.outcome.reason.clone(),
            stdout,
            stderr,
            files: record.output_paths.clone(),
            host: record.host_name.clone(),
            wall: record.wall_time(),
        })
    }

    /// Returns the task's first input value as a string.
    pub fn value(&self) -> Cow<'_, str> {
        self.values.first().map_or(Cow::Borrowed(""), |value| value.to_string_lossy())
    }

    /// Returns the task's stdout as a string, without leading and trailing whitespace.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.stdout.trim_ascii())
    }
}
