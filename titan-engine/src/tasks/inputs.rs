//! Files that tasks are given, for hosts that go on without this machine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::batch::{Batch, Job, Values};
use crate::files::{Committed, listing};
use crate::tasks::command;

/// Returns the files that the services of a batch are given.
pub fn of_services(batch: &Batch) -> BTreeSet<PathBuf> {
    let made = Committed::default();
    let mut needed = Needed::new(&batch.root, &made);
    batch.jobs.iter().filter(|job| job.service.is_some()).for_each(|job| needed.add_array(job));
    needed.files
}

/// The files that tasks are given.
pub(crate) struct Needed<'a> {
    root: &'a Path,
    /// Files that jobs have left here.
    made: &'a Committed,
    pub(crate) files: BTreeSet<PathBuf>,
}

impl<'a> Needed<'a> {
    pub(crate) fn new(root: &'a Path, made: &'a Committed) -> Self {
        Self { root, made, files: BTreeSet::new() }
    }

    /// Adds the files that the tasks of an array are given.
    pub(crate) fn add_array(&mut self, job: &Job) {
        if let Values::Array(array) = &job.values {
            (0..array.count() as u32).for_each(|index| self.add(job, &array.values(index), array.position(index)));
        }
    }

    /// Adds the files that a task is given, as far as they are there: other tasks may still have to make some.
    pub(crate) fn add(&mut self, job: &Job, values: &[Vec<u8>], index: u32) {
        if !job.is_command() {
            return;
        }
        let of_task = command::files(job, values, u64::from(index) + 1, job.has_files()).unwrap_or_default();
        let of_jobs = self.made.of(&of_task.of_jobs);
        for input in of_task.inputs.iter().chain(&job.base).chain(&of_jobs) {
            let paths = listing::named_paths(self.root, std::slice::from_ref(input)).unwrap_or_default();
            self.files.extend(paths.into_iter().filter(|path| path.exists()));
        }
    }
}
