//! The record of an ended task, and its output.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use titan_manager::{Lifecycle, TaskEnd};
use titan_proto::capture::Channel;
use titan_store::spool::{Spool, StoredResult, each_written};

use crate::tasks::Asked;

/// All that is known of an ended task.
#[derive(Debug, Clone)]
pub struct TaskRecord {
    pub end: TaskEnd,
    /// Name of the host that ran it.
    pub host: Option<String>,
    /// Its values and its command.
    pub asked: Asked,
    /// Paths of the outputs that are in place, as a person would name them.
    pub committed: Vec<PathBuf>,
    /// Time of the end by this machine's clock, since 1970.
    pub ended: Duration,
}

impl TaskRecord {
    /// Returns the number by which people know the task, from 1.
    pub fn sequence(&self) -> u64 {
        u64::from(self.end.task.index) + 1
    }

    /// Returns how long the process ran.
    pub fn wall(&self) -> Option<Duration> {
        self.end.process.map(|process| Duration::from_micros(process.wall_us))
    }

    /// Returns when the process started, by this machine's clock: counted back from its end.
    pub fn started(&self) -> Option<Duration> {
        self.wall().map(|wall| self.ended.saturating_sub(wall))
    }

    /// Returns the name of the state in capitals.
    pub fn state(&self) -> &'static str {
        match self.end.state {
            Lifecycle::Completed => "COMPLETED",
            Lifecycle::Failed => "FAILED",
            _ => "CANCELLED",
        }
    }

    /// Opens what the task has left. None: it has left nothing.
    pub fn open(&self, spool: &Spool) -> io::Result<Option<StoredResult>> {
        if self.end.has_result { spool.open(self.end.task) } else { Ok(None) }
    }

    /// Passes what the task has written to stdout and stderr to `take`, piece by piece.
    pub fn each_piece(&self, spool: &Spool, mut take: impl FnMut(Channel, &[u8]) -> io::Result<()>) -> io::Result<()> {
        let Some(result) = self.open(spool)? else { return Ok(()) };
        each_written(result, |channel, bytes| take(channel, bytes).map(|()| true))
    }
}
