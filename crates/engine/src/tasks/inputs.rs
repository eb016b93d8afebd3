//! Lists the input files that hosts need to run a detached batch.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use titan_manager::journal::{CommittedContent, RecoveredState};
use titan_project::files::implied_dirs::ImpliedDirectories;
use titan_project::files::{SharedVersionIndex, VersionLocation, listing};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, InputSpec, Job, StdinSpec};
use titan_spec::order::TaskOrder;
use titan_spec::paths::path_from_bytes;

use super::{TaskError, command};

/// The input files of a set of tasks.
#[derive(Debug, Default)]
pub struct RequiredInputs {
    pub files: BTreeSet<PathBuf>,
    /// The existing parent directories of outputs. Tasks receive the permissions of these directories, but not their
    /// contents.
    pub output_directories: BTreeSet<PathBuf>,
    /// Inputs that do not exist. Another job may still create them.
    pub missing: BTreeSet<PathBuf>,
}

/// Returns the files that the unfinished tasks of a batch need, in addition to its snapshot of shared inputs. The
/// values of all these tasks must be in the journal.
pub fn for_unfinished_tasks(batch: &Batch, recovered: &mut RecoveredState) -> RequiredInputs {
    let mut collector = InputCollector::new(&batch.root);
    collector.add_upstream_outputs(batch, recovered);
    for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
        for task in (0..recovered.count_tasks_with_values(id)).map(|index| TaskId { job: id, index }) {
            if let Some(values) = recovered.take_values(task).filter(|_| !recovered.is_reported(task)) {
                collector.add_task(job, &values, task.index);
            }
        }
        // Also cover the values that the user has added, but that have not become tasks yet.
        recovered
            .controls
            .pending_values()
            .zip(recovered.count_tasks_with_values(id)..)
            .for_each(|(values, index)| collector.add_task(job, values, index));
        for (index, values) in (0..).zip(recovered.rows.get(id).unwrap_or_default()) {
            collector.add_task(job, values, index);
        }
        collector.add_array(job);
    }
    collector.inputs
}

/// Returns the files that the tasks for newly added values need. `first_index` is the index of the first new task.
///
/// Fails if a value expands to an invalid path.
pub fn for_added_values(
    batch: &Batch,
    job: &Job,
    rows: &[Vec<Vec<u8>>],
    first_index: u32,
) -> Result<RequiredInputs, TaskError> {
    let mut collector = InputCollector::new(&batch.root);
    for (values, index) in rows.iter().zip(first_index..) {
        // Called only to validate the paths, because `add_task` ignores errors.
        command::task_files(job, values, u64::from(index) + 1, job.has_files())?;
        collector.add_task(job, values, index);
    }
    Ok(collector.inputs)
}

/// Returns the input files of a batch's services.
pub fn for_services(batch: &Batch) -> RequiredInputs {
    let mut collector = InputCollector::new(&batch.root);
    batch.jobs.iter().filter(|job| job.service.is_some()).for_each(|job| collector.add_array(job));
    collector.inputs
}

/// Accumulates the input files of tasks.
struct InputCollector<'a> {
    root: &'a Path,
    inputs: RequiredInputs,
}

impl<'a> InputCollector<'a> {
    fn new(root: &'a Path) -> Self {
        Self { root, inputs: RequiredInputs::default() }
    }

    /// Adds the output files that finished tasks have already written, and that later tasks may receive without
    /// declaring their paths.
    fn add_upstream_outputs(&mut self, batch: &Batch, recovered: &RecoveredState) {
        let mut referenced_jobs: BTreeSet<JobId> = batch.jobs.iter().flat_map(Job::input_jobs).collect();
        for job in batch.jobs.iter().filter(|job| job.values.is_deferred()) {
            // Rows that are not known yet can name the outputs of any predecessor.
            let last_upstream = job.dependencies.iter().map(|dependency| dependency.job.0).max();
            referenced_jobs.extend(last_upstream.into_iter().flat_map(|last| 0..=last).map(JobId));
        }
        let outputs_become_shared_inputs = batch.has_downstream_shared_inputs();
        let committed_versions = SharedVersionIndex::restore(TaskOrder::default(), recovered);
        for job in batch.jobs_with_consumed_outputs() {
            let versions = committed_versions.lock();
            let required_versions =
                versions.versions_of_job(job).filter(|(_, version)| match (version.content, &version.location) {
                    (
                        CommittedContent::Directory | CommittedContent::UnchangedDirectory | CommittedContent::Deleted,
                        _,
                    )
                    | (_, VersionLocation::Blocked | VersionLocation::InCacheDirectory) => false,
                    (CommittedContent::Symlink(_) | CommittedContent::UnchangedSymlink(_), _) => {
                        referenced_jobs.contains(&job)
                    }
                    (_, location) => {
                        outputs_become_shared_inputs
                            || referenced_jobs.contains(&job)
                            || *location != VersionLocation::AtOriginalPath
                    }
                });
            let paths =
                required_versions.map(|(path, version)| self.root.join(path_from_bytes(version.committed_path(path))));
            self.inputs.files.extend(paths.filter(|path| path.exists()));
        }
    }

    /// Adds the input files of all tasks of a job, if the job is an array, as far as they are known at the start.
    fn add_array(&mut self, job: &Job) {
        let Some(array) = job.values.preview() else { return };
        let mut known_part = Cow::Borrowed(job);
        if job.values.is_deferred() {
            let Job { inputs, outputs, stdin, .. } = known_part.to_mut();
            inputs.retain(|input| !matches!(input, InputSpec::Path(path) | InputSpec::Mapped { from: path, .. } if !job.values.can_expand(path)));
            outputs.retain(|output| job.values.can_expand(output));
            if stdin.file().is_some_and(|file| !job.values.can_expand(file)) {
                *stdin = StdinSpec::Null;
            }
        }
        for index in 0..array.count() as u32 {
            self.add_task(&known_part, &array.values(index), array.position(index));
        }
    }

    /// Adds the input files of the task at this 0-based position in its job.
    fn add_task(&mut self, job: &Job, values: &[Vec<u8>], position: u32) {
        if !job.is_command() {
            return;
        }
        let task_files = command::task_files(job, values, u64::from(position) + 1, job.has_files()).unwrap_or_default();
        for path in ImpliedDirectories::for_outputs(&task_files.outputs).local_paths(self.root) {
            if !self.inputs.output_directories.contains(&path) && path.is_dir() {
                self.inputs.output_directories.insert(path);
            }
        }
        let split_file_path =
            task_files.chunk.filter(|_| job.stdin != StdinSpec::PipeChunk).map(|chunk| self.root.join(chunk.path));
        let expand_input = |input| listing::resolve_inputs(self.root, std::slice::from_ref(input)).unwrap_or_default();
        for path in split_file_path.into_iter().chain(task_files.inputs.iter().flat_map(expand_input)) {
            let target_set = if path.exists() { &mut self.inputs.files } else { &mut self.inputs.missing };
            target_set.insert(path);
        }
    }
}
