//! `--only`, `--until` and `--force`: select the jobs and tasks of a batch file by name.

mod only;

use std::collections::BTreeSet;

use titan_config::Diagnostic;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::printable;
use titan_proto::files::escape_glob;

use super::last_run::LastRun;
use super::path_shape::PathShape;
use super::validate::reorder;
use super::{BatchFile, JobEntry};
use crate::batch::deferred::RowsError;
use crate::batch::join::JoinError;
use crate::batch::{InputSpec, Job, JobValues, ReusePolicy};
use crate::paths::PathError;
pub use only::only;

#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("{option}: unknown job '{job}'")]
    UnknownJob { option: &'static str, job: String, hint: String },
    /// `task` is the task number as the user typed it, and `count` is the job's number of tasks.
    #[error("--only: job '{job}' has no task {task}")]
    UnknownTask { job: String, task: String, count: u64 },
    #[error("--only: cannot read the rows of '{job}': {source}")]
    Rows { job: String, source: RowsError },
    #[error("--only: in the rows of '{job}', {source}")]
    Path { job: String, source: PathError },
    #[error("--only: '{job}' gets rows or files from another selected job, so both must be selected as a whole")]
    PartialProducer { job: String },
    #[error("--only: '{consumer}' needs the temporary outputs of '{producer}', which the project does not have")]
    AbsentTemporary { consumer: String, producer: String },
    #[error("--only: {0}")]
    Join(#[from] JoinError),
    #[error("--force: job '{0}' is not among the selected jobs")]
    ForcedJobOmitted(String),
}

impl Diagnostic for SelectError {
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::UnknownJob { hint, .. } => hint.clone(),
            Self::Path { .. } => return None,
            Self::Rows { .. } | Self::Join(_) => "run the earlier jobs first, or use --reuse instead".to_owned(),
            Self::UnknownTask { count: 0, .. } => "the job's array is empty".to_owned(),
            Self::UnknownTask { count, .. } => format!("use a task number from 1 to {count}"),
            Self::PartialProducer { .. } => {
                "select whole jobs, run them one after the other, or use --until".to_owned()
            }
            Self::AbsentTemporary { consumer, .. } => {
                let job = quote_for_message(consumer.as_bytes());
                format!("use --until {job} --force {job} instead, which also runs what the job needs")
            }
            Self::ForcedJobOmitted(_) => "select the job too, or remove --force".to_owned(),
        })
    }
}

/// Keeps a job's files of earlier runs from the jobs that wait for it, if an optional axis or an empty cell may leave
/// this run without a task that declares them.
///
/// `created_paths` returns the local paths of those files. This must precede any selection.
pub fn hide_outputs_of_absent_rows(file: &mut BatchFile, created_paths: &dyn Fn(&Job) -> BTreeSet<Vec<u8>>) {
    // For each job, the patterns that apply to its dependents. A job depends only on earlier ones.
    let mut patterns_by_job: Vec<BTreeSet<Vec<u8>>> = Vec::new();
    for JobEntry { job, .. } in &mut file.entries {
        let inherited = job.dependencies.iter().flat_map(|dependency| &patterns_by_job[dependency.job.0 as usize]);
        let mut patterns: BTreeSet<Vec<u8>> = inherited.cloned().collect();
        if job.has_files() {
            job.derived.earlier_outputs.omitted_patterns.clone_from(&patterns);
        }
        let (has_optional_rows, skipped_shapes) = (job.values.has_optional_rows(), skipped_output_shapes(job));
        if !job.accumulates && (has_optional_rows || !skipped_shapes.is_empty()) {
            for path in created_paths(job) {
                let shape = PathShape::new(&path);
                if has_optional_rows || skipped_shapes.iter().any(|output| output.likely_overlaps(&shape)) {
                    patterns.insert(escape_glob(&path));
                }
            }
        }
        patterns_by_job.push(patterns);
    }
}

/// Returns the shapes of the optional outputs that an empty cell may skip. Those that are also inputs do not count.
fn skipped_output_shapes(job: &Job) -> Vec<PathShape> {
    let mut shapes = Vec::new();
    for output in job.outputs.iter().filter(|output| output.is_optional && output.has_placeholders()) {
        let is_input = job.inputs.iter().filter_map(InputSpec::path).any(|input| input.template == output.template);
        let may_be_skipped = match &job.values {
            JobValues::Array(array) => (0..array.count() as u32).any(|index| {
                let paths = output.expand_checked(&array.values(index), u64::from(index) + 1);
                paths.is_ok_and(|paths| paths.is_empty())
            }),
            _ => true,
        };
        if may_be_skipped && !is_input {
            shapes.push(PathShape::of_template(output, job));
        }
    }
    shapes
}

/// Returns the last run of a job, if it is known and complete.
pub type LastRuns<'a> = &'a dyn Fn(&Job) -> Option<LastRun>;

/// Reduces `file` to the named jobs, and the jobs and services that they depend on.
pub fn until(mut file: BatchFile, names: &[String]) -> Result<BatchFile, SelectError> {
    let targets = names.iter().map(|name| find_job(&file.entries, "--until", name)).collect::<Result<_, _>>()?;
    let kept = with_dependencies(&file.entries, targets);
    file.entries = reorder(file.entries, &Vec::from_iter(kept));
    Ok(file)
}

/// Makes the named jobs run in spite of `--reuse`.
pub fn force(file: &mut BatchFile, names: &[String]) -> Result<(), SelectError> {
    for name in names {
        let index = find_job(&file.entries, "--force", name)?;
        let job = &mut file.entries[index].job;
        // A service runs anyway, and its definition is part of the signatures of other jobs.
        if job.service.is_none() {
            job.reuse = ReusePolicy::Forced;
        }
    }
    Ok(())
}

fn find_job(entries: &[JobEntry], option: &'static str, name: &str) -> Result<usize, SelectError> {
    entries.iter().position(|entry| entry.job.name == name).ok_or_else(|| {
        let names = entries.iter().map(|entry| entry.job.name.as_str());
        let hint = match titan_config::suggest::closest_match(name, names.clone()) {
            _ if name.contains(':') => format!("{option} takes a whole job; only --only takes a task number"),
            Some(suggestion) => format!("did you mean '{suggestion}'?"),
            None => format!("available jobs: {}", names.collect::<Vec<_>>().join(", ")),
        };
        SelectError::UnknownJob { option, job: printable(name), hint }
    })
}

/// Adds the direct and indirect dependencies of `jobs`.
fn with_dependencies(entries: &[JobEntry], mut jobs: BTreeSet<usize>) -> BTreeSet<usize> {
    let mut unvisited = Vec::from_iter(jobs.iter().copied());
    while let Some(job) = unvisited.pop() {
        let dependencies = entries[job].job.dependencies.iter().map(|dependency| dependency.job.0 as usize);
        for upstream in dependencies {
            if jobs.insert(upstream) {
                unvisited.push(upstream);
            }
        }
    }
    jobs
}
