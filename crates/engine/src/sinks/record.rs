//! The record of a finished task, with access to its output.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use titan_manager::TaskOutcome;
use titan_proto::capture::CaptureChannel;
use titan_store::spool::{Spool, StoredResult, for_each_output_record};

use crate::tasks::TaskInvocation;

/// Everything that is known about a finished task.
#[derive(Debug, Clone)]
pub struct TaskRecord {
    /// The id by which users know the task.
    pub id: String,
    pub outcome: TaskOutcome,
    /// Name of the host that ran the task.
    pub host_name: Option<String>,
    pub invocation: TaskInvocation,
    /// Paths of the committed output files, as shown to the user.
    pub output_paths: Vec<PathBuf>,
    /// Time since the Unix epoch, according to the local clock.
    pub finished_at: Duration,
}

impl TaskRecord {
    /// Returns the task's 1-based number within its job.
    pub fn number(&self) -> u64 {
        u64::from(self.outcome.task.index) + 1
    }

    /// Returns how long the process ran.
    pub fn wall_time(&self) -> Option<Duration> {
        self.outcome.process.map(|process| Duration::from_micros(process.wall_us))
    }

    /// Returns when the process started according to the local clock, by subtracting its wall time from `finished_at`.
    pub fn started_at(&self) -> Option<Duration> {
        self.wall_time().map(|wall_time| self.finished_at.saturating_sub(wall_time))
    }

    /// Opens the task's result in `spool`, the batch's result store. Returns `None` if the task has no result.
    pub fn open_result(&self, spool: &Spool) -> io::Result<Option<StoredResult>> {
        if self.outcome.has_result { spool.open(self.outcome.task) } else { Ok(None) }
    }

    /// Calls `on_chunk` for each chunk of the task's stdout and stderr.
    pub fn for_each_output_chunk(
        &self,
        spool: &Spool,
        mut on_chunk: impl FnMut(CaptureChannel, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(result) = self.open_result(spool)? else { return Ok(()) };
        for_each_output_record(result, |channel, bytes| on_chunk(channel, bytes).map(|()| true))
    }
}
