//! Validates and fingerprints jobs before any of them runs.

use std::time::Duration;

use sha2::{Digest, Sha256};
use titan_config::Error;
use titan_config::cluster::{Host, Reach};
use titan_config::units::human_duration;
use titan_manager::JobSpec;
use titan_project::files::InputError;
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_proto::id::JobId;
use titan_proto::message::Work;
use titan_spec::batch::{Batch, Stdin};

use crate::driver::connection;
use crate::tasks::spec::ReadyJob;

/// Rejects jobs that are too large to send to a host.
pub(super) fn check_jobs(batch: &Batch, jobs: &[ReadyJob]) -> Result<(), Error> {
    let is_too_long = |spec: &&JobSpec| {
        batch.cluster.hosts.iter().any(|host| !connection::fits_in_message(&spec.work, host.setup.as_deref()))
    };
    check_venv(batch)?;
    for spec in jobs.iter().map(|job| &job.spec) {
        check_time(batch, spec)?;
    }
    let Some(spec) = jobs.iter().map(|job| &job.spec).find(is_too_long) else { return Ok(()) };
    let problem = format!(
        "job '{}': the environment variables and the setup command together exceed the 1 MiB message size limit",
        spec.name
    );
    Err(Error::usage(problem).with_hint("put large data in a file, and upload the file with --base or 'inputs'"))
}

/// Rejects a job whose chunks are byte ranges of a file that has changed.
pub(super) fn check_split_file(batch: &Batch, job: JobId) -> Result<(), Error> {
    let Stdin::FileChunk { path, version } = &batch.jobs[job.0 as usize].stdin else { return Ok(()) };
    let metadata = std::fs::metadata(batch.root.join(path)).map_err(|error| InputError::unreadable(path, error));
    let checked = metadata.and_then(|metadata| Ok(version.check(path, &metadata)?));
    checked.map_err(|error| {
        Error::from(error).with_hint("restore the file and its modification time, or start a new batch")
    })
}

/// Environments are installed before the first task, when no pod exists yet.
fn check_venv(batch: &Batch) -> Result<(), Error> {
    let jobs = batch.jobs.iter().filter(|job| job.has_venv);
    let hosts = batch.cluster.hosts.iter().filter(|host| host.pod().is_some());
    if !hosts.into_iter().any(|host| jobs.clone().any(|job| titan_project::python::may_run_on(job, host))) {
        return Ok(());
    }
    let error = Error::usage("cannot install a Python environment (--venv) in Kubernetes pods");
    Err(error.with_hint("use an image that contains the packages"))
}

/// Rejects tasks that may outlast every host's allocation.
fn check_time(batch: &Batch, spec: &JobSpec) -> Result<(), Error> {
    let limit = |host: &Host| if let Reach::Slurm(node) = &host.reach { node.time.clone() } else { None };
    let limits = batch.cluster.hosts.iter().map(limit).collect::<Option<Vec<_>>>().unwrap_or_default();
    let timeout = Duration::from_millis(match &spec.work {
        Work::Command(command) => command.timeout_ms,
        Work::Kernel { timeout_ms, .. } => *timeout_ms,
    });
    match limits.into_iter().max() {
        Some((longest, asked)) if timeout >= longest => {
            let problem = format!(
                "job '{}': the task timeout ({}) must be shorter than the allocation's time limit ({asked})",
                spec.name,
                human_duration(timeout)
            );
            Err(Error::usage(problem).with_hint("request a longer time limit, or lower --timeout"))
        }
        _ => Ok(()),
    }
}

/// Returns a hash that identifies the tasks of these jobs. It excludes what may change on resume: hosts, retries and
/// timeouts.
pub(super) fn plan_of<'s>(specs: impl Iterator<Item = &'s JobSpec>) -> BlobId {
    let mut hash = Sha256::new();
    for spec in specs {
        let kernel = match &spec.work {
            Work::Kernel { name, params, .. } => Some((name, params)),
            Work::Command(_) => None,
        };
        // A job that is still growing has no final number of tasks.
        let tasks = spec.closed.then_some(spec.tasks);
        let part = codec::encode(&(&spec.name, kernel, tasks, spec.group, spec.commits));
        hash.update(part.expect("jobs were checked against the bound"));
    }
    BlobId(hash.finalize().into())
}
