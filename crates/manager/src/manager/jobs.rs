//! Jobs that are submitted, grow and are closed, and tasks that are queued or cancelled when their dependencies end.

use std::ops::Range;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{Effect, Record};
use crate::event::JobSpec;
use crate::state::jobs::{Dependent, Gate, Job, Turn, Wait};

impl Manager {
    pub(super) fn on_submit(&mut self, spec: JobSpec) {
        let tasks = spec.tasks;
        let closed = spec.closed;
        self.queue.add_job(&spec);
        let job = self.jobs.add(spec, self.recovery.schedule(), &self.services);
        let Job { spec, unusable, .. } = &self.jobs[job];
        self.services.add_job(job, spec, &mut self.recovery, self.config.epoch, self.now);
        let has_service = spec.service.is_some() || spec.after.iter().any(|after| self.services.contains(after.job));
        // Its tasks may have to wait while others with the same request needn't: for a service, for an allocation that lasts long
        // enough, or for a host on which its setup works.
        if has_service || self.hosts.has_on_demand() || !unusable.is_empty() {
            self.queue.set_apart(job);
        }
        self.on_grow(job, tasks);
        if closed {
            self.on_close(job);
        }
    }

    pub(super) fn on_close(&mut self, job: JobId) {
        self.append_added();
        self.jobs.close(job);
        self.effects.push(Effect::Record(Record::Closed { job }));
        if self.jobs[job].is_over() {
            self.services.remove_user(job, &self.jobs[job].spec.after);
        }
        let groups = self.jobs[job].spec.tasks.div_ceil(self.jobs[job].spec.group);
        for dependent in self.jobs[job].dependents.clone() {
            if dependent.each {
                let waits = &self.jobs[dependent.job];
                let beyond = waits.group(groups).start..waits.spec.tasks;
                beyond.for_each(|index| self.look_at_task(TaskId { job: dependent.job, index }));
            } else {
                self.look_at_gate(dependent, job);
            }
        }
    }

    pub(super) fn on_grow(&mut self, job: JobId, tasks: u32) {
        assert!(!self.jobs[job].spec.closed, "a closed job grows");
        self.grow(job, tasks);
    }

    pub(super) fn grow(&mut self, job: JobId, tasks: u32) {
        let tasks = self.jobs.grow(job, tasks);
        self.effects.push(Effect::Record(Record::Grown { job, tasks: tasks.end }));
        let have_past = self.restore_tasks(job, tasks.clone());
        if self.is_stopping() {
            self.cancel_waiting(tasks.map(|index| TaskId { job, index }), None);
            self.jobs.clear_ended();
        } else {
            self.admit(job, tasks, have_past);
        }
    }

    /// Queues or cancels tasks of a job, as its gate says. `have_past`: some may be over.
    fn admit(&mut self, job: JobId, tasks: Range<u32>, have_past: bool) {
        match self.jobs[job].gate {
            Gate::Waiting => {}
            Gate::Open if have_past || self.jobs[job].each().next().is_some() => {
                tasks.for_each(|index| self.look_at_task(TaskId { job, index }));
            }
            Gate::Open => {
                self.queue.grow(job, tasks);
                self.queue.request_review();
            }
            Gate::Shut(by) => self.end_shut_out(tasks.map(|index| TaskId { job, index }), by),
        }
    }

    /// Ends those of these tasks that are PENDING, because this task has ended badly. Tasks that need a service FAIL with it.
    pub(super) fn end_shut_out(&mut self, tasks: impl IntoIterator<Item = TaskId>, by: TaskId) {
        let Some(failure) = self.service_failure(by.job) else {
            let reason = self.jobs.bad_end(by);
            return self.cancel_waiting(tasks, Some(&reason));
        };
        for task in tasks {
            if self.jobs.is_pending(task) && !self.is_awaited(task) {
                self.fail_task(task, failure.clone(), None);
            }
        }
    }

    /// Looks at the gate of a job after a job that it waits for has changed.
    pub(super) fn look_at_gate(&mut self, Dependent { job, any_end, .. }: Dependent, by: JobId) {
        let gate = self.jobs[job].gate;
        if self.is_stopping() || (gate != Gate::Waiting && !(gate == Gate::Open && self.services.contains(by))) {
            return;
        }
        match self.jobs.spoiled(by) {
            spoiled if gate == Gate::Open => return spoiled.into_iter().for_each(|by| self.shut_begun(job, by)),
            Some(by) if !any_end => self.jobs.shut_gate(job, by),
            _ => self.jobs.pass_gate(job, &self.services),
        }
        let have_past = self.recovery.is_resumed() || self.jobs[job].ended > 0 || self.is_reopening();
        self.admit(job, 0..self.jobs[job].spec.tasks, have_past);
    }

    /// Looks at a task after one that it waits for has changed.
    pub(super) fn look_at_task(&mut self, task: TaskId) {
        if let Gate::Shut(by) = self.jobs[task.job].gate
            && !self.is_stopping()
            && !self.is_held(task)
        {
            return self.end_shut_out([task], by);
        }
        let is_open = self.jobs[task.job].gate == Gate::Open && !self.is_stopping();
        if !is_open || !self.jobs.is_pending(task) || self.queue.contains(task) || self.is_held(task) {
            return;
        }
        match self.jobs.find_wait(task) {
            Wait::Longer => {}
            Wait::Never(reason) => self.cancel_task(task, Some(reason)),
            Wait::Over => {
                self.queue_again(task);
                self.queue.request_review();
            }
        }
    }

    /// Looks at everything that waited for what has just ended. Tasks that are cancelled by this have ended too, and are followed up here.
    pub(super) fn follow_dependencies(&mut self) {
        while let Some(turn) = self.jobs.pop_ended() {
            let (by, ended) = match turn {
                Turn::Job(job) => (job, None),
                Turn::Task(task) => (task.job, Some(task.index / self.jobs[task.job].spec.group)),
            };
            for place in 0..self.jobs[by].dependents.len() {
                let dependent = self.jobs[by].dependents[place];
                match ended {
                    Some(group) if dependent.each => self.look_at_group(dependent.job, group),
                    None if !dependent.each => self.look_at_gate(dependent, by),
                    _ => {}
                }
            }
        }
    }

    fn look_at_group(&mut self, job: JobId, group: u32) {
        let there = self.jobs[job].spec.tasks;
        for index in self.jobs[job].group(group).filter(|index| *index < there) {
            self.look_at_task(TaskId { job, index });
        }
    }
}
