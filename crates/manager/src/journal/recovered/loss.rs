//! Decides which attempts from a lost part of a journal may still be adopted.
//!
//! An agent identifies an attempt's task only by its number. If the journal has lost what that number stood for, or the
//! results that the attempt has read, the task may now have other values or inputs. Its old attempt is then *stale*.

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};

use super::RecoveredState;
use crate::event::JobSpec;

/// What a journal contained at the point at which entries are missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JournalLoss {
    /// The highest epoch that the lost entries can have.
    last_epoch: Epoch,
    assigned_attempts: BTreeSet<AttemptId>,
    /// For each job, the number of leading tasks whose values and inputs cannot change.
    fixed_task_counts: BTreeMap<JobId, u32>,
    /// The jobs whose results cannot change.
    settled_jobs: BTreeSet<JobId>,
}

impl JournalLoss {
    pub(super) fn new(state: &RecoveredState) -> Self {
        let defined_task_count = |job| {
            if state.is_closed(job) {
                state.task_count(job)
            } else {
                // This leaves out the task that stands for unread rows.
                state.count_tasks_with_values(job)
            }
        };
        Self {
            last_epoch: state.epoch,
            assigned_attempts: state.assigned_attempts.keys().copied().collect(),
            fixed_task_counts: state.jobs.keys().map(|&job| (job, defined_task_count(job))).collect(),
            settled_jobs: state.jobs.keys().copied().filter(|job| state.has_completed(*job)).collect(),
        }
    }

    /// Takes a job's dependencies into account, which the journal does not record. Jobs must be added in order.
    pub(crate) fn add_job(&mut self, job: JobId, spec: &JobSpec) {
        if spec.dependencies.iter().any(|dependency| !self.settled_jobs.contains(&dependency.job)) {
            self.fixed_task_counts.remove(&job);
            self.settled_jobs.remove(&job);
            return;
        }
        if spec.service.is_some() {
            self.settled_jobs.insert(job);
        }
        // The specification alone defines the tasks of such a job.
        if spec.is_closed && spec.dependencies.is_empty() {
            self.fixed_task_counts.insert(job, spec.task_count);
        }
    }

    pub(crate) fn is_stale(&self, attempt: AttemptId, task: TaskId) -> bool {
        let is_lost = attempt.epoch <= self.last_epoch && !self.assigned_attempts.contains(&attempt);
        let is_fixed = self.fixed_task_counts.get(&task.job).is_some_and(|count| task.index < *count);
        is_lost && !is_fixed
    }
}
