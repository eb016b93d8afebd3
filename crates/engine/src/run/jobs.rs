//! Validates jobs before any of them runs, and computes the hash that detects a changed task list on resume.

use std::time::Duration;

use titan_config::Error;
use titan_config::units::human_duration;
use titan_manager::JobSpec;
use titan_project::files::InputError;
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_proto::hash::BlobHasher;
use titan_proto::id::JobId;
use titan_proto::message::JobPayload;
use titan_spec::batch::{Batch, BatchKind, StdinSpec};

use crate::driver::connection;
use crate::tasks::limits::longest_allocation;
use crate::tasks::spec::PreparedJob;

/// Rejects jobs that cannot run on the batch's hosts, or that are too large to send to them.
pub(super) fn check_jobs(batch: &Batch, jobs: &[PreparedJob]) -> Result<(), Error> {
    let is_too_large = |spec: &&JobSpec| {
        batch.cluster.hosts.iter().any(|host| !connection::fits_in_message(&spec.work, host.setup.as_deref()))
    };
    check_environments(batch)?;
    for spec in jobs.iter().map(|job| &job.spec) {
        check_allocation_time(batch, spec)?;
    }
    let Some(oversized_spec) = jobs.iter().map(|job| &job.spec).find(is_too_large) else { return Ok(()) };
    let message = format!(
        "job '{}': the environment variables and the setup command together exceed the 1 MiB message size limit",
        oversized_spec.name
    );
    Err(Error::usage(message).with_hint("put large data in a file, and declare the file as an input"))
}

/// Rejects a job that splits an input file into chunks if that file has changed, because the chunks are stored only as
/// byte ranges.
pub(super) fn check_split_file(batch: &Batch, job: JobId) -> Result<(), Error> {
    let StdinSpec::FileChunk { path, version } = &batch.jobs[job.0 as usize].stdin else { return Ok(()) };
    let metadata = std::fs::metadata(batch.root.join(path)).map_err(|error| InputError::unreadable(path, error));
    let result = metadata.and_then(|metadata| Ok(version.ensure_unchanged(path, &metadata)?));
    result.map_err(|error| {
        Error::from(error).with_hint("restore the file and its modification time, or start a new batch")
    })
}

/// Rejects environments on Kubernetes: they are installed before the first task starts, when no pod exists yet.
fn check_environments(batch: &Batch) -> Result<(), Error> {
    let jobs = batch.jobs.iter().filter(|job| job.has_environment());
    let pod_hosts = batch.cluster.hosts.iter().filter(|host| host.pod().is_some());
    if !pod_hosts.into_iter().any(|host| jobs.clone().any(|job| titan_project::environment::may_run_on(job, host))) {
        return Ok(());
    }
    let error = Error::usage("cannot install a Python or conda environment in Kubernetes pods");
    Err(error.with_hint("use an image that contains the packages"))
}

/// Rejects a job if every host is a Slurm node whose time limit is no longer than the job's task timeout.
fn check_allocation_time(batch: &Batch, spec: &JobSpec) -> Result<(), Error> {
    let timeout = Duration::from_millis(match &spec.work {
        JobPayload::Command(command) => command.timeout_ms,
        JobPayload::Kernel { timeout_ms, .. } => *timeout_ms,
    });
    match longest_allocation(batch) {
        Some((longest_limit, limit_text)) if timeout >= longest_limit => {
            let message = format!(
                "job '{}': the task timeout ({}) must be shorter than the allocation's time limit ({limit_text})",
                spec.name,
                human_duration(timeout)
            );
            let setting = if matches!(batch.kind, BatchKind::File(_)) { "the job's 'timeout'" } else { "--timeout" };
            Err(Error::usage(message).with_hint(format!("request a longer time limit, or lower {setting}")))
        }
        _ => Ok(()),
    }
}

/// Returns a hash that identifies the tasks of these jobs. It excludes the settings that may change on resume: hosts,
/// retries and timeouts.
pub(super) fn compute_plan_hash<'s>(specs: impl Iterator<Item = &'s JobSpec>) -> BlobId {
    let mut hasher = BlobHasher::default();
    for spec in specs {
        let kernel = match &spec.work {
            JobPayload::Kernel { name, params, .. } => Some((name, params)),
            JobPayload::Command(_) => None,
        };
        // A job that is still growing has no final number of tasks.
        let task_count = spec.is_closed.then_some(spec.task_count);
        let encoded = codec::encode(&(&spec.name, kernel, task_count, spec.group_size, spec.commits_outputs));
        hasher.update(encoded.expect("jobs were checked against the message size limit"));
    }
    hasher.finish()
}
