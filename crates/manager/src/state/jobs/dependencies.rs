//! Dependencies between jobs.
//!
//! A job's dependencies on entire jobs are summarized in its *gate* ([`DependencyGate`]). A per-task dependency is
//! looked up by key when the upstream task finishes, so tasks need no dependency lists. The cost of finishing a task
//! does not grow with the number of jobs, or with a job's other dependencies.

use std::collections::BTreeSet;

use titan_proto::id::{JobId, TaskId};

use super::{JobTable, ManagedJob, TaskState};
use crate::event::JobDependency;
use crate::state::services::ServiceTable;

/// The combined state of a job's dependencies on entire jobs. Its tasks may start only while the gate is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DependencyGate {
    /// Some upstream jobs have not finished yet.
    Waiting,
    /// All dependencies are satisfied.
    Open,
    /// The tasks can never start, because this upstream task is FAILED or CANCELLED.
    Failed(TaskId),
}

/// The reverse edge of a [`JobDependency`], stored in the upstream job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DependentJob {
    pub(crate) job: JobId,
    /// The index among the dependent job's dependencies.
    pub(crate) dependency_index: usize,
    pub(crate) is_per_task: bool,
    pub(crate) allows_failure: bool,
}

/// An event that may unblock or cancel dependent tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FinishEvent {
    /// A task has reached a final state.
    TaskFinished(TaskId),
    /// The upstream tasks with this key have finished, or one of them is FAILED or CANCELLED.
    KeyFinishedOrFailed(DependentJob, u32),
    /// A job has finished, or one of its tasks is FAILED or CANCELLED and may fail the gates of dependent jobs.
    JobFinishedOrFailed(JobId),
}

/// The combined state of a task's per-task dependencies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DependencyStatus {
    /// All upstream tasks have finished in an acceptable state.
    Satisfied,
    /// Some upstream tasks have not finished yet.
    Pending,
    /// The task stands for a job whose rows can now be read.
    NeedsRows,
    /// The task can never start, for this reason.
    Unsatisfiable(String),
}

impl JobTable {
    /// Recomputes a job's gate from all of its dependencies, unless the gate is already open.
    pub(crate) fn recompute_gate(&mut self, job: JobId, services: &ServiceTable) {
        if self[job].gate == DependencyGate::Open {
            return;
        }
        self.job_mut(job).satisfied_prefix_len = 0;
        let mut strict_dependencies = self[job]
            .spec
            .dependencies
            .iter()
            .filter(|dependency| !dependency.is_per_task && !dependency.allows_failure);
        match strict_dependencies.find_map(|dependency| self.failure_cause(dependency.job)) {
            Some(cause) => self.fail_gate(job, cause),
            None => self.try_open_gate(job, services),
        }
    }

    /// Opens a job's gate if all of its upstream jobs have finished and all of its services are up.
    pub(crate) fn try_open_gate(&mut self, job: JobId, services: &ServiceTable) {
        let ManagedJob { spec, satisfied_prefix_len, .. } = &self[job];
        let is_satisfied = |dependency: &&JobDependency| {
            let upstream = &self[dependency.job];
            let has_completed = upstream.is_finished() && upstream.failure_cause_index.is_none();
            match upstream.spec.service {
                Some(_) => {
                    has_completed || services.is_up(dependency.job) || services.was_shut_down_previously(dependency.job)
                }
                // A failed upstream job is not handled here: its finish event is still queued, and will fail the gate.
                None => {
                    has_completed || dependency.is_per_task || (upstream.is_finished() && dependency.allows_failure)
                }
            }
        };
        let unchecked_dependencies = &spec.dependencies[*satisfied_prefix_len..];
        let satisfied_count = satisfied_prefix_len + unchecked_dependencies.iter().take_while(is_satisfied).count();
        let job = self.job_mut(job);
        job.satisfied_prefix_len = satisfied_count;
        job.gate =
            if satisfied_count == job.spec.dependencies.len() { DependencyGate::Open } else { DependencyGate::Waiting };
    }

    pub(crate) fn fail_gate(&mut self, job: JobId, cause: TaskId) {
        self.job_mut(job).gate = DependencyGate::Failed(cause);
    }

    /// Returns the task that makes a job count as failed for its dependents. A service counts as failed only when too
    /// few replicas remain.
    pub(crate) fn failure_cause(&self, job: JobId) -> Option<TaskId> {
        let ManagedJob { spec, tasks, failure_cause_index, .. } = &self[job];
        let index = (*failure_cause_index)?;
        let failed_count = || tasks.iter().filter(|task| task.state == TaskState::Failed).count();
        let has_failed =
            spec.service.as_ref().is_none_or(|service| tasks.len() < failed_count() + service.min_ready as usize);
        has_failed.then_some(TaskId { job, index })
    }

    /// Restores a FAILED task as the cause that dependent tasks cite when they are cancelled.
    pub(crate) fn restore_failure_cause(&mut self, task: TaskId) {
        if self.state(task) == TaskState::Failed {
            self.job_mut(task.job).failure_cause_index = Some(task.index);
        }
    }

