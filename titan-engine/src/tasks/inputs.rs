//! The input files that hosts need to run a detached batch.

use std::path::{Path, PathBuf};

use titan_collections::SortedSet;
use titan_manager::journal::Past;
use titan_proto::id::{JobId, TaskId};

use crate::batch::{Batch, Job, Stdin, Values};
use crate::files::{Committed, listing};
use crate::tasks::command;

/// The input files of a set of tasks.
#[derive(Debug, Default)]
pub struct Inputs {
    pub files: SortedSet<PathBuf>,
    /// Inputs that do not exist. Another job may still create them.
    pub missing: SortedSet<PathBuf>,
}

/// Returns the files that the unfinished tasks of a batch need, besides its snapshot. All of their values must be in the log.
pub fn of_unfinished(batch: &Batch, past: &mut Past) -> Inputs {
    let made = Committed::of_past(past);
    let mut needed = Needed::new(&batch.root, &made);
    for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
        for task in (0..past.taken(id)).map(|index| TaskId { job: id, index }) {
            if let Some(values) = past.values(task).filter(|_| !past.is_told(task)) {
                needed.add(job, &values, task.index);
            }
        }
        past.controls.added_values().zip(past.taken(id)..).for_each(|(values, index)| needed.add(job, values, index));
        needed.add_array(job);
    }
    needed.inputs
}

/// Returns the files that the tasks of added values need. `first` is the index of the first task. Fails if a value
/// makes an invalid path.
pub fn of_added(batch: &Batch, job: &Job, added: &[Vec<Vec<u8>>], first: u32) -> Result<Inputs, String> {
    let made = Committed::default();
    let mut needed = Needed::new(&batch.root, &made);
    for (values, index) in added.iter().zip(first..) {
        command::files(job, values, u64::from(index) + 1, job.has_files())?;
        needed.add(job, values, index);
    }
    Ok(needed.inputs)
}

/// Returns the files that the services of a batch are given.
pub fn of_services(batch: &Batch) -> SortedSet<PathBuf> {
    let made = Committed::default();
    let mut needed = Needed::new(&batch.root, &made);
    batch.jobs.iter().filter(|job| job.service.is_some()).for_each(|job| needed.add_array(job));
    needed.inputs.files
}

/// The files that tasks are given.
struct Needed<'a> {
    root: &'a Path,
    /// Files that jobs have left here.
    made: &'a Committed,
    inputs: Inputs,
}

impl<'a> Needed<'a> {
    fn new(root: &'a Path, made: &'a Committed) -> Self {
        Self { root, made, inputs: Inputs::default() }
    }

    /// Adds the files that the tasks of an array are given.
    fn add_array(&mut self, job: &Job) {
        if let Values::Array(array) = &job.values {
            (0..array.count() as u32).for_each(|index| self.add(job, &array.values(index), array.position(index)));
        }
    }

    /// Adds the files that a task is given.
    fn add(&mut self, job: &Job, values: &[Vec<u8>], index: u32) {
        if !job.is_command() {
            return;
        }
        let of_task = command::files(job, values, u64::from(index) + 1, job.has_files()).unwrap_or_default();
        let of_jobs = self.made.of(&of_task.of_jobs);
        if let Some(chunk) = of_task.chunk.filter(|_| job.stdin != Stdin::PipeChunk) {
            let path = self.root.join(chunk.path);
            let set = if path.exists() { &mut self.inputs.files } else { &mut self.inputs.missing };
            set.insert(path);
        }
        for input in of_task.inputs.iter().chain(&of_jobs) {
            let paths = listing::named_paths(self.root, std::slice::from_ref(input)).unwrap_or_default();
            for path in paths {
                let set = if path.exists() { &mut self.inputs.files } else { &mut self.inputs.missing };
                set.insert(path);
            }
        }
    }
}
