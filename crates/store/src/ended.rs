//! The marker file of a finished batch, which saves readers from replaying the journal.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use titan_manager::Verdict;

/// Name of the file in a batch's directory.
pub(super) const FILE: &str = "ended";

/// State of a batch, in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchState {
    /// A titan works on the batch.
    Running,
    /// Nobody works on the batch, and it can be resumed.
    Interrupted,
    Completed,
    Failed,
    Cancelled,
}

impl BatchState {
    /// Returns the word that people and programs see.
    pub fn word(self) -> &'static str {
        match self {
            Self::Running => "RUNNING",
            Self::Interrupted => "INTERRUPTED",
            Self::Completed => "COMPLETED",
            Self::Failed => "FAILED",
            Self::Cancelled => "CANCELLED",
        }
    }
}

/// Content of the mark.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndMark {
    pub state: BatchState,
    pub verdict: Verdict,
    pub exit_code: u8,
    /// Time of the end, in ms since 1970.
    pub at_ms: u64,
}

impl EndMark {
    pub(super) fn write(&self, batch: &Path) -> io::Result<()> {
        super::write_file(&batch.join(FILE), &serde_json::to_vec(self).map_err(io::Error::other)?)
    }

    /// Reads the mark of a batch. None: the batch isn't over.
    pub fn read(batch: &Path) -> Option<Self> {
        super::read_json(&batch.join(FILE))
    }
}

/// Removes the mark of a batch that is resumed.
pub(super) fn remove(batch: &Path) {
    let _ = fs::remove_file(batch.join(FILE));
}
