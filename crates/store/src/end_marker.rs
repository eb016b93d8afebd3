//! The marker file of a finished batch. It lets readers get the outcome without replaying the journal.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_manager::BatchCompletion;
use titan_manager::journal::recovered::ManagerExit;

pub(super) const END_MARKER_FILE: &str = "ended";

/// The lifecycle state of a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchLifecycle {
    /// A manager is running the batch.
    #[default]
    Running,
    /// No manager is running the batch, but it can be resumed.
    Interrupted,
    Completed,
    Failed,
    Cancelled,
}

impl BatchLifecycle {
    /// Returns the state's name as shown in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "RUNNING",
            Self::Interrupted => "INTERRUPTED",
            Self::Completed => "COMPLETED",
            Self::Failed => "FAILED",
            Self::Cancelled => "CANCELLED",
        }
    }
}

/// The final exit of a manager and the state in which it leaves the batch, as the marker file and a status encode them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndMarker {
    pub state: BatchLifecycle,
    #[serde(rename = "verdict")]
    pub completion: BatchCompletion,
    pub exit_code: u8,
    /// When the batch finished, in Unix milliseconds.
    pub at_ms: u64,
}

impl EndMarker {
    pub fn new(ManagerExit { completion, exit_code, at_ms, .. }: ManagerExit, state: BatchLifecycle) -> Self {
        Self { state, completion, exit_code, at_ms }
    }

    pub fn exit(&self) -> ManagerExit {
        ManagerExit { completion: self.completion, exit_code: self.exit_code, is_final: true, at_ms: self.at_ms }
    }

    /// Returns the number of tasks that were created.
    pub fn created_count(&self) -> u64 {
        self.completion.completed + self.completion.failed + self.completion.cancelled
    }

    /// Returns the number of tasks including those whose values were never read, as far as that is known.
    pub fn final_total(&self, batch_dir: &Path) -> u64 {
        if self.completion.reason.is_done() {
            return self.created_count();
        }
        super::task_count::read(batch_dir, self.created_count()).unwrap_or(self.created_count())
    }

    pub(super) fn write(&self, batch_dir: &Path) -> io::Result<()> {
        titan_fs::write_private_file(
            &batch_dir.join(END_MARKER_FILE),
            &serde_json::to_vec(self).map_err(io::Error::other)?,
        )
    }

    /// Reads the marker. Returns `None` if the batch has not finished.
    pub fn read(batch_dir: &Path) -> Option<Self> {
        super::read_json(&batch_dir.join(END_MARKER_FILE))
    }
}

/// Removes the marker when a batch is resumed.
pub(super) fn remove(batch_dir: &Path) {
    let _ = fs::remove_file(batch_dir.join(END_MARKER_FILE));
}
