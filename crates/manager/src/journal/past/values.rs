//! The values that tasks were made of: those read from a job's sources, and those that the user added.

use titan_collections::SortedMap;
use titan_proto::id::{JobId, TaskId};

use super::{Past, ValuesMark};
use crate::control::{RequestId, Values};

/// What one job has taken.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Taken {
    /// Marks of the values from its sources, in order.
    marks: Vec<ValuesMark>,
    /// The last of these values.
    last: Option<Values>,
    /// Number of tasks that were made of added values.
    appended: u32,
}

impl Past {
    pub(super) fn add_taken(&mut self, task: TaskId, values: Values) {
        let taken = self.taken.entry(task.job).or_default();
        // A task's values are noted in order, once.
        taken.marks.truncate(task.index.saturating_sub(taken.appended) as usize);
        taken.marks.push(ValuesMark::of(&values));
        taken.last.get_or_insert_default().clone_from(&values);
        self.values.insert(task, values);
    }

    pub(super) fn add_appended(&mut self, request: RequestId, first: TaskId, values: Vec<Values>) {
        self.controls.note_appended(request);
        self.taken.entry(first.job).or_default().appended += values.len() as u32;
        self.values.extend(first.onwards().zip(values));
    }

    /// Returns the number of a job's tasks whose values are in the journal.
    pub fn taken(&self, job: JobId) -> u32 {
        self.taken.get(&job).map_or(0, |taken| taken.marks.len() as u32 + taken.appended)
    }

    /// Returns the marks of all values that were read from a job's sources, in order.
    pub fn marks(&self, job: JobId) -> &[ValuesMark] {
        self.taken.get(&job).map_or(&[], |taken| &taken.marks)
    }

    /// Returns the values that were read last from a job's sources.
    pub fn last_values(&self, job: JobId) -> Option<&[Vec<u8>]> {
        self.taken.get(&job)?.last.as_deref()
    }

    /// Returns the values of the tasks that have not completed.
    pub fn unfinished_values(&self, job: JobId) -> impl Iterator<Item = &[Vec<u8>]> {
        self.values.iter().filter(move |(task, _)| task.job == job).map(|(_, values)| &values[..])
    }

    /// Takes the values of a task whose end has not been reported.
    pub fn values(&mut self, task: TaskId) -> Option<Values> {
        self.values.remove(&task)
    }

    /// Returns the values of those FAILED tasks of a job whose end has been reported, by index.
    pub fn failed_values(&self, job: JobId) -> SortedMap<u32, Values> {
        let of_job = self.values.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        of_job.filter(|(task, _)| self.is_told(**task)).map(|(task, values)| (task.index, values.clone())).collect()
    }
}
