//! Submits, grows and closes jobs, and queues or cancels tasks when their dependencies finish.
//!
//! A job's *gate* ([`DependencyGate`]) combines its dependencies on entire jobs. A per-task dependency instead makes
//! each *group* of consecutive tasks wait for the upstream groups with the same key.

use std::ops::Range;
use std::sync::Arc;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{ManagerEffect, ManagerRecord};
use crate::event::JobSpec;
use crate::state::jobs::{DependencyGate, DependencyStatus, DependentJob, FinishEvent, ManagedJob};

impl Manager {
    pub(super) fn on_submit(&mut self, mut spec: JobSpec) {
        if self.config.is_follower {
            // Only the leader decides which rows fail.
            spec.row_limits = None;
        }
        let task_count = spec.task_count;
        let is_closed = spec.is_closed;
        self.queue.add_job(&spec);
        self.recovery.add_job(JobId(self.jobs.ids().len() as u32), &spec);
        let job = self.jobs.add(spec, self.recovery.schedule_mut(), &self.services);
        let ManagedJob { spec, excluded_hosts, .. } = &self.jobs[job];
        self.services.add_job(job, spec, &mut self.recovery, self.config.epoch, self.now);
        let involves_service =
            spec.service.is_some() || spec.dependencies.iter().any(|dependency| self.services.contains(dependency.job));
        // Jobs with the same resource request share a queue class, of which only the first task is considered for
        // placement. This job needs its own class if its tasks can be blocked while the others are not. They may be
        // waiting for a service, for an allocation with enough time left, or for a host on which the job's setup
        // succeeds, or they may request more than the job does.
        if involves_service || self.hosts.has_on_demand() || !excluded_hosts.is_empty() || self.jobs.rows_differ(job) {
            self.queue.assign_unique_class(job);
        }
        self.on_grow(job, task_count);
        if is_closed {
            self.on_close(job);
        }
    }

    pub(super) fn on_close(&mut self, job: JobId) {
        self.append_pending_values();
        self.jobs.close(job);
        if !self.jobs[job].spec.awaits_rows {
            self.effects.push(ManagerEffect::Record(ManagerRecord::JobClosed { job }));
        }
        if self.jobs[job].is_finished() {
            self.services.remove_unfinished_job(job, &self.jobs[job].spec.dependencies);
        }
        let group_count = self.jobs[job].spec.task_count.div_ceil(self.jobs[job].spec.group_size);
        for dependent in self.jobs[job].dependents.clone() {
            if dependent.is_per_task && self.jobs[dependent.job].spec.awaits_rows {
                self.reevaluate_group(dependent.job, 0);
            } else if dependent.is_per_task {
                // Dependent tasks beyond this job's last group will never get an upstream group.
                let dependent_job = &self.jobs[dependent.job];
                let unmatched_indexes = dependent_job.group_range(group_count).start..dependent_job.spec.task_count;
                for index in unmatched_indexes {
                    self.reevaluate_task(TaskId { job: dependent.job, index });
                }
            } else {
                self.reevaluate_gate(dependent, job);
            }
        }
    }

    pub(super) fn on_grow(&mut self, job: JobId, new_task_count: u32) {
        assert!(!self.jobs[job].spec.is_closed, "cannot grow a closed job");
        self.grow_job(job, new_task_count);
    }

    pub(super) fn grow_job(&mut self, job: JobId, new_task_count: u32) {
        let indexes = self.jobs.grow(job, new_task_count);
        self.effects.push(ManagerEffect::Record(ManagerRecord::JobGrown { job, task_count: indexes.end }));
        let may_be_finished_or_held = self.restore_tasks(job, indexes.clone());
        if self.is_stopping() {
            self.cancel_pending_tasks(indexes.map(|index| TaskId { job, index }), None);
            self.jobs.clear_finish_events();
        } else {
            self.queue_or_finish_tasks(job, indexes, may_be_finished_or_held);
        }
    }

    /// Queues a range of a job's tasks if the job's gate is open, or cancels or fails them if the gate has failed.
    ///
    /// If `may_be_finished_or_held` is set, some of the tasks may already be finished or held back, so each one is
    /// evaluated individually.
    fn queue_or_finish_tasks(&mut self, job: JobId, indexes: Range<u32>, may_be_finished_or_held: bool) {
        match self.jobs[job].gate {
            DependencyGate::Waiting => {}
            DependencyGate::Open if may_be_finished_or_held || self.may_tasks_wait_or_fail(job, indexes.clone()) => {
                for index in indexes {
                    self.reevaluate_task(TaskId { job, index });
                }
            }
            DependencyGate::Open => {
                self.queue.grow(job, indexes);
                self.queue.request_schedulability_check();
            }
            DependencyGate::Failed(cause) => {
                self.finish_blocked_tasks(indexes.map(|index| TaskId { job, index }), cause);
            }
        }
    }