    /// Recomputes a job's failure cause, as its first FAILED or CANCELLED task, after some tasks were reopened.
    pub(crate) fn recompute_failure_cause(&mut self, job: JobId) {
        let is_unsuccessful = |task: &TaskId| matches!(self.state(*task), TaskState::Failed | TaskState::Cancelled);
        let first_unsuccessful_task = self[job].failure_cause_index.and_then(|_| self.tasks(job).find(is_unsuccessful));
        self.job_mut(job).failure_cause_index = first_unsuccessful_task.map(|task| task.index);
    }

    /// Returns true if any task that depends on a service, directly or through other services, is running or has
    /// completed.
    pub(crate) fn was_service_used(&self, service: JobId) -> bool {
        // A job depends only on earlier jobs, so each is visited once.
        let mut services = BTreeSet::from([service]);
        while let Some(service) = services.pop_first() {
            for dependent in &self[service].dependents {
                let job = &self[dependent.job];
                if job.spec.service.is_some() {
                    services.insert(dependent.job);
                } else if job.tasks.iter().any(|task| matches!(task.state, TaskState::Completed | TaskState::Live(_))) {
                    return true;
                }
            }
        }
        false
    }

    /// Removes and returns the latest finish event whose dependents have not been reevaluated.
    pub(crate) fn pop_finish_event(&mut self) -> Option<FinishEvent> {
        self.finish_events.pop()
    }

    pub(crate) fn clear_finish_events(&mut self) {
        self.finish_events.clear();
    }

    /// Returns true if all dependencies of a task allow it to start.
    pub(crate) fn are_dependencies_satisfied(&self, task: TaskId) -> bool {
        self[task.job].gate == DependencyGate::Open && self.per_task_status(task) == DependencyStatus::Satisfied
    }

    /// Returns the indexes of the groups of `job` that wait for one of `tasks` through a per-task dependency.
    pub(crate) fn groups_waiting_for(&self, job: JobId, tasks: &BTreeSet<TaskId>) -> BTreeSet<u32> {
        let mut groups = BTreeSet::new();
        for (dependency_index, &JobDependency { job: upstream, .. }) in self[job].per_task_dependencies() {
            let tasks = tasks.range(TaskId { job: upstream, index: 0 }..=TaskId { job: upstream, index: u32::MAX });
            match self[job].joins.get(&dependency_index) {
                Some(progress) => {
                    let keys: BTreeSet<u32> = tasks.map(|task| progress.upstream_key(task.index)).collect();
                    groups.extend(keys.into_iter().flat_map(|key| progress.join.downstream.rows(key).iter()));
                }
                None => groups.extend(tasks.map(|task| task.index / self[upstream].spec.group_size)),
            }
        }
        groups
    }

    /// Evaluates the per-task dependencies of a job that awaits its rows. Its joins need the upstream rows too.
    fn row_status(&self, job: JobId) -> DependencyStatus {
        let mut status = DependencyStatus::NeedsRows;
        for (_, dependency) in self[job].per_task_dependencies() {
            if self[dependency.job].spec.awaits_rows {
                let upstream_task = TaskId { job: dependency.job, index: 0 };
                if self.state(upstream_task).is_final() {
                    return DependencyStatus::Unsatisfiable(self.describe_failure(upstream_task));
                }
                status = DependencyStatus::Pending;
            }
        }
        status
    }

    /// Evaluates the per-task dependencies of a task.
    pub(crate) fn per_task_status(&self, task: TaskId) -> DependencyStatus {
        if self[task.job].spec.awaits_rows {
            return self.row_status(task.job);
        }
        let mut status = DependencyStatus::Satisfied;
        let group = task.index / self[task.job].spec.group_size;
        for (dependency_index, dependency) in self[task.job].per_task_dependencies() {
            if let Some(progress) = self[task.job].joins.get(&dependency_index) {
                let key = progress.join.downstream.key(group);
                if !dependency.allows_failure
                    && let Some(index) = progress.first_unsuccessful(key)
                {
                    return DependencyStatus::Unsatisfiable(
                        self.describe_failure(TaskId { job: dependency.job, index }),
                    );
                }
                if !progress.is_finished(key) {
                    status = DependencyStatus::Pending;
                }
                continue;
            }
            let upstream = &self[dependency.job];
            for index in upstream.group_range(group) {
                let upstream_task = TaskId { job: dependency.job, index };
                match upstream.tasks.get(index) {
                    None if upstream.spec.is_closed => {
                        let group_number = u64::from(index / upstream.spec.group_size) + 1;
                        return DependencyStatus::Unsatisfiable(format!(
                            "{} has no task {group_number}",
                            upstream.spec.name
                        ));
                    }
                    None => status = DependencyStatus::Pending,
                    Some(task) if !task.state.is_final() => status = DependencyStatus::Pending,
                    Some(task) if task.state == TaskState::Completed || dependency.allows_failure => {}
                    Some(_) => return DependencyStatus::Unsatisfiable(self.describe_failure(upstream_task)),
                }
            }
        }
        status
    }

    /// Describes a FAILED or CANCELLED task for its dependents.
    pub(crate) fn describe_failure(&self, task: TaskId) -> String {
        let state_name = if self[task].state == TaskState::Failed { "FAILED" } else { "CANCELLED" };
        format!("task {} {state_name}", self.display_id(task))
    }
}
