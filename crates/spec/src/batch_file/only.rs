//! `--only`: reduces a batch file to one job or task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use titan_config::Diagnostic;
use titan_config::templates::Template;
use titan_config::text::{pluralize, printable};
use titan_manager::journal::JournaledRows;
use titan_proto::id::{JobId, TaskId};

use super::last_run::LastRun;
use super::{BatchFile, JobEntry};
use crate::batch::deferred::RowsError;
use crate::batch::join::JoinError;
use crate::batch::{InputSpec, JobValues, TaskArray};
use crate::glob::{FileTree, LocalFiles};
use crate::order::{DependencyScope, TaskOrder};

#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("--only: unknown job '{job}'")]
    UnknownJob { job: String, hint: String },
    /// `task` is the task number as the user typed it, and `count` is the job's number of tasks.
    #[error("--only: job '{job}' has no task {task}")]
    UnknownTask { job: String, task: String, count: u64 },
    #[error("--only: cannot read the rows of '{job}': {source}")]
    Rows { job: String, source: RowsError },
    #[error("--only: {0}")]
    Join(#[from] JoinError),
}

impl Diagnostic for SelectError {
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::UnknownJob { hint, .. } => hint.clone(),
            Self::Rows { .. } | Self::Join(_) => "run the earlier jobs first, or use --reuse instead".to_owned(),
            Self::UnknownTask { count: 0, .. } => "the job's array is empty".to_owned(),
            Self::UnknownTask { count, .. } => format!("use a task number from 1 to {count}"),
        })
    }
}

/// Returns the last run of the job with this name, if it is known and complete.
pub type LastRuns<'a> = &'a dyn Fn(&str) -> Option<LastRun>;

/// Reduces `file` to the job or task that `selector` names (`JOB` or `JOB:N`), plus the services that the job needs.
///
/// Dependencies on other jobs are dropped, so the job's inputs must already exist.
pub fn select(mut file: BatchFile, selector: &str, last_runs: LastRuns<'_>) -> Result<BatchFile, SelectError> {
    let (name, task_number_text) =
        selector.split_once(':').map_or((selector, None), |(name, task_number_text)| (name, Some(task_number_text)));
    let Some(job_index) = file.entries.iter().position(|entry| entry.job.name == name) else {
        let names = file.entries.iter().map(|entry| entry.job.name.as_str());
        let hint = match titan_config::suggest::closest_match(name, names.clone()) {
            Some(suggestion) => format!("did you mean '{suggestion}'?"),
            None => format!("available jobs: {}", names.collect::<Vec<_>>().join(", ")),
        };
        return Err(SelectError::UnknownJob { job: printable(name), hint });
    };
    let inputs_from_upstream = upstream_outputs(&mut file, JobId(job_index as u32), last_runs)?;
    let service_indices = required_services(&file.entries, job_index);
    let mut entries: Vec<Option<JobEntry>> = std::mem::take(&mut file.entries).into_iter().map(Some).collect();
    let mut take_entry = |index: usize| entries[index].take().expect("each entry is taken at most once");
    let mut entry = take_entry(job_index);
    if let Some(task_number_text) = task_number_text {
        let count = entry.array().total_count();
        let task_number = task_number_text.parse::<u64>().ok().filter(|number| (1..=count).contains(number));
        let position = task_number.and_then(|number| u32::try_from(number - 1).ok()).ok_or_else(|| {
            SelectError::UnknownTask { job: name.to_owned(), task: printable(task_number_text), count }
        })?;
        if let JobValues::Array(array) = &mut entry.job.values {
            array.selected_position = Some(position);
        }
    }
    entry.job.inputs.retain(|input| !matches!(input, InputSpec::JobOutputs(_) | InputSpec::PartnerOutputs { .. }));
    entry.job.inputs.extend(inputs_from_upstream);
    file.entries = service_indices.iter().copied().map(take_entry).chain([entry]).collect();
    // Renumber the dependencies on the remaining services, and drop all others.
    for entry in &mut file.entries {
        entry.job.dependencies.retain_mut(|dependency| {
            let new_index =
                service_indices.iter().position(|service_index| *service_index == dependency.job.0 as usize);
            new_index.map(|index| dependency.job = JobId(index as u32)).is_some()
        });
    }
    Ok(file)
}

