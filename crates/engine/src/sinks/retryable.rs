//! The values of reported tasks that the user may still retry. The job's task table no longer has them.

use std::sync::Arc;

use titan_collections::SortedMap;
use titan_manager::journal::Past;
use titan_proto::id::JobId;

use crate::tasks::JobTasks;

pub(crate) struct Retryable {
    tasks: Arc<dyn JobTasks>,
    values: SortedMap<u32, Vec<Vec<u8>>>,
}

impl Retryable {
    pub(crate) fn new(tasks: Arc<dyn JobTasks>, job: JobId, past: &Past) -> Self {
        Self { tasks, values: past.failed_values(job) }
    }

    pub(crate) fn keep(&mut self, index: u32, values: Vec<Vec<u8>>) {
        self.values.insert(index, values);
    }

    /// Returns the values of a task to its job, unless the job still has them.
    pub(crate) fn reopen(&mut self, index: u32) {
        self.values.remove(&index).into_iter().for_each(|values| self.tasks.reopen(index, values));
    }
}
