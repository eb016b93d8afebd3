//! Stores the parameter values of unsuccessful tasks that the user may still retry.
//!
//! A job releases a task's values when the task is reported, so a retry has to get them back from here.

use std::collections::BTreeMap;
use std::sync::Arc;

use titan_manager::journal::RecoveredState;
use titan_proto::id::JobId;

use crate::tasks::JobTasks;

pub(crate) struct RetryableValues {
    tasks: Arc<dyn JobTasks>,
    values_by_index: BTreeMap<u32, Vec<Vec<u8>>>,
}

impl RetryableValues {
    pub(crate) fn new(tasks: Arc<dyn JobTasks>, job: JobId, recovered: &RecoveredState) -> Self {
        Self { tasks, values_by_index: recovered.values_of_reported_failures(job) }
    }

    pub(crate) fn insert(&mut self, index: u32, values: Vec<Vec<u8>>) {
        self.values_by_index.insert(index, values);
    }

    /// Moves the values of a task that runs again back to its job. Does nothing if the job never released them.
    pub(crate) fn reopen(&mut self, index: u32) {
        if let Some(values) = self.values_by_index.remove(&index) {
            self.tasks.reopen(index, values);
        }
    }
}
