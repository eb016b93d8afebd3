//! Lists the input files that hosts need to run a detached batch.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use titan_manager::journal::RecoveredState;
use titan_project::files::implied_dirs::ImpliedDirectories;
use titan_project::files::{InputError, OutputVersion, SharedVersionIndex, TaskFiles, links, listing};
use titan_project::reads::inherited::InheritedFiles;
use titan_proto::files::LocalPath;
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, InputSpec, Job, JobValues, PathTemplate, StdinSpec, TaskArray};
use titan_spec::order::TaskOrder;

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
    /// The first symlink in a directory whose target is not sent. In the uploaded copy, it would only seem to dangle.
    pub symlink_error: Option<InputError>,
}

/// Returns the files that the unfinished tasks of a batch need, in addition to its snapshot of shared inputs. The
/// values of all these tasks must be in the journal.
pub fn for_unfinished_tasks(batch: &Batch, recovered: &mut RecoveredState) -> RequiredInputs {
    let mut collector = InputCollector::new(&batch.root);
    let group_size = |index: usize| recovered.job_display_info.get(index).map_or(1, |job| job.group_size);
    let order =
        TaskOrder::new(batch.jobs.iter().enumerate().map(|(index, job)| (job, group_size(index))), &recovered.rows);
    let versions = SharedVersionIndex::restore(order, recovered);
    for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
        for task in (0..recovered.count_tasks_with_values(id)).map(|index| TaskId { job: id, index }) {
            if let Some(values) = recovered.take_values(task)
                && !recovered.is_reported(task)
            {
                collector.add_task(job, &values, task.index);
            }
        }
        // Also cover the values that the user has added, but that have not become tasks yet.
        for (values, index) in recovered.controls.pending_values().zip(recovered.count_tasks_with_values(id)..) {
            collector.add_task(job, values, index);
        }
        let array = match (&job.values, recovered.rows.get(id)) {
            (JobValues::Array(array), _) => Cow::Borrowed(array),
            (_, Some(rows)) => Cow::Owned(TaskArray::from_rows(rows.to_vec())),
            (JobValues::Deferred(_), None) => {
                collector.add_array(job);
                // Rows that are not known yet can name the outputs of any predecessor.
                let versions = versions.lock();
                let outputs = versions.order.ancestors(id).keys().flat_map(|job| versions.versions_of_job(*job));
                collector.add_outputs(outputs.map(|(path, version)| (version.committed_path(path), version)));
                continue;
            }
            _ => continue,
        };
        for index in (0..array.count() as u32)
            .filter(|index| job.is_command() && may_run(batch, recovered, TaskId { job: id, index: *index }))
        {
            let files = collector.add_task(job, &array.values(index), array.position(index));
            let inherited = InheritedFiles::find(TaskId { job: id, index }, &files.reads, &versions.lock());
            // An inherited symlink is read from the version store.
            collector.add_outputs(inherited.versions().filter(|(_, version)| !version.content.is_symlink()));
            collector
                .inputs
                .files
                .extend(inherited.followed_symlinks().map(|path| batch.root.join(path)).filter(|path| path.exists()));
        }
    }
    collector.inputs
}

/// Returns the jobs of a batch file that may still run a task.
pub fn unfinished_jobs(batch: &Batch, recovered: &RecoveredState) -> BTreeSet<JobId> {
    let is_unfinished = |job: &JobId| {
        !recovered.is_closed(*job)
            || (0..recovered.task_count(*job)).any(|index| may_run(batch, recovered, TaskId { job: *job, index }))
    };
    (0..batch.jobs.len() as u32).map(JobId).filter(is_unfinished).collect()
}

/// Even a completed task runs again if it is a service, or if a stateful service that it uses loses its state.
fn may_run(batch: &Batch, recovered: &RecoveredState, task: TaskId) -> bool {
    let job = &batch.jobs[task.job.0 as usize];
    let uses_stateful_service = || batch.services_used_by(job).iter().any(|id| batch.jobs[id.0 as usize].is_stateful());
    !recovered.has_finished(task) || job.service.is_some() || uses_stateful_service()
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
    collector.inputs.symlink_error.take().map_or(Ok(collector.inputs), |error| Err(error.into()))
}

/// Returns the input files of a batch's services.
pub fn for_services(batch: &Batch) -> RequiredInputs {
    let mut collector = InputCollector::new(&batch.root);
    for job in batch.jobs.iter().filter(|job| job.service.is_some()) {
        collector.add_array(job);
    }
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

    /// Adds output files that finished tasks have written to the project, each given with its path.
    fn add_outputs<'v>(&mut self, versions: impl Iterator<Item = (&'v LocalPath, &'v OutputVersion)>) {
        let files = versions.filter(|(_, version)| version.content.blob().is_some() && version.is_in_project());
        let paths = files.map(|(path, _)| self.root.join(path));
        self.inputs.files.extend(paths.filter(|path| path.exists()));
    }

    /// Adds the input files of all tasks of a job, if the job is an array, as far as they are known at the start.
    fn add_array(&mut self, job: &Job) {
        let Some(array) = job.values.preview() else { return };
        let mut known_part = Cow::Borrowed(job);
        if job.values.is_deferred() {
            let Job { inputs, outputs, stdin, .. } = known_part.to_mut();
            // The other declarations keep their positions, to which `{inputs.N}` and `{outputs.N}` refer.
            for input in
                inputs.iter_mut().filter(|input| input.source().is_some_and(|path| !job.values.can_expand(path)))
            {
                *input = InputSpec::Path(PathTemplate::skipped());
            }
            for output in outputs.iter_mut().filter(|output| !job.values.can_expand(output)) {
                *output = PathTemplate::skipped();
            }
            if stdin.file().is_some_and(|file| !job.values.can_expand(file)) {
                *stdin = StdinSpec::Null;
            }
        }
        for index in 0..array.count() as u32 {
            self.add_task(&known_part, &array.values(index), array.position(index));
        }
    }

    /// Adds the input files of the task at this 0-based position in its job, and returns its declared files.
    fn add_task(&mut self, job: &Job, values: &[Vec<u8>], position: u32) -> TaskFiles {
        if !job.is_command() {
            return TaskFiles::default();
        }
        let task_files = command::task_files(job, values, u64::from(position) + 1, job.has_files()).unwrap_or_default();
        for path in ImpliedDirectories::for_outputs(&task_files.outputs).local_paths(self.root) {
            if !self.inputs.output_directories.contains(&path) && path.is_dir() {
                self.inputs.output_directories.insert(path);
            }
        }
        let split_file_path = task_files.chunk().map(|chunk| self.root.join(&chunk.path));
        let expand_input = |input| listing::resolve_inputs(self.root, std::slice::from_ref(input)).unwrap_or_default();
        let mut has_new_directory = false;
        for path in split_file_path.into_iter().chain(task_files.inputs().flat_map(expand_input)) {
            has_new_directory |= path.is_dir() && !self.inputs.files.contains(&path);
            let target_set = if path.exists() { &mut self.inputs.files } else { &mut self.inputs.missing };
            target_set.insert(path);
        }
        if has_new_directory && self.inputs.symlink_error.is_none() {
            let files = listing::list(
                self.root,
                task_files.inputs().filter(|input| expand_input(*input).iter().any(|path| path.is_dir())),
            );
            let files = files.unwrap_or_default();
            self.inputs.symlink_error =
                links::require_targets(&files, &files, &|path| task_files.may_receive(path)).err();
        }
        task_files
    }
}
