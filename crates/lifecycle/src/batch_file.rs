//! Builds a batch from a batch file.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_config::toml_file::Problems;
use titan_engine::tasks::kernels::KernelRuns;
use titan_spec::batch::{Batch, Kind, Run};
use titan_spec::batch_file::{self, Entry, Surroundings, only};

use crate::error::LifecycleError;

#[derive(Debug)]
pub struct FileRequest<'a> {
    pub path: &'a Path,
    /// The path as the user wrote it.
    pub shown: &'a Path,
    /// The only job or task to run, as `JOB` or `JOB:N`.
    pub only: Option<&'a str>,
    pub surroundings: Surroundings,
}

/// Gives a batch the name, the root and the jobs of a file.
pub fn load(batch: Batch, request: &FileRequest<'_>) -> Result<Batch, LifecycleError> {
    let mut file = batch_file::read(request.path, &request.surroundings)?;
    let mark = file.mark(request.path, request.shown);
    if let Some(name) = request.only {
        file = only::select(file, name).map_err(Error::from)?;
    }
    let root = fs::canonicalize(&file.base)
        .map_err(|source| LifecycleError::BaseMissing { path: file.base.clone(), source })?;
    let mut jobs = Vec::new();
    let mut problems = Problems::default();
    for Entry { job, places, .. } in std::mem::take(&mut file.entries) {
        if let Run::Kernels { .. } = &job.run
            && let Err(error) = KernelRuns::new(&job)
        {
            problems.add(places.of("params"), error.problem, error.remedy.unwrap_or_default());
        }
        jobs.push(job);
    }
    let file = file.unless_any(problems)?;
    Ok(Batch { name: file.name, kind: Kind::File(mark), root, jobs, ..batch })
}
