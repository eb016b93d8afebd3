//! User-facing task states and counts.

use std::iter::Sum;

use serde::{Deserialize, Serialize};

/// The user-facing state of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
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

impl TaskCounts {
    /// Counts a task that `total` already includes.
    pub fn add(&mut self, state: TaskLifecycle) {
        match state {
            TaskLifecycle::Pending => {}
            TaskLifecycle::Scheduled => self.scheduled += 1,
            TaskLifecycle::Running => self.running += 1,
            TaskLifecycle::Completed => self.completed += 1,
            TaskLifecycle::Failed => self.failed += 1,
            TaskLifecycle::Cancelled => self.cancelled += 1,
        }
    }

    /// Returns the number of tasks in a final state.
    pub fn finished(&self) -> u64 {
        self.completed + self.failed + self.cancelled
    }

    /// Returns the number of PENDING tasks.
    pub fn pending(&self) -> u64 {
        self.waiting().saturating_sub(self.scheduled)
    }

    /// Returns the number of tasks that are PENDING or SCHEDULED.
    pub fn waiting(&self) -> u64 {
        self.total.saturating_sub(self.finished() + self.running)
    }
}

impl Sum for TaskCounts {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            total: sum.total + part.total,
            scheduled: sum.scheduled + part.scheduled,
            running: sum.running + part.running,
            completed: sum.completed + part.completed,
            failed: sum.failed + part.failed,
            cancelled: sum.cancelled + part.cancelled,
            is_growing: sum.is_growing || part.is_growing,
        })
    }
}
