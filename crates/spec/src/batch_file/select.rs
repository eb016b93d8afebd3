//! `--only`, `--until`, `--force` and `--accept`: select the jobs and tasks of a batch file by name.

mod only;

use std::collections::BTreeSet;

use titan_config::Diagnostic;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::printable;
use titan_proto::files::LocalPath;

use super::last_run::LastRun;
use super::validate::reorder;
use super::{BatchFile, JobEntry};
use crate::batch::deferred::RowsError;
use crate::batch::join::JoinError;
use crate::batch::{Job, ReusePolicy};
use crate::paths::PathError;
pub use only::only;

/// The caller adds the name of the option to the message.
#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("unknown job '{job}'")]
    UnknownJob { job: String, hint: String },
    /// `task` is the task number as the user typed it, and `count` is the job's number of tasks.
    #[error("job '{job}' has no task {task}")]
    UnknownTask { job: String, task: String, count: u64 },
    #[error("cannot read the rows of '{job}': {source}")]
    Rows { job: String, source: RowsError },
    #[error("in the rows of '{job}', {source}")]
    Path { job: String, source: PathError },
    #[error("'{job}' gets rows or files from another selected job, so both must be selected as a whole")]
    PartialProducer { job: String },
    #[error("'{consumer}' needs the temporary outputs of '{producer}', which the project does not have")]
    AbsentTemporary { consumer: String, producer: String },
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("job '{0}' is not among the selected jobs")]
    ForcedJobOmitted(String),
    #[error("'{0}' is not a job with declared outputs")]
    NothingToAccept(String),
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
            Self::NothingToAccept(_) => "list the job's files in its outputs, or run it".to_owned(),
            Self::ForcedJobOmitted(_) => "select the job too, or remove --force".to_owned(),
        })
    }
}

/// What the record of the batch file knows about a job.
pub trait JobHistory {
    /// Returns the last run of a job, if it is known and complete.
    fn last_run(&self, job: &Job) -> Option<LastRun>;

    /// Returns the local paths of the existing files that the job has written last, in any run.
    fn written_paths(&self, job: &Job) -> Vec<LocalPath>;
}

/// Reduces `file` to the named jobs, and the jobs and services that they depend on.
pub fn until(mut file: BatchFile, names: &[String]) -> Result<BatchFile, SelectError> {
    let targets = names.iter().map(|name| find_job(&file.entries, name)).collect::<Result<_, _>>()?;
    let kept = with_dependencies(&file.entries, targets);
    file.entries = reorder(file.entries, &Vec::from_iter(kept));
    Ok(file)
}

/// Makes the named jobs run in spite of `--reuse`.
pub fn force(file: &mut BatchFile, names: &[String]) -> Result<(), SelectError> {
    for name in names {
        let index = find_job(&file.entries, name)?;
        let job = &mut file.entries[index].job;
        // A service runs anyway, and its definition is part of the signatures of other jobs.
        if job.service.is_none() {
            job.reuse = ReusePolicy::Forced;
        }
    }
    Ok(())
}

/// Makes the existing outputs of the jobs or tasks that `selectors` name their results.
pub fn accept(file: &mut BatchFile, selectors: &[String]) -> Result<(), SelectError> {
    for selector in selectors {
        let name = selector.split(':').next().unwrap_or(selector);
        let index = find_job(&file.entries, name)?;
        let job = &mut file.entries[index].job;
        if job.outputs.is_empty() || job.service.is_some() {
            return Err(SelectError::NothingToAccept(job.name.clone()));
        }
        job.reuse = ReusePolicy::Accepted;
    }
    Ok(())
}

fn find_job(entries: &[JobEntry], name: &str) -> Result<usize, SelectError> {
    entries.iter().position(|entry| entry.job.name == name).ok_or_else(|| {
        let names = entries.iter().map(|entry| entry.job.name.as_str());
        let hint = match titan_config::suggest::closest_match(name, names.clone()) {
            _ if name.contains(':') => "name a whole job; only --only and --accept take a task number".to_owned(),
            Some(suggestion) => format!("did you mean '{suggestion}'?"),
            None => format!("available jobs: {}", names.collect::<Vec<_>>().join(", ")),
        };
        SelectError::UnknownJob { job: printable(name), hint }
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
