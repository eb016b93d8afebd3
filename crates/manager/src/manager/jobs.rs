//! Jobs that come, grow and are closed, and that wait for each other. A job that waits for others as a whole has a
//! gate. A task that waits for another job's task of the same index is looked up when that one ends. No list is kept
//! for each task. The cost of an end doesn't grow with the number of jobs, nor with a job's other dependencies.

use std::ops::Range;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{Effect, Record};
use crate::event::{Dependency, JobSpec};
use crate::task::{Dependent, Gate, Job, TaskState, Turn};

/// Answer to the question whether the tasks of the same index let a task start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Wait {
    /// All of them have ended as they should.
    Over,
    /// Some of them haven't ended yet.
    Longer,
    /// The task can never start, for this reason.
    Never(String),
}

impl Manager {
    pub(super) fn on_submit(&mut self, spec: JobSpec) {
        let job = JobId(self.jobs.len() as u32);
        let (tasks, closed) = (spec.tasks, spec.closed);
        self.queue.add_job(&spec);
        self.open_jobs += 1;
        let least = self.smallest_task_bytes.map_or(spec.slot_memory_bytes, |bytes| bytes.min(spec.slot_memory_bytes));
        self.smallest_task_bytes = Some(least);
        self.jobs.push(Job::new(JobSpec { closed: false, tasks: 0, ..spec }));
        self.note_job(job);
        self.restore_job(job);
        self.link(job);
        self.on_grow(job, tasks);
        if closed {
            self.on_close(job);
        }
    }

    pub(super) fn on_close(&mut self, job: JobId) {
        self.append_added();
        self.open_jobs -= u64::from(!std::mem::replace(&mut self.jobs[job.0 as usize].spec.closed, true));
        self.effects.push(Effect::Record(Record::Closed { job }));
        if self.job(job).is_over() {
            self.note_job_over(job);
        }
        let groups = (self.job(job).tasks.len() as u32).div_ceil(self.job(job).spec.group);
        for dependent in self.job(job).dependents.clone() {
            if dependent.each {
                let waits = self.job(dependent.job);
                let beyond = waits.group(groups).start..waits.tasks.len() as u32;
                beyond.for_each(|index| self.look_at_task(TaskId { job: dependent.job, index }));
            } else {
                self.look_at_gate(dependent, job);
            }
        }
    }

    /// Makes a job known to the jobs that it waits for.
    fn link(&mut self, job: JobId) {
        for Dependency { job: other, each, any_end } in self.job(job).spec.after.clone() {
            assert!(other < job, "a job waits for one that was submitted before");
            self.jobs[other.0 as usize].dependents.push(Dependent { job, each, any_end });
        }
        self.jobs[job.0 as usize].gate = self.find_gate(job);
    }

    /// Determines the gate of a job from all of its dependencies.
    pub(super) fn find_gate(&mut self, job: JobId) -> Gate {
        let mut strict = self.job(job).spec.after.iter().filter(|after| !after.each && !after.any_end);
        let shut = strict.find_map(|after| Some(TaskId { job: after.job, index: self.spoiled(after.job)? }));
        shut.map_or_else(|| self.pass_gate(job), Gate::Shut)
    }

    pub(super) fn on_grow(&mut self, job: JobId, tasks: u32) {
        assert!(!self.job(job).spec.closed, "a closed job grows");
        self.grow(job, tasks);
    }

    pub(super) fn grow(&mut self, job: JobId, tasks: u32) {
        let grown = &mut self.jobs[job.0 as usize];
        let before = grown.tasks.len() as u32;
        let all = before + tasks;
        grown.tasks.grow(tasks);
        self.total += u64::from(tasks);
        grown.spec.tasks = all;
        self.effects.push(Effect::Record(Record::Grown { job, tasks: all }));
        let have_past = self.restore_tasks(job, before..all);
        if self.is_stopping() {
            self.cancel_waiting((before..all).map(|index| TaskId { job, index }), None);
            self.just_ended.clear();
        } else {
            self.admit(job, before..all, have_past);
        }
    }

    /// Queues or cancels tasks of a job, as its gate says. `have_past`: some may be over.
    fn admit(&mut self, job: JobId, tasks: Range<u32>, have_past: bool) {
        match self.job(job).gate {
            Gate::Waiting => {}
            Gate::Open if have_past || self.job(job).each().next().is_some() => {
                tasks.for_each(|index| self.look_at_task(TaskId { job, index }));
            }
            Gate::Open => {
                self.queue.grow(job, tasks);
                self.recheck = true;
            }
            Gate::Shut(by) => self.end_shut_out(tasks.map(|index| TaskId { job, index }), by),
        }
    }

