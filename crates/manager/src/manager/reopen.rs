//! Retries FAILED tasks while the batch runs, together with the tasks that were CANCELLED because of them.
//!
//! A task has one place in the spool. So a reopened task starts only after its sink has let go of the previous result.

use titan_collections::SortedSet;
use titan_proto::id::{JobId, TaskId};

use super::Manager;
use super::hold::Holder;
use super::jobs::Wait;
use crate::effect::{Effect, Report};
use crate::task::{Gate, TaskState};

impl Manager {
    /// Returns the FAILED tasks, in order.
    pub fn failed_tasks(&self) -> impl Iterator<Item = TaskId> {
        let all = (0..self.jobs.len() as u32).flat_map(|job| self.tasks_in(JobId(job)));
        all.filter(|task| self.task(*task).state == TaskState::Failed)
    }

    /// Returns true if a task waits for [`crate::Event::Reopened`].
    pub fn is_reopening(&self) -> bool {
        !self.reopening.is_empty()
    }

    pub(super) fn retry(&mut self, tasks: &[TaskId]) {
        // A service that has stopped cannot return, so the driver refuses this.
        if self.is_stopping() || self.service_jobs().next().is_some() {
            return;
        }
        let mut reopened = SortedSet::new();
        for &task in tasks {
            if self.task(task).state == TaskState::Failed {
                self.reopen(task);
                reopened.insert(task);
            }
        }
        // A job depends only on earlier ones, so one pass reaches all indirect dependents.
        for job in (0..self.jobs.len() as u32).map(JobId) {
            if !self.job(job).spec.after.is_empty() {
                self.reopen_dependents(job, &mut reopened);
            }
            let is_bad = |task: &TaskId| matches!(self.task(*task).state, TaskState::Failed | TaskState::Cancelled);
            let spoiled = self.job(job).spoiled.and_then(|_| self.tasks_in(job).find(is_bad));
            self.jobs[job.0 as usize].spoiled = spoiled.map(|task| task.index);
        }
        self.over = 0;
        self.effects.push(Effect::Report(Report::Reopened { tasks: reopened }));
    }

    pub(super) fn on_reopened(&mut self, task: TaskId) {
        if self.reopening.remove(&task) {
            self.look_at_task(task);
        }
    }

    /// Reevaluates the dependencies of a job's tasks after tasks of earlier jobs were reopened.
    fn reopen_dependents(&mut self, job: JobId, reopened: &mut SortedSet<TaskId>) {
        if self.job(job).gate != Gate::Open {
            self.jobs[job.0 as usize].passed = 0;
            self.jobs[job.0 as usize].gate = self.find_gate(job);
        }
        if matches!(self.job(job).gate, Gate::Shut(_)) {
            return;
        }
        for task in self.tasks_in(job) {
            match (self.task(task).state, self.find_wait(task)) {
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
        match self.task(task).state {
            TaskState::Failed => self.ended.failed -= 1,
            _ => self.ended.cancelled -= 1,
        }
        if self.job(task.job).is_over() {
            self.note_job_reopened(task.job);
        }
        let job = &mut self.jobs[task.job.0 as usize];
        job.ended -= 1;
        job.tasks.reopen(task.index);
        self.reopening.insert(task);
        self.effects.push(Effect::Reopen { task });
        if let Some((host, lease_end)) = self.unfenced.remove(&task) {
            self.hold(Holder::Past(host), host, SortedSet::from([task]), lease_end.since(self.now));
        }
        if !self.may_run_twice(task) {
            let stopping = self.attempts.iter().filter(|(_, held)| held.task == task);
            self.leftovers.extend(stopping.map(|(attempt, _)| (task, *attempt)));
        }
    }

    fn tasks_in(&self, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
        (0..self.job(job).tasks.len() as u32).map(move |index| TaskId { job, index })
    }
}
