//! Retries FAILED tasks while the batch runs, together with the tasks that were CANCELLED because of them.
//!
//! A task has one place in the spool. So a reopened task starts only after its sink has let go of the previous result.

use titan_collections::SortedSet;
use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{Effect, Report};
use crate::state::jobs::{Gate, TaskState, Wait};

impl Manager {
    /// Returns the FAILED tasks, in order.
    pub fn failed_tasks(&self) -> impl Iterator<Item = TaskId> {
        let all = self.jobs.ids().flat_map(|job| self.jobs.tasks(job));
        all.filter(|task| self.jobs.state(*task) == TaskState::Failed)
    }

    /// Returns true if a task waits for [`crate::Event::Reopened`].
    pub fn is_reopening(&self) -> bool {
        self.fencing.is_reopening()
    }

    pub(super) fn retry(&mut self, tasks: &[TaskId]) {
        // A service that has stopped cannot return, so the driver refuses this.
        if self.is_stopping() || !self.services.is_empty() {
            return;
        }
        let mut reopened = SortedSet::new();
        for &task in tasks {
            if self.jobs.state(task) == TaskState::Failed {
                self.reopen(task);
                reopened.insert(task);
            }
        }
        // A job depends only on earlier ones, so one pass reaches all indirect dependents.
        for job in self.jobs.ids() {
            if !self.jobs[job].spec.after.is_empty() {
                self.reopen_dependents(job, &mut reopened);
            }
            self.jobs.review_spoiled(job);
        }
        self.effects.push(Effect::Report(Report::Reopened { tasks: reopened }));
    }

    pub(super) fn on_reopened(&mut self, task: TaskId) {
        if self.fencing.finish_reopening(task) {
            self.look_at_task(task);
        }
    }

    /// Reevaluates the dependencies of a job's tasks after tasks of earlier jobs were reopened.
    fn reopen_dependents(&mut self, job: JobId, reopened: &mut SortedSet<TaskId>) {
        self.jobs.reset_gate(job, &self.services);
        if matches!(self.jobs[job].gate, Gate::Shut(_)) {
            return;
        }
        for task in self.jobs.tasks(job) {
            match (self.jobs.state(task), self.jobs.find_wait(task)) {
                (TaskState::Cancelled, Wait::Longer | Wait::Over) if !self.controls.cancelled.contains(&task) => {
                    self.reopen(task);
                    reopened.insert(task);
                }
                // It was going to run despite the failure, and now waits for the new outcome.
                (TaskState::Pending, Wait::Longer) => self.queue.remove(task),
                _ => {}
            }
        }
    }

    fn reopen(&mut self, task: TaskId) {
        if self.jobs[task.job].is_over() {
            self.services.add_user(task.job, &self.jobs[task.job].spec.after);
        }
        self.jobs.reopen(task);
        self.fencing.start_reopening(task, &self.config, self.now);
        self.effects.push(Effect::Reopen { task });
        if !self.jobs.may_run_twice(task) {
            let stopping = self.workers.attempts_where(|held| held.task == task);
            stopping.into_iter().for_each(|attempt| self.fencing.add_leftover(task, attempt));
        }
    }
}
