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
#[non_exhaustive]
pub struct TaskResult {
    /// The task's input values.
    pub values: Vec<OsString>,
    /// Whether the task succeeded.
    pub is_completed: bool,
    /// The exit code of the process, or `None` if it did not exit normally.
    pub exit: Option<i32>,
    /// The signal that killed the process, if any.
    pub signal: Option<i32>,
    /// A message that explains why the task failed. `None` if the task did not fail.
    pub reason: Option<String>,
    /// Everything the task wrote to stdout.
    pub stdout: Vec<u8>,
    /// Everything the task wrote to stderr.
    pub stderr: Vec<u8>,
    /// The paths of the downloaded output files. They are relative to the directory that was current when the batch
    /// started.
    pub files: Vec<PathBuf>,
    /// The name of the host that ran the task.
    pub host: Option<String>,
    /// The wall-clock time for which the process ran, or `None` if no process exit was recorded.
    pub wall: Option<Duration>,
}

impl TaskResult {
    /// Builds the result of the task that `record` describes. Its stdout and stderr are read from `spool`, the on-disk
    /// store of task results.
    pub(super) fn read(record: &TaskRecord, spool: &Spool) -> io::Result<Self> {
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        record.for_each_output_chunk(spool, |channel, bytes| {
            let buffer = if channel == CaptureChannel::Stdout { &mut stdout } else { &mut stderr };
            buffer.extend_from_slice(bytes);
            Ok(())
        })?;
        let process_exit = record.outcome.process.unwrap_or_default();
        Ok(Self {
            values: record.invocation.values.iter().cloned().map(OsString::from_vec).collect(),
            is_completed: record.outcome.state == TaskLifecycle::Completed,
            exit: process_exit.exit_code,
            signal: process_exit.signal,
            reason: record.outcome.reason.as_deref().map(str::to_owned),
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
