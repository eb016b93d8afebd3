//! Stores the outcome and values of every task, compactly enough for millions of tasks.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

use titan_manager::{TaskCounts, TaskLifecycle, TaskOutcome};
use titan_proto::failure::FailureReason;
use titan_proto::id::{JobId, TaskId};

use super::attempts::AttemptIndex;

/// A value for each task, stored in one array per job.
#[derive(Debug, Default)]
pub(super) struct PerTask<T>(Vec<Vec<T>>);

impl<T: Default> PerTask<T> {
    pub(super) fn get(&self, task: TaskId) -> Option<&T> {
        self.0.get(task.job.0 as usize)?.get(task.index as usize)
    }

    pub(super) fn get_mut(&mut self, task: TaskId) -> &mut T {
        get_or_grow(get_or_grow(&mut self.0, task.job.0), task.index)
    }
}

fn get_or_grow<T: Default>(items: &mut Vec<T>, index: u32) -> &mut T {
    let index = index as usize;
    if index >= items.len() {
        items.resize_with(index + 1, T::default);
    }
    &mut items[index]
}

/// The recorded outcome of a task.
#[derive(Debug)]
pub(super) struct FinishedTask {
    pub(super) state: TaskLifecycle,
    pub(super) attempt_count: u32,
    /// The accepted attempt, or else the last failed one.
    pub(super) attempt: Option<AttemptIndex>,
    /// `None` if the task has completed, or was stopped together with the batch.
    pub(super) reason: Option<Arc<FailureReason>>,
    pub(super) at_ms: u64,
}

#[derive(Debug, Default)]
struct JobExtent {
    task_count: u32,
    is_closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct TaskTable {
    jobs: Vec<JobExtent>,
    outcomes: PerTask<Option<FinishedTask>>,
    /// Whether a task has ever been FAILED or CANCELLED.
    was_unsuccessful: PerTask<bool>,
    /// The values of all tasks, concatenated.
    value_bytes: Vec<u8>,
    /// The end of each value in `value_bytes`.
    value_ends: Vec<usize>,
    /// The positions in `value_ends` of each task's values.
    value_ranges: PerTask<std::ops::Range<usize>>,
    /// Many tasks usually fail for the same reason, which is stored once.
    reasons: HashSet<Arc<FailureReason>>,
    pub(super) attempt_messages: HashSet<Arc<String>>,
}

impl TaskTable {
    pub(super) fn grow(&mut self, job: JobId, task_count: u32) {
        let extent = get_or_grow(&mut self.jobs, job.0);
        extent.task_count = extent.task_count.max(task_count);
    }

    pub(super) fn set_final_count(&mut self, job: JobId, task_count: u32) {
        *get_or_grow(&mut self.jobs, job.0) = JobExtent { task_count, is_closed: true };
    }

    pub(super) fn close(&mut self, job: JobId) {
        get_or_grow(&mut self.jobs, job.0).is_closed = true;
    }

    pub(super) fn count(&self, job: JobId) -> u32 {
        self.jobs.get(job.0 as usize).map_or(0, |extent| extent.task_count)
    }

    /// Returns `true` if more tasks may be added.
    pub(super) fn is_growing(&self) -> bool {
        self.jobs.iter().any(|extent| !extent.is_closed)
    }

    /// Returns the number of tasks of each job, and whether it may grow.
    pub(super) fn totals(&self) -> Vec<TaskCounts> {
        let totals = |extent: &JobExtent| TaskCounts {
            total: extent.task_count.into(),
            is_growing: !extent.is_closed,
            ..TaskCounts::default()
        };
        self.jobs.iter().map(totals).collect()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = TaskId> {
        let job_tasks =
            |(extent, job): (&JobExtent, JobId)| (0..extent.task_count).map(move |index| TaskId { job, index });
        self.jobs.iter().zip((0..).map(JobId)).flat_map(job_tasks)
    }

    pub(super) fn outcome(&self, task: TaskId) -> Option<&FinishedTask> {
        self.outcomes.get(task)?.as_ref()
    }

    pub(super) fn has_failed(&self, task: TaskId) -> bool {
        self.outcome(task).is_some_and(|outcome| outcome.state == TaskLifecycle::Failed)
    }

    /// Returns the tasks that are recorded as FAILED or CANCELLED.
    pub(super) fn unsuccessful(&self) -> Vec<TaskId> {
        self.ids()
            .filter(|task| self.outcome(*task).is_some_and(|outcome| outcome.state != TaskLifecycle::Completed))
            .collect()
    }

    pub(super) fn finish(&mut self, outcome: &TaskOutcome, attempt: Option<AttemptIndex>, at_ms: u64) {
        let reason = outcome.reason.as_ref().map(|reason| intern(&mut self.reasons, reason));
        let finished =
            FinishedTask { state: outcome.state, attempt_count: outcome.attempt_count, attempt, reason, at_ms };
        *self.outcomes.get_mut(outcome.task) = Some(finished);
        if outcome.state != TaskLifecycle::Completed {
            *self.was_unsuccessful.get_mut(outcome.task) = true;
        }
    }

    pub(super) fn was_unsuccessful(&self, task: TaskId) -> bool {
        self.was_unsuccessful.get(task) == Some(&true)
    }

    pub(super) fn reopen(&mut self, task: TaskId) {
        *self.outcomes.get_mut(task) = None;
    }

    /// Forgets that a task was cancelled, because it is running.
    pub(super) fn clear_cancellation(&mut self, task: TaskId) {
        self.outcomes.get_mut(task).take_if(|outcome| outcome.state == TaskLifecycle::Cancelled);
    }

    pub(super) fn set_values(&mut self, task: TaskId, values: &[Vec<u8>]) {
        let first_position = self.value_ends.len();
        for value in values {
            self.value_bytes.extend_from_slice(value);
            self.value_ends.push(self.value_bytes.len());
        }
        *self.value_ranges.get_mut(task) = first_position..self.value_ends.len();
    }

    /// Returns the values that the journal has for a task.
    pub(super) fn values(&self, task: TaskId) -> impl Iterator<Item = &[u8]> {
        self.value_ranges.get(task).cloned().unwrap_or_default().map(|position| {
            let start = position.checked_sub(1).map_or(0, |previous| self.value_ends[previous]);
            &self.value_bytes[start..self.value_ends[position]]
        })
    }
}

/// Returns the copy of `value` that all equal values share.
pub(super) fn intern<T: Clone + Eq + Hash>(values: &mut HashSet<Arc<T>>, value: &T) -> Arc<T> {
    if !values.contains(value) {
        values.insert(Arc::new(value.clone()));
    }
    Arc::clone(values.get(value).expect("the value was inserted above"))
}
