//! The parameter values of tasks, whether read from a job's sources or added by the user.

use std::collections::BTreeMap;

use titan_proto::id::{JobId, TaskId};

use super::{RecoveredState, ValuesFingerprint};
use crate::control::{ParameterValues, RequestId};

/// The input that one job has consumed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct JobInputs {
    /// Fingerprints of the values that were read from the job's sources, in order.
    fingerprints: Vec<ValuesFingerprint>,
    /// The values that were read most recently.
    last_values: Option<ParameterValues>,
    /// Number of tasks that were created from values that the user added.
    added_task_count: u32,
}

impl RecoveredState {
    pub(super) fn apply_values_read(&mut self, task: TaskId, values: ParameterValues) {
        let inputs = self.job_inputs.entry(task.job).or_default();
        // Values are journaled in task order. If an entry is repeated, truncating drops the task's earlier fingerprint.
        inputs.fingerprints.truncate(task.index.saturating_sub(inputs.added_task_count) as usize);
        inputs.fingerprints.push(ValuesFingerprint::new(&values));
        inputs.last_values.get_or_insert_default().clone_from(&values);
        self.values.insert(task, values);
    }

    pub(super) fn apply_values_appended(
        &mut self,
        request: RequestId,
        first_task: TaskId,
        values: Vec<ParameterValues>,
    ) {
        self.controls.remove_pending_addition(request);
        self.job_inputs.entry(first_task.job).or_default().added_task_count += values.len() as u32;
        self.values.extend(first_task.and_following().zip(values));
    }

    /// Returns the number of a job's tasks whose values are in the journal.
    pub fn count_tasks_with_values(&self, job: JobId) -> u32 {
        self.job_inputs.get(&job).map_or(0, |inputs| inputs.fingerprints.len() as u32 + inputs.added_task_count)
    }

    /// Returns the fingerprints of all values that were read from a job's sources, in order.
    pub fn fingerprints(&self, job: JobId) -> &[ValuesFingerprint] {
        self.job_inputs.get(&job).map_or(&[], |inputs| &inputs.fingerprints)
    }

    /// Returns the values that were read last from a job's sources.
    pub fn last_values(&self, job: JobId) -> Option<&[Vec<u8>]> {
        self.job_inputs.get(&job)?.last_values.as_deref()
    }

    /// Returns the values of a job's tasks that have not been reported as COMPLETED.
    pub fn retained_values(&self, job: JobId) -> impl Iterator<Item = &[Vec<u8>]> {
        self.values.iter().filter(move |(task, _)| task.job == job).map(|(_, values)| &values[..])
    }

    /// Removes and returns the values of a task that has not been reported as COMPLETED.
    pub fn take_values(&mut self, task: TaskId) -> Option<ParameterValues> {
        self.values.remove(&task)
    }

    /// Returns the values of a job's FAILED tasks that have been reported, by task index.
    pub fn values_of_reported_failures(&self, job: JobId) -> BTreeMap<u32, ParameterValues> {
        let job_values = self.values.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        // The values of a COMPLETED task are removed when it is reported, so any reported task here is FAILED.
        job_values
            .filter(|(task, _)| self.is_reported(**task))
            .map(|(task, values)| (task.index, values.clone()))
            .collect()
    }
}