    /// Cancels the PENDING tasks among `tasks`, because the upstream task `cause` did not complete. If `cause` is a
    /// service replica, the tasks fail instead.
    pub(super) fn finish_blocked_tasks(&mut self, tasks: impl IntoIterator<Item = TaskId>, cause: TaskId) {
        let Some(reason) = self.service_failure_reason(cause.job) else {
            let reason = self.jobs.describe_failure(cause);
            return self.cancel_pending_tasks(tasks, Some(&reason));
        };
        for task in tasks {
            if self.jobs.is_pending(task) && !self.is_awaited(task) {
                self.fail_task(task, reason.clone(), None);
            }
        }
    }

    /// Returns true if some of these tasks may have to wait, or may fail, although the gate of their job is open.
    fn may_tasks_wait_or_fail(&self, job: JobId, indexes: Range<u32>) -> bool {
        self.jobs[job].spec.awaits_rows
            || self.jobs.has_row_errors(job, indexes)
            || self.jobs[job].per_task_dependencies().next().is_some()
    }

    /// Reevaluates a job's dependency gate after an upstream job has changed.
    pub(super) fn reevaluate_gate(&mut self, DependentJob { job, allows_failure, .. }: DependentJob, upstream: JobId) {
        let gate = self.jobs[job].gate;
        // An open gate can change only if the upstream job is a service, which may fail while it is in use.
        let may_change = match gate {
            DependencyGate::Waiting => true,
            DependencyGate::Open => self.services.contains(upstream),
            DependencyGate::Failed(_) => false,
        };
        if self.is_stopping() || !may_change {
            return;
        }
        match self.jobs.failure_cause(upstream) {
            failure_cause if gate == DependencyGate::Open => {
                if let Some(cause) = failure_cause {
                    self.fail_gate_and_waiting_tasks(job, cause);
                }
                return;
            }
            Some(cause) if !allows_failure => self.jobs.fail_gate(job, cause),
            _ => self.jobs.try_open_gate(job, &self.services),
        }
        let may_be_finished_or_held =
            self.recovery.is_resumed() || self.jobs[job].finished_count > 0 || self.is_reopening();
        self.queue_or_finish_tasks(job, 0..self.jobs[job].spec.task_count, may_be_finished_or_held);
    }

    /// Queues a waiting task if its dependencies are satisfied, or finishes it if they never can be.
    pub(super) fn reevaluate_task(&mut self, task: TaskId) {
        if let DependencyGate::Failed(cause) = self.jobs[task.job].gate
            && !self.is_stopping()
            && !self.is_held(task)
        {
            return self.finish_blocked_tasks([task], cause);
        }
        let may_queue = self.jobs[task.job].gate == DependencyGate::Open && !self.is_stopping();
        if !may_queue || !self.jobs.is_pending(task) || self.queue.contains(task) || self.is_held(task) {
            return;
        }
        match self.jobs.per_task_status(task) {
            DependencyStatus::Pending => {}
            DependencyStatus::NeedsRows => self.effects.push(ManagerEffect::ReadRows { job: task.job }),
            DependencyStatus::Unsatisfiable(reason) => self.cancel_task(task, Some(reason)),
            DependencyStatus::Satisfied => {
                self.enqueue_or_delay(task);
                self.queue.request_schedulability_check();
            }
        }
    }

    /// Reevaluates the dependents of all tasks and jobs that have just finished. Cancellations propagate transitively.
    pub(super) fn process_finish_events(&mut self) {
        while let Some(event) = self.jobs.pop_finish_event() {
            let (upstream, finished_group) = match event {
                FinishEvent::KeyFinishedOrFailed(dependent, key) => {
                    self.reevaluate_key(dependent, key);
                    continue;
                }
                FinishEvent::JobFinishedOrFailed(job) => (job, None),
                FinishEvent::TaskFinished(task) => (task.job, Some(task.index / self.jobs[task.job].spec.group_size)),
            };
            for i in 0..self.jobs[upstream].dependents.len() {
                let dependent = self.jobs[upstream].dependents[i];
                match finished_group {
                    _ if self.jobs[dependent.job].joins.contains_key(&dependent.dependency_index) => {}
                    Some(group) if dependent.is_per_task => self.reevaluate_group(dependent.job, group),
                    None if !dependent.is_per_task => self.reevaluate_gate(dependent, upstream),
                    _ => {}
                }
            }
        }
    }

    fn reevaluate_key(&mut self, DependentJob { job, dependency_index, .. }: DependentJob, key: u32) {
        let groups = Arc::clone(self.jobs[job].joins[&dependency_index].join.downstream.rows(key));
        for group in groups.iter() {
            self.reevaluate_group(job, *group);
        }
    }

    fn reevaluate_group(&mut self, job: JobId, group: u32) {
        let task_count = self.jobs[job].spec.task_count;
        for index in self.jobs[job].group_range(group).filter(|index| *index < task_count) {
            self.reevaluate_task(TaskId { job, index });
        }
    }
}
