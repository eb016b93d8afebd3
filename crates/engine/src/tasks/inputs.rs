//! The input files that hosts need to run a detached batch.

use std::path::{Path, PathBuf};

use titan_collections::SortedSet;
use titan_manager::journal::{Past, PlacedContent};
use titan_project::files::implied::ImpliedDirectories;
use titan_project::files::{Committed, Location, listing};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, InputSpec, Job, Stdin, Values};
use titan_spec::order::TaskOrder;
use titan_spec::paths::path_of;

use super::{TaskError, command};

/// The input files of a set of tasks.
#[derive(Debug, Default)]
pub struct Inputs {
    pub files: SortedSet<PathBuf>,
    /// The existing directories above outputs. Tasks get their modes, but not their contents.
    pub output_directories: SortedSet<PathBuf>,
    /// Inputs that do not exist. Another job may still create them.
    pub missing: SortedSet<PathBuf>,
}

/// Returns the files that the unfinished tasks of a batch need, besides its snapshot. All of their values must be in the log.
pub fn of_unfinished(batch: &Batch, past: &mut Past) -> Inputs {
    let mut needed = Needed::new(&batch.root);
    needed.add_versions(batch, past);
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
pub fn of_added(batch: &Batch, job: &Job, added: &[Vec<Vec<u8>>], first: u32) -> Result<Inputs, TaskError> {
    let mut needed = Needed::new(&batch.root);
    for (values, index) in added.iter().zip(first..) {
        command::files(job, values, u64::from(index) + 1, job.has_files())?;
        needed.add(job, values, index);
    }
    Ok(needed.inputs)
}

/// Returns the files that the services of a batch are given.
pub fn of_services(batch: &Batch) -> Inputs {
    let mut needed = Needed::new(&batch.root);
    batch.jobs.iter().filter(|job| job.service.is_some()).for_each(|job| needed.add_array(job));
    needed.inputs
}

/// The files that tasks are given.
struct Needed<'a> {
    root: &'a Path,
    inputs: Inputs,
}

impl<'a> Needed<'a> {
    fn new(root: &'a Path) -> Self {
        Self { root, inputs: Inputs::default() }
    }

    /// Adds the outputs that later tasks may get without naming their paths.
    fn add_versions(&mut self, batch: &Batch, past: &Past) {
        let of_job = |input: &InputSpec| if let InputSpec::OfJob(job) = input { Some(*job) } else { None };
        let named: SortedSet<JobId> = batch.jobs.iter().flat_map(|job| &job.inputs).filter_map(of_job).collect();
        let are_inherited = batch.has_inheriting_jobs();
        let committed = Committed::restore(TaskOrder::default(), past);
        for job in batch.jobs_feeding_others() {
            let versions = committed.lock();
            let needed = versions.of_job(job).filter(|(_, version)| match (version.content, &version.location) {
                (PlacedContent::Folder | PlacedContent::UnchangedDirectory | PlacedContent::Deleted, _)
                | (_, Location::Unplaced | Location::Cached) => false,
                (PlacedContent::Symlink(_) | PlacedContent::UnchangedSymlink(_), _) => named.contains(&job),
                (_, location) => are_inherited || named.contains(&job) || *location != Location::AtPath,
            });
            let paths = needed.map(|(path, version)| self.root.join(path_of(version.written_at(path))));
            self.inputs.files.extend(paths.filter(|path| path.exists()));
        }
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
        for path in ImpliedDirectories::above_outputs(&of_task.outputs).local_paths(self.root) {
            if !self.inputs.output_directories.contains(&path) && path.is_dir() {
                self.inputs.output_directories.insert(path);
            }
        }
        let chunk = of_task.chunk.filter(|_| job.stdin != Stdin::PipeChunk).map(|chunk| self.root.join(chunk.path));
        let named = |input| listing::named_paths(self.root, std::slice::from_ref(input)).unwrap_or_default();
        for path in chunk.into_iter().chain(of_task.inputs.iter().flat_map(named)) {
            let set = if path.exists() { &mut self.inputs.files } else { &mut self.inputs.missing };
            set.insert(path);
        }
    }
}