/// Returns the outputs that `job` gets from other jobs. Those will not run, so they become ordinary inputs.
fn upstream_outputs(file: &mut BatchFile, job: JobId, last_runs: LastRuns<'_>) -> Result<Vec<InputSpec>, SelectError> {
    // Only rows matter here, so the number of tasks per row is irrelevant and set to 1.
    let mut order = TaskOrder::new(file.entries.iter().map(|entry| (&entry.job, 1)), &JournaledRows::default());
    let selected = &file.entries[job.0 as usize].job;
    // With `sync = true`, the job also reads the outputs of every job that it waits for as a whole.
    let is_entire_input = |(upstream, scope): (&JobId, &DependencyScope)| {
        let is_synced = selected.sync.is_some() && *scope == DependencyScope::AllTasks;
        (is_synced || selected.inputs.contains(&InputSpec::JobOutputs(*upstream))).then_some(*upstream)
    };
    let entire_jobs: Vec<JobId> = order.ancestors(job).iter().filter_map(is_entire_input).collect();
    let needed_jobs: BTreeSet<JobId> = selected.input_jobs().chain(entire_jobs.iter().copied()).chain([job]).collect();
    let last_run = |job: &JobId| (*job, last_runs(order.job_name(*job)).unwrap_or_default());
    let runs: BTreeMap<JobId, LastRun> = needed_jobs.range(..job).map(last_run).collect();
    for needed_job in needed_jobs {
        read_rows_from_existing_files(file, &mut order, needed_job, last_runs)?;
    }
    let outputs_of = |task: TaskId| {
        let entry = &file.entries[task.job.0 as usize];
        let (values, task_number) = entry.task_values_and_number(task.index);
        let (run, base_dir) = (&runs[&task.job], &file.base_dir);
        entry
            .job
            .outputs
            .iter()
            .flat_map(move |output| run.narrow(output.bind(&values, task_number), &values, base_dir))
    };
    let tasks_of =
        |job: JobId| (0..file.entries[job.0 as usize].array().count() as u32).map(move |index| TaskId { job, index });
    let mut inputs: Vec<InputSpec> =
        entire_jobs.into_iter().flat_map(tasks_of).flat_map(outputs_of).map(InputSpec::Path).collect();
    for input in &file.entries[job.0 as usize].job.inputs {
        let InputSpec::PartnerOutputs { dependency_index } = *input else { continue };
        let mut paths: Vec<Vec<Template>> = Vec::new();
        let mut known_keys = BTreeMap::new();
        let mut keys = Vec::new();
        for (key, partners) in tasks_of(job).map(|task| order.partners(task, dependency_index)) {
            keys.push(*known_keys.entry(key).or_insert_with(|| {
                paths.push(order.list(&partners).flat_map(outputs_of).collect());
                paths.len() as u32 - 1
            }));
        }
        inputs.push(InputSpec::PathsByKey { keys, paths });
    }
    Ok(inputs)
}

/// If a job's array is deferred, reads it from its producers' last outputs, or else from all existing files.
fn read_rows_from_existing_files(
    file: &mut BatchFile,
    order: &mut TaskOrder,
    id: JobId,
    last_runs: LastRuns<'_>,
) -> Result<(), SelectError> {
    let job = &mut file.entries[id.0 as usize].job;
    let JobValues::Deferred(deferred) = &job.values else { return Ok(()) };
    let producers = deferred.definition.producers().into_iter();
    let runs: BTreeMap<_, _> = producers.map(|producer| (producer, last_runs(order.job_name(producer)))).collect();
    let tree_of = |producer| -> Box<dyn FileTree> {
        match &runs[&producer] {
            Some(run) => Box::new(run.tree(&file.base_dir)),
            None => Box::new(LocalFiles(&file.base_dir)),
        }
    };
    let rows = deferred.read(&tree_of, &|job| order.job_name(job).to_owned());
    let array = TaskArray::from_rows(rows.map_err(|source| SelectError::Rows { job: job.name.clone(), source })?);
    if runs.values().any(Option::is_none) {
        file.warnings.push(format!(
            "--only takes the {} of '{}' from the existing files, including any that an earlier run has left; --reuse \
             takes only the current ones",
            pluralize(array.count(), "row"),
            job.name
        ));
    }
    job.values = JobValues::Array(array.clone());
    Ok(order.set_rows(id, Arc::new(array))?)
}

/// Returns the indices of the services that a job depends on, directly or through other services, in ascending order.
fn required_services(entries: &[JobEntry], job: usize) -> Vec<usize> {
    let mut service_indices = BTreeSet::new();
    let mut stack = vec![job];
    while let Some(current_job) = stack.pop() {
        let dependencies = entries[current_job].job.dependencies.iter().map(|dependency| dependency.job.0 as usize);
        stack.extend(
            dependencies
                .filter(|upstream| entries[*upstream].job.service.is_some() && service_indices.insert(*upstream)),
        );
    }
    service_indices.into_iter().collect()
}
