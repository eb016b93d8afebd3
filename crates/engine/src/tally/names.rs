//! Describes the tasks of a running batch in messages.

use std::sync::Arc;

use titan_proto::id::TaskId;
use titan_store::naming::TaskNaming;

use crate::run::PreparedBatch;
use crate::tasks::JobTasks;

pub struct TaskNames {
    pub naming: Arc<TaskNaming>,
    job_tasks: Vec<Arc<dyn JobTasks>>,
}

impl TaskNames {
    pub fn new(prepared: &PreparedBatch<'_>) -> Self {
        let job_tasks = prepared.jobs().iter().map(|job| job.tasks.to_job_tasks()).collect();
        Self { naming: Arc::clone(prepared.naming()), job_tasks }
    }

    pub fn id(&self, task: TaskId) -> String {
        self.naming.id(task).to_string()
    }

    /// Returns the task's command, quoted for `sh`. Returns `None` if the task has no command, or its values have been
    /// released.
    pub fn command(&self, task: TaskId) -> Option<Vec<u8>> {
        self.job_tasks[task.job.0 as usize].command(task.index)
    }
}
