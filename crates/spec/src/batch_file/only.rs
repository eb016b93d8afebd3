//! `--only`: reduces a batch file to one job or task.

use std::collections::BTreeSet;

use titan_config::Diagnostic;
use titan_config::text::printable;
use titan_proto::id::JobId;

use super::{BatchFile, JobEntry};
use crate::batch::job::task_order;
use crate::batch::{InputSpec, JobValues};
use crate::order::DependencyScope;

#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("--only: unknown job '{job}'")]
    UnknownJob { job: String, hint: String },
    /// `task` is the task number as the user typed it, and `count` is the job's number of tasks.
    #[error("--only: job '{job}' has no task {task}")]
    UnknownTask { job: String, task: String, count: u64 },
}

impl Diagnostic for SelectError {
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::UnknownJob { hint, .. } => hint.clone(),
            Self::UnknownTask { count: 0, .. } => "the job's array is empty".to_owned(),
            Self::UnknownTask { count, .. } => format!("use a task number from 1 to {count}"),
        })
    }
}

/// Reduces `file` to the job or task that `selector` names (`JOB` or `JOB:N`), plus the services that the job needs.
///
/// Dependencies on other jobs are dropped, so the job's inputs must already exist.
pub fn select(mut file: BatchFile, selector: &str) -> Result<BatchFile, SelectError> {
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
    // The upstream jobs will not run, so their outputs become ordinary inputs that must exist on disk.
    let outputs_as_inputs = |upstream: &JobEntry| -> Vec<InputSpec> {
        let task_outputs = |index: u32| {
            let (values, task_number) = upstream.task_values_and_number(index);
            upstream
                .job
                .outputs
                .iter()
                .map(move |output| InputSpec::Path(output.expand_to_literal(&values, task_number)))
        };
        (0..upstream.array().count() as u32).flat_map(task_outputs).collect()
    };
    let job = &file.entries[job_index].job;
    // Only whole jobs matter here, so the number of tasks per group is irrelevant and set to 1.
    let order = task_order(file.entries.iter().map(|entry| (&entry.job, 1)));
    // The job reads the outputs of the jobs that its inputs name. With `sync = true`, it also reads the outputs of
    // every job that it waits for as a whole.
    let input_producers = order.ancestors(JobId(job_index as u32)).iter().filter(|(upstream, scope)| {
        (job.sync.is_some() && **scope == DependencyScope::AllTasks)
            || job.inputs.contains(&InputSpec::JobOutputs(**upstream))
    });
    let inputs_from_upstream: Vec<InputSpec> =
        input_producers.flat_map(|(upstream, _)| outputs_as_inputs(&file.entries[upstream.0 as usize])).collect();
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
    entry.job.inputs.retain(|input| !matches!(input, InputSpec::JobOutputs(_)));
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
