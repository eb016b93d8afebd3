//! A job that another program drives through Titan's stdin and stdout (`titan map --embedded`).
//!
//! A task's first value is its name. The second is data that only the worker understands, and any others are files.

use super::Batch;
use super::job::Job;
use crate::paths::{DeclaredInput, PathError};

const FIRST_FILE_POSITION: usize = 2;

impl Job {
    /// Returns how many of a task's values are meant for people.
    pub fn max_displayed_values(&self) -> usize {
        if self.is_embedded { 1 } else { usize::MAX }
    }

    /// Returns the files that the values of an embedded job's task name. A task that runs in a directory of this
    /// machine reads them where they are, and needs no such inputs.
    pub(super) fn embedded_inputs(&self, values: &[Vec<u8>]) -> Result<Vec<DeclaredInput>, PathError> {
        if !self.is_embedded || !self.has_files() {
            return Ok(Vec::new());
        }
        let to_input =
            |path: &Vec<u8>| DeclaredInput::new(&self.derived.project_dir.relativize(path, /* is_glob */ false), false);
        values.iter().skip(FIRST_FILE_POSITION).map(to_input).collect()
    }
}

impl Batch {
    /// Returns `true` if the results are of use only to the program that started the batch.
    pub fn is_embedded(&self) -> bool {
        self.jobs.iter().any(|job| job.is_embedded)
    }
}
