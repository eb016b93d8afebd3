//! Stores the values of reported tasks that the user may still retry, because the job's value table has released them.

use std::sync::Arc;

use titan_collections::SortedMap;
use titan_manager::journal::RecoveredState;
use titan_proto::id::JobId;

use crate::tasks::JobTasks;

pub(crate) struct RetryableValues {
    tasks: Arc<dyn JobTasks>,
    values: SortedMap<u32, Vec<Vec<u8>>>,
}

impl RetryableValues {
    pub(crate) fn new(tasks: Arc<dyn JobTasks>, job: JobId, recovered: &RecoveredState) -> Self {
        Self { tasks, values: recovered.failed_values(job) }
    }

    pub(crate) fn insert(&mut self, index: u32, values: Vec<Vec<u8>>) {
        self.values.insert(index, values);
    }

    /// Moves the values of a task back to its job. Does nothing if the job never released them.
    pub(crate) fn reopen(&mut self, index: u32) {
        self.values.remove(&index).into_iter().for_each(|values| self.tasks.reopen(index, values));
    }
}
