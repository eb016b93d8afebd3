//! Holds tasks back while too much output waits to be printed. This is not logged: the next manager's sinks derive it from
//! the results that they still have to print.

use serde::{Deserialize, Serialize};
use titan_proto::id::TaskId;

use super::Manager;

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
    pub(super) fn holds(self, task: TaskId) -> bool {
        match self {
            Self::Off => false,
            Self::After(last) => task.job == last.job && task.index > last.index,
            Self::All => true,
        }
    }

    pub(super) fn reason(self) -> Option<&'static str> {
        match self {
            Self::Off => None,
            Self::After(_) => Some("too much output is waiting for an earlier task (--keep-order)"),
            Self::All => Some("tasks are waiting for the reader of Titan's output"),
        }
    }
}

impl Manager {
    /// Returns the tasks that are held back.
    pub fn backpressure(&self) -> Backpressure {
        self.backpressure
    }

    /// Returns the number of slots of all workers.
    pub fn total_slots(&self) -> usize {
        self.workers.values().map(|worker| worker.capacity.slots as usize).sum()
    }

    pub(super) fn on_backpressure(&mut self, backpressure: Backpressure) {
        self.backpressure = backpressure;
        let held = self.attempts.iter().filter(|(_, it)| backpressure.holds(it.task) && !self.is_service(it.task.job));
        self.take_back(held.map(|(attempt, _)| *attempt).collect());
    }
}
