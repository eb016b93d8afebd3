//! Holds tasks back while too much output waits to be printed. This is not logged: the next manager's sinks derive it from
//! the results that they still have to print.

use serde::{Deserialize, Serialize};
use titan_proto::id::TaskId;

/// The tasks that may not start because of unprinted output. Services are exempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backpressure {
    /// Any task may start.
    #[default]
    Off,
    /// The later tasks of this task's job wait, because its output waits for an earlier one.
    After(TaskId),
    /// All tasks wait for the reader.
    All,
}

impl Backpressure {
    pub(crate) fn holds(self, task: TaskId) -> bool {
        match self {
            Self::Off => false,
            Self::After(last) => task.job == last.job && task.index > last.index,
            Self::All => true,
        }
    }

    pub(crate) fn reason(self) -> Option<&'static str> {
        match self {
            Self::Off => None,
            Self::After(_) => Some("too much output is waiting for an earlier task (--keep-order)"),
            Self::All => Some("tasks are waiting for the reader of Titan's output"),
        }
    }
}
