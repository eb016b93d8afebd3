//! Task states as the user sees them.

use serde::{Deserialize, Serialize};

/// State of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lifecycle {
    /// Waits for a worker.
    Pending,
    /// Given to a worker; hasn't begun.
    Scheduled,
    /// Runs.
    Running,
    /// Has run well, and its result counts.
    Completed,
    /// Has failed and isn't tried again.
    Failed,
    /// Will not run.
    Cancelled,
}

/// Number of tasks in each state, and of all tasks so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "a field without a comment is what it is called")]
pub struct Counts {
    pub total: u64,
    pub scheduled: u64,
    pub running: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
    /// True if more tasks may come.
    pub is_growing: bool,
}
