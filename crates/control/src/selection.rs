//! The parts of the replicated log that a reader asks for.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use titan_proto::id::JobId;

/// How much of a task's result a reader wants. Each part includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ResultPart {
    Nothing,
    /// A command's stdout and stderr, without the output files that follow them.
    Output,
    Whole,
}

/// Whether a reader wants the journal entries that list the output files of each task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLists {
    Omitted,
    Included,
}

/// What a reader wants of the replicated log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSelection {
    /// The part of the results of the jobs that `results_by_job` does not list.
    pub results: ResultPart,
    pub results_by_job: BTreeMap<JobId, ResultPart>,
    pub file_lists: FileLists,
}

impl LogSelection {
    pub const EVERYTHING: Self = Self::new(ResultPart::Whole, FileLists::Included);

    /// Selects the same part of the results of all jobs.
    pub const fn new(results: ResultPart, file_lists: FileLists) -> Self {
        Self { results, results_by_job: BTreeMap::new(), file_lists }
    }

    pub(crate) fn part_of(&self, job: JobId) -> ResultPart {
        self.results_by_job.get(&job).copied().unwrap_or(self.results)
    }

    /// Returns the part that is selected for each job.
    pub(crate) fn parts(&self) -> impl Iterator<Item = ResultPart> {
        self.results_by_job.values().copied().chain([self.results])
    }
}
