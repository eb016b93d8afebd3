//! Retries FAILED tasks while the batch runs, together with the tasks that were CANCELLED because of them.
//!
//! *Reopening* makes such a task PENDING again. Only one result per task can be stored, so the task starts only after
//! [`crate::ManagerEvent::Reopened`] confirms that its previous result has been dropped.

use std::collections::BTreeSet;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{ManagerEffect, ManagerReport};
use crate::saved_state::SavedState;
use crate::state::jobs::{DependencyGate, DependencyStatus, TaskState};

impl Manager {
    /// Returns the FAILED tasks, in order.
    pub fn failed_tasks(&self) -> impl Iterator<Item = TaskId> {
        let tasks = self.jobs.ids().flat_map(|job| self.jobs.tasks(job));
        tasks.filter(|task| self.jobs.state(*task) == TaskState::Failed)
    }

    /// Returns true if any task is waiting for [`crate::ManagerEvent::Reopened`].
    pub fn is_reopening(&self) -> bool {
        self.fencing.is_reopening()
    }

    pub(super) fn retry_failed_tasks(&mut self, tasks: &[TaskId]) {
        // A service that has shut down cannot be restarted, so the manager's caller rejects retries in a batch with
        // services.
        if self.is_stopping() || !self.services.is_empty() {
            return;
        }
        self.retries.record_reopening(self.now);
        let mut reopened_tasks = BTreeSet::new();
        for &task in tasks {
            if self.jobs.state(task) == TaskState::Failed {
                self.reopen_task(task);
                reopened_tasks.insert(task);
            }
        }
        // A job depends only on earlier ones, so one pass reaches all indirect dependents.
        for job in self.jobs.ids() {
            if !self.jobs[job].spec.dependencies.is_empty() {
                self.reopen_dependent_tasks(job, &mut reopened_tasks);
            }
            self.jobs.recompute_failure_cause(job);
        }
        self.effects.push(ManagerEffect::Report(ManagerReport::Reopened { tasks: reopened_tasks }));
    }

    pub(super) fn on_reopened(&mut self, task: TaskId) {
        if self.fencing.finish_reopening(task) {
            self.jobs.reread_row(task);
            self.reevaluate_task(task);
        }
    }

    /// Reevaluates the dependencies of a job's tasks after tasks of earlier jobs were reopened. Reopens the tasks that
    /// were CANCELLED because of those, and adds them to `reopened_tasks`.
    ///
    /// A reopened task that has another unsuccessful dependency is cancelled again, with that one as its reason.
    fn reopen_dependent_tasks(&mut self, job: JobId, reopened_tasks: &mut BTreeSet<TaskId>) {
        let gate_cause = if let DependencyGate::Failed(cause) = self.jobs[job].gate { Some(cause) } else { None };
        let is_gate_cause_reopened = gate_cause.is_some_and(|cause| reopened_tasks.contains(&cause));
        if gate_cause.is_none() || is_gate_cause_reopened {
            self.jobs.recompute_gate(job, &self.services);
        }
        let affected_groups = self.jobs.groups_waiting_for(job, reopened_tasks);
        for task in self.jobs.tasks(job) {
            let is_affected =
                is_gate_cause_reopened || affected_groups.contains(&(task.index / self.jobs[job].spec.group_size));
            match self.jobs.state(task) {
                TaskState::Cancelled if is_affected && !self.controls.cancelled_tasks.contains(&task) => {
                    self.save_state(SavedState::DependentReopened { task });
                    self.reopen_task(task);
                    reopened_tasks.insert(task);
                }
                // The task was allowed to run despite the upstream failure, but must now wait for the retry's outcome.
                TaskState::Pending if self.jobs.per_task_status(task) == DependencyStatus::Pending => {
                    self.queue.remove(task);
                }
                _ => {}
            }
        }
    }

    fn reopen_task(&mut self, task: TaskId) {
        if self.jobs[task.job].is_finished() {
            self.services.add_unfinished_job(task.job, &self.jobs[task.job].spec.dependencies);
        }
        self.jobs.reopen(task);
        self.shutdown.inherited_failures.remove(&task);
        self.host_health.record_reopening(task.job);
        self.fencing.start_reopening(task, &self.config, self.now);
        self.effects.push(ManagerEffect::Reopen { task });
        if !self.jobs.allows_overlap(task) {
            // Any attempt that a worker still holds is being cancelled. The task must wait until it has stopped.
            let stopping_attempts = self.workers.attempts_where(|assignment| assignment.task == task);
            for attempt in stopping_attempts {
                self.fencing.add_stopping_attempt(task, attempt);
            }
        }
    }
}
