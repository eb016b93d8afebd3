//! Dependencies between jobs. A job that waits for others as a whole has a gate. A task that waits for another job's task
//! of the same index is looked up when that one ends. No list is kept for each task. The cost of an end doesn't grow with
//! the number of jobs, nor with a job's other dependencies.

use titan_proto::id::{JobId, TaskId};

use super::{Job, Jobs, TaskState};
use crate::event::{Dependency, JobSpec};
use crate::state::services::Services;

/// Gate of a job that waits for other jobs as a whole. Its tasks may start only when the gate is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gate {
    /// Some of the other jobs aren't over yet.
    Waiting,
    /// All of the other jobs have ended as they should.
    Open,
    /// The tasks never start, because this task of another job has ended badly.
    Shut(TaskId),
}

/// A job that waits for another one, as that other job keeps it. It mirrors a [`Dependency`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dependent {
    pub(crate) job: JobId,
    pub(crate) each: bool,
    pub(crate) any_end: bool,
}

/// An end that others may wait for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Turn {
    /// A task has ended.
    Task(TaskId),
    /// A job is over, or a task of it is the first that ended badly.
    Job(JobId),
}

/// Answer to the question whether the tasks of the same index let a task start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Wait {
    /// All of them have ended as they should.
    Over,
    /// Some of them haven't ended yet.
    Longer,
    /// The task can never start, for this reason.
    Never(String),
}

impl Jobs {
    /// Determines the gate of a job from all of its dependencies, unless it is open.
    pub(crate) fn reset_gate(&mut self, job: JobId, services: &Services) {
        if self[job].gate == Gate::Open {
            return;
        }
        self.job_mut(job).passed = 0;
        let mut strict = self[job].spec.after.iter().filter(|after| !after.each && !after.any_end);
        match strict.find_map(|after| self.spoiled(after.job)) {
            Some(by) => self.shut_gate(job, by),
            None => self.pass_gate(job, services),
        }
    }

    /// Opens the gate of a job if all the jobs that it waits for as a whole are over, and its services are up.
    pub(crate) fn pass_gate(&mut self, job: JobId, services: &Services) {
        let Job { spec, passed, .. } = &self[job];
        let lets_go = |dependency: &&Dependency| {
            let other = &self[dependency.job];
            let has_completed = other.is_over() && other.spoiled.is_none();
            match other.spec.service {
                Some(_) => has_completed || services.is_up(dependency.job) || services.was_shut_down(dependency.job),
                // A job that has just ended badly shuts the gate when its turn comes.
                None => has_completed || dependency.each || (other.is_over() && dependency.any_end),
            }
        };
        let passed = passed + spec.after[*passed..].iter().take_while(lets_go).count();
        let job = self.job_mut(job);
        job.passed = passed;
        job.gate = if passed == job.spec.after.len() { Gate::Open } else { Gate::Waiting };
    }

    pub(crate) fn shut_gate(&mut self, job: JobId, by: TaskId) {
        self.job_mut(job).gate = Gate::Shut(by);
    }

    /// Returns the task that has spoiled a job for those that wait for it. A service is spoiled when too few replicas can be kept up.
    pub(crate) fn spoiled(&self, job: JobId) -> Option<TaskId> {
        let Job { spec, tasks, spoiled, .. } = &self[job];
        let index = (*spoiled)?;
        let failed = || tasks.iter().filter(|task| task.state == TaskState::Failed).count();
        let is_spoiled = spec.service.as_ref().is_none_or(|serves| tasks.len() < failed() + serves.enough as usize);
        is_spoiled.then_some(TaskId { job, index })
    }

    /// Makes a task, if it is FAILED, the one that dependents name as the reason for their cancellation.
    pub(crate) fn restore_first_failure(&mut self, task: TaskId) {
        if self.state(task) == TaskState::Failed {
            self.job_mut(task.job).spoiled = Some(task.index);
        }
    }

    /// Finds the first FAILED or CANCELLED task of a job again, after some were reopened.
    pub(crate) fn review_spoiled(&mut self, job: JobId) {
        let is_bad = |task: &TaskId| matches!(self.state(*task), TaskState::Failed | TaskState::Cancelled);
        let spoiled = self[job].spoiled.and_then(|_| self.tasks(job).find(is_bad));
        self.job_mut(job).spoiled = spoiled.map(|task| task.index);
    }

    /// Returns true if tasks that need a service have run, or are running.
    pub(crate) fn was_used(&self, service: JobId) -> bool {
        let users = self[service].dependents.iter().map(|dependent| &self[dependent.job]);
        let mut tasks = users.filter(|job| job.spec.service.is_none()).flat_map(|job| job.tasks.iter());
        tasks.any(|task| matches!(task.state, TaskState::Completed | TaskState::Live(_)))
    }

    /// Takes the latest end whose dependents have not been reevaluated.
    pub(crate) fn pop_ended(&mut self) -> Option<Turn> {
        self.just_ended.pop()
    }

    pub(crate) fn clear_ended(&mut self) {
        self.just_ended.clear();
    }

    /// Returns true if everything that a task waits for lets it start.
    pub(crate) fn may_begin(&self, task: TaskId) -> bool {
        self[task.job].gate == Gate::Open && self.find_wait(task) == Wait::Over
    }

    /// Finds out whether the tasks of the same index that this one waits for let it start.
    pub(crate) fn find_wait(&self, task: TaskId) -> Wait {
        let mut wait = Wait::Over;
        let group = task.index / self[task.job].spec.group;
        for dependency in self[task.job].each() {
            let other = &self[dependency.job];
            for index in other.group(group) {
                let by = TaskId { job: dependency.job, index };
                match other.tasks.get(index) {
                    None if other.spec.closed => {
                        let number = u64::from(index / other.spec.group) + 1;
                        return Wait::Never(format!("{} has no task {number}", other.spec.name));
                    }
                    None => wait = Wait::Longer,
                    Some(task) if !task.state.is_final() => wait = Wait::Longer,
                    Some(task) if task.state == TaskState::Completed || dependency.any_end => {}
                    Some(_) => return Wait::Never(self.bad_end(by)),
                }
            }
        }
        wait
    }

    pub(crate) fn bad_end(&self, by: TaskId) -> String {
        let word = if self[by].state == TaskState::Failed { "FAILED" } else { "CANCELLED" };
        let JobSpec { name, group, .. } = &self[by.job].spec;
        format!("task {} of {name} {word}", u64::from(by.index / group) + 1)
    }
}
