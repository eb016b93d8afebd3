//! Builds a batch from a batch file.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_config::toml_file::ErrorCollector;
use titan_engine::tasks::kernel_array::{KernelArray, KernelJobError};
use titan_spec::batch::job::EnvVar;
use titan_spec::batch::{Batch, BatchFileInfo, BatchKind, RunSpec};
use titan_spec::batch_file::{self, BatchFileContext, JobEntry, only};

use crate::error::LifecycleError;

/// The batch file to load, and the options for reading it.
#[derive(Debug)]
pub struct BatchFileRequest<'a> {
    pub path: &'a Path,
    /// The path as the user wrote it.
    pub display_path: &'a Path,
    /// The only job or task to run, as `JOB` or `JOB:N`.
    pub only: Option<&'a str>,
    pub context: BatchFileContext,
    /// Environment variables for all jobs and services, which override those in the file.
    pub env: Vec<EnvVar>,
}

/// Reads a batch file, and returns `batch` with the file's name, root directory and jobs, and any warnings.
pub fn load(batch: Batch, request: &BatchFileRequest<'_>) -> Result<(Batch, Vec<String>), LifecycleError> {
    let mut file = batch_file::read(request.path, &request.context)?;
    let variables = request.context.variables.iter().map(|(name, value)| format!("--set={name}={value}"));
    // The values of environment variables may be passwords, so a suggested command takes them from its environment.
    let env = request.env.iter().map(|variable| format!("--env={}", String::from_utf8_lossy(&variable.name)));
    let file_info =
        BatchFileInfo { arguments: variables.chain(env).collect(), ..file.info(request.path, request.display_path) };
    if let Some(job_or_task) = request.only {
        file = only::select(file, job_or_task).map_err(Error::from)?;
    }
    let root = fs::canonicalize(&file.base_dir)
        .map_err(|source| LifecycleError::BaseDirMissing { path: file.base_dir.clone(), source })?;
    let mut jobs = Vec::new();
    let mut errors = ErrorCollector::default();
    for JobEntry { mut job, spans, .. } in std::mem::take(&mut file.entries) {
        // Build the kernel array only to validate the job while its location in the file is still known.
        if let RunSpec::KernelPerTask { .. } = &job.run
            && let Err(KernelJobError { key, error }) = KernelArray::new(&job)
        {
            errors.add(spans.value_span(key), error.problem, error.remedy.unwrap_or_default());
        }
        job.env.retain(|variable| request.env.iter().all(|other| other.name != variable.name));
        job.env.extend_from_slice(&request.env);
        jobs.push(job);
    }
    let file = file.into_result(errors)?;
    Ok((Batch { name: file.name, kind: BatchKind::File(file_info), root, jobs, ..batch }, file.warnings))
}