    /// Ends those of these tasks that are PENDING, because this task has ended badly. Tasks that need a service FAIL with it.
    pub(super) fn end_shut_out(&mut self, tasks: impl IntoIterator<Item = TaskId>, by: TaskId) {
        let Some(failure) = self.service_failure(by.job) else {
            let reason = self.bad_end(by);
            return self.cancel_waiting(tasks, Some(&reason));
        };
        for task in tasks {
            if self.task(task).state == TaskState::Pending && !self.is_awaited(task) {
                self.fail_task(task, failure.clone(), None);
            }
        }
    }

    /// Checks whether all the jobs that a job waits for as a whole are over. A job that has passed this check isn't looked at again.
    fn pass_gate(&mut self, job: JobId) -> Gate {
        let Job { spec, passed, .. } = self.job(job);
        let lets_go = |dependency: &&Dependency| {
            let other = self.job(dependency.job);
            if other.spec.service.is_some() {
                return self.is_up(dependency.job) || self.was_shut_down(dependency.job);
            }
            // A job that has just ended badly shuts the gate when its turn comes.
            dependency.each || (other.is_over() && (dependency.any_end || other.spoiled.is_none()))
        };
        let passed = passed + spec.after[*passed..].iter().take_while(lets_go).count();
        let gate = if passed == spec.after.len() { Gate::Open } else { Gate::Waiting };
        self.jobs[job.0 as usize].passed = passed;
        gate
    }

    /// Looks at the gate of a job after a job that it waits for has changed.
    pub(super) fn look_at_gate(&mut self, Dependent { job, any_end, .. }: Dependent, by: JobId) {
        let gate = self.job(job).gate;
        if self.is_stopping() || (gate != Gate::Waiting && !(gate == Gate::Open && self.is_service(by))) {
            return;
        }
        let spoiled = self.spoiled(by);
        if gate == Gate::Open {
            return spoiled.into_iter().for_each(|index| self.shut_begun(job, TaskId { job: by, index }));
        }
        let gate = match spoiled {
            Some(index) if !any_end => Gate::Shut(TaskId { job: by, index }),
            _ => self.pass_gate(job),
        };
        if gate != Gate::Waiting {
            self.jobs[job.0 as usize].gate = gate;
            let have_past = self.recovered.is_resumed || self.job(job).ended > 0 || self.is_reopening();
            self.admit(job, 0..self.job(job).tasks.len() as u32, have_past);
        }
    }

    /// Looks at a task after one that it waits for has changed.
    pub(super) fn look_at_task(&mut self, task: TaskId) {
        if let Gate::Shut(by) = self.job(task.job).gate
            && !self.is_stopping()
            && !self.is_held(task)
        {
            return self.end_shut_out([task], by);
        }
        let is_open = self.job(task.job).gate == Gate::Open && !self.is_stopping();
        if !is_open || self.task(task).state != TaskState::Pending || self.queue.contains(task) || self.is_held(task) {
            return;
        }
        match self.find_wait(task) {
            Wait::Longer => {}
            Wait::Never(reason) => self.cancel_task(task, Some(reason)),
            Wait::Over => {
                self.queue_again(task);
                self.recheck = true;
            }
        }
    }

    /// Returns true if everything that a task waits for lets it start.
    pub(super) fn may_begin(&self, task: TaskId) -> bool {
        self.job(task.job).gate == Gate::Open && self.find_wait(task) == Wait::Over
    }

    /// Finds out whether the tasks of the same index that this one waits for let it start.
    pub(super) fn find_wait(&self, task: TaskId) -> Wait {
        let mut wait = Wait::Over;
        let group = task.index / self.job(task.job).spec.group;
        for dependency in self.job(task.job).each() {
            let other = self.job(dependency.job);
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

    fn bad_end(&self, by: TaskId) -> String {
        let word = if self.task(by).state == TaskState::Failed { "FAILED" } else { "CANCELLED" };
        let JobSpec { name, group, .. } = &self.job(by.job).spec;
        format!("task {} of {name} {word}", u64::from(by.index / group) + 1)
    }

    /// Looks at everything that waited for what has just ended. Tasks that are cancelled by this have ended too, and are followed up here.
    pub(super) fn follow_dependencies(&mut self) {
        while let Some(turn) = self.just_ended.pop() {
            let (by, ended) = match turn {
                Turn::Job(job) => (job, None),
                Turn::Task(task) => (task.job, Some(task.index / self.job(task.job).spec.group)),
            };
            for place in 0..self.job(by).dependents.len() {
                let dependent = self.job(by).dependents[place];
                match ended {
                    Some(group) if dependent.each => self.look_at_group(dependent.job, group),
                    None if !dependent.each => self.look_at_gate(dependent, by),
                    _ => {}
                }
            }
        }
    }

    fn look_at_group(&mut self, job: JobId, group: u32) {
        let there = self.job(job).tasks.len() as u32;
        for index in self.job(job).group(group).filter(|index| *index < there) {
            self.look_at_task(TaskId { job, index });
        }
    }
}
