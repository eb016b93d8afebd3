//! Delays tasks while too much output is waiting to be printed.
//!
//! Backpressure is not journaled: when a batch is resumed, it is derived from the results that remain to be printed.

use serde::{Deserialize, Serialize};
use titan_proto::id::TaskId;

/// The tasks that may not start because of unprinted output. Services are exempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backpressure {
    /// Any task may start.
    #[default]
    Off,
    /// Tasks that follow this one in the same job must wait, because too much of the job's output is buffered until an
    /// earlier task has been printed.
    After(TaskId),
    /// All tasks must wait until the reader of Titan's output catches up.
    All,
}

impl Backpressure {
    pub(crate) fn blocks(self, task: TaskId) -> bool {
        match self {
            Self::Off => false,
            Self::After(last_allowed) => task.job == last_allowed.job && task.index > last_allowed.index,
            Self::All => true,
        }
    }

    /// Returns a message for the user that explains why tasks are waiting.
    pub(crate) fn reason(self) -> Option<&'static str> {
        match self {
            Self::Off => None,
            Self::After(_) => Some("too much output is waiting for an earlier task (--keep-order)"),
            Self::All => Some("tasks are waiting for the reader of Titan's output"),
        }
    }
}
