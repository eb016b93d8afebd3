//! Jobs that fan out at run time.
//!
//! Until its rows are read, such a job has a single task, which never runs. That task is cancelled if a dependency
//! fails, and fails if the rows are invalid, so that both are reported and retried like any other outcome. Once the rows
//! are read, it becomes the task of the first row.

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::join::KeyJoins;
use crate::state::jobs::{DependencyGate, DependencyStatus};

impl Manager {
    /// Returns true if a job may get more tasks from outside the batch. A job that fans out does not count.
    pub fn has_open_jobs(&self) -> bool {
        self.jobs.has_open_jobs()
    }

    /// Returns true if the job waits for nothing but its rows.
    pub fn needs_rows(&self, job: JobId) -> bool {
        let task = TaskId { job, index: 0 };
        self.jobs[job].spec.awaits_rows
            && self.jobs[job].gate == DependencyGate::Open
            && self.jobs.is_pending(task)
            && !self.is_held(task)
            && self.jobs.per_task_status(task) == DependencyStatus::NeedsRows
    }

    pub(super) fn on_rows_read(&mut self, job: JobId, task_count: u32, joins: KeyJoins) {
        // A follower may have cancelled the task, if it could not commit the outputs that the leader has read.
        if self.jobs[job].is_finished() {
            self.services.add_unfinished_job(job, &self.jobs[job].spec.dependencies);
        }
        self.jobs.set_rows(job, task_count > 0, joins);
        if task_count > 0 {
            self.grow_job(job, task_count - 1);
        }
        self.on_close(job);
        if task_count > 0 {
            self.reevaluate_task(TaskId { job, index: 0 });
        }
    }

    pub(super) fn on_rows_invalid(&mut self, job: JobId, reason: String) {
        if self.needs_rows(job) {
            self.fail_task(TaskId { job, index: 0 }, reason.into(), None);
        }
    }
}
