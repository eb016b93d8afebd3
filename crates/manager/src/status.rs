//! User-facing task states and counts.

use serde::{Deserialize, Serialize};

/// The user-facing state of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TaskLifecycle {
    /// Waiting to be assigned to a worker.
    Pending,
    /// Assigned to a worker, but not started yet.
    Scheduled,
    /// Running on a worker.
    Running,
    /// Succeeded, and the result was accepted.
    Completed,
    /// Failed, with no retries left.
    Failed,
    /// Stopped or skipped before it could finish.
    Cancelled,
}

impl TaskLifecycle {
    /// All states, in the order in which a task passes through them.
    pub const ALL: [Self; 6] =
        [Self::Pending, Self::Scheduled, Self::Running, Self::Completed, Self::Failed, Self::Cancelled];

    /// Parses a state's name, ignoring case.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str().eq_ignore_ascii_case(name))
    }

    /// Returns the state's name as shown in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "PENDING",
            Self::Scheduled => "SCHEDULED",
            Self::Running => "RUNNING",
            Self::Completed => "COMPLETED",
            Self::Failed => "FAILED",
            Self::Cancelled => "CANCELLED",
        }
    }
}

/// The current number of tasks, in total and by state. PENDING tasks are included only in the total.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct TaskCounts {
    pub total: u64,
    pub scheduled: u64,
    pub running: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
    /// Whether more tasks may be added.
    pub is_growing: bool,
}
