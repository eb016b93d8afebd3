//! The environments of a batch's jobs, which the hosts install before any task runs.
//!
//! An environment has up to two parts: [`conda`] packages, and a [`python`] virtual environment on top of them. This
//! machine chooses the versions, and sends the packages to a host that cannot download them. Jobs that declare the same
//! environment share it.
//!
//! This file has what the batch's snapshot records about the environments. That is all that a manager needs, so a
//! detached batch runs without this machine.
//!
//! - `install`: the loop over the hosts.
//! - `upload`: sends files to a host.

pub mod conda;
mod install;
pub mod python;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use install::may_run_on;
use serde::{Deserialize, Serialize};
use titan_config::Error;
use titan_launch::helper::HelperError;
use titan_proto::files::BlobId;
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, Job};
use titan_store::dir::SNAPSHOT_DIR;

use conda::{CondaLock, CondaRequest};
use python::PythonDependencies;

/// The file in the snapshot's directory that holds the [`JobEnvironments`].
const FILE_NAME: &str = "environments.json";
/// Timeout for one step on a host, which may download gigabytes or compile a package.
const STEP_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The distinct environments of a batch's jobs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct JobEnvironments(Vec<Environment>);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Environment {
    /// The jobs that declare it, in ascending order.
    jobs: Vec<JobId>,
    /// The hash of the Python dependency files.
    venv_key: Option<BlobId>,
    /// The hash of the conda packages that the jobs ask for.
    conda_key: Option<BlobId>,
    /// Identifies the versions of the conda packages, once they are chosen.
    conda_lock_id: Option<BlobId>,
    /// The hosts on which the latest installation has failed, by name, each with the reason.
    pub skipped_hosts: BTreeMap<String, String>,
}

/// The hashes by which `--reuse` recognizes the parts of an environment.
#[derive(Debug, Clone, Copy)]
pub struct EnvironmentHashes {
    /// Covers the dependency files and the project's own packages.
    pub python: Option<BlobId>,
    pub conda: Option<BlobId>,
}

/// Receives the messages for the user during an installation.
#[derive(Clone, Copy)]
pub struct InstallReporter<'a> {
    pub progress: &'a dyn Fn(&str),
    pub warn: &'a dyn Fn(&str),
}

impl std::fmt::Debug for InstallReporter<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("InstallReporter").finish_non_exhaustive()
    }
}

/// A failure to install an environment on a host.
enum InstallError {
    /// The host has failed at a step, or cannot use the packages.
    Host(String),
    Unreachable(HelperError),
    /// This machine has failed, or the request is invalid.
    Local(Error),
}

impl From<Error> for InstallError {
    fn from(error: Error) -> Self {
        Self::Local(error)
    }
}

impl From<HelperError> for InstallError {
    fn from(error: HelperError) -> Self {
        match error {
            HelperError::RequestFailed(reason) => Self::Host(reason),
            HelperError::Launch(_) | HelperError::ConnectionLost(_) => Self::Unreachable(error),
        }
    }
}

impl JobEnvironments {
    /// Reads the dependency files as they are now, and stores the lock of each conda request in `batch_dir`.
    pub fn from_files(batch: &Batch, batch_dir: &Path) -> Result<Self, Error> {
        let mut environments = Self::declared_by(batch);
        for environment in &mut environments.0 {
            let job = environment.first_job(batch);
            if job.environment.has_venv() {
                environment.venv_key = Some(PythonDependencies::for_job(&batch.root, job)?.key);
            }
            if let Some(request) = CondaRequest::for_job(&batch.root, job)? {
                let lock = CondaLock::open(request, batch_dir, batch.settings.updates_conda)?;
                (environment.conda_key, environment.conda_lock_id) = (Some(lock.key()), lock.id());
            }
        }
        Ok(environments)
    }

    /// Groups the jobs, without reading any file.
    fn declared_by(batch: &Batch) -> Self {
        let mut groups: BTreeMap<_, Vec<JobId>> = BTreeMap::new();
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)).filter(|(job, _)| job.has_environment()) {
            groups.entry((&job.environment.venv, &job.environment.conda)).or_default().push(id);
        }
        Self(groups.into_values().map(|jobs| Environment { jobs, ..Environment::default() }).collect())
    }

    /// Reads what the snapshot in `batch_dir` has recorded. Up to batch format 5, that is only `legacy_venv_key`.
    pub fn read(batch: &Batch, batch_dir: &Path, legacy_venv_key: Option<BlobId>) -> Option<Self> {
        let mut environments = Self::declared_by(batch);
        match (&mut environments.0[..], legacy_venv_key) {
            ([], _) => {}
            ([only_environment], Some(_)) => only_environment.venv_key = legacy_venv_key,
            _ => return titan_store::read_json(&batch_dir.join(SNAPSHOT_DIR).join(FILE_NAME)),
        }
        Some(environments)
    }

    pub(crate) fn write(&self, snapshot_dir: &Path) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        titan_fs::replace_file(&snapshot_dir.join(FILE_NAME), &serde_json::to_vec(self)?)
    }

    pub fn of_job(&self, job: JobId) -> Option<&Environment> {
        self.0.iter().find(|environment| environment.jobs.binary_search(&job).is_ok())
    }

    /// Returns the hashes of each job's environment, which must already be installed.
    pub fn hashes(&self, batch: &Batch, batch_dir: &Path) -> BTreeMap<JobId, EnvironmentHashes> {
        let mut hashes_by_job = BTreeMap::new();
        for environment in &self.0 {
            let layers_dir = environment.layers_dir(batch, batch_dir);
            let python = environment.venv_key.map(|key| python::environment_identity(key, &layers_dir));
            let hashes = EnvironmentHashes { python, conda: environment.conda_id() };
            hashes_by_job.extend(environment.jobs.iter().map(|job| (*job, hashes)));
        }
        hashes_by_job
    }

    /// Adds the files that now describe other environments to `paths`. A file that cannot be read counts as unchanged.
    pub(crate) fn add_changed_files(&self, batch: &Batch, batch_dir: &Path, paths: &mut BTreeSet<Vec<u8>>) {
        // It is unknown which of the Python dependency files has changed. The main one stands for them, unless one of
        // the `paths` may be the changed file.
        let names_main_file = paths.is_empty();
        for environment in &self.0 {
            let job = environment.first_job(batch);
            if names_main_file
                && let Some(key) = environment.venv_key
                && let Ok(dependencies) = PythonDependencies::for_job(&batch.root, job)
                && !dependencies.matches_key(key)
            {
                paths.insert(dependencies.main_file_name().into());
            }
            if let Ok(Some(request)) = CondaRequest::for_job(&batch.root, job)
                && environment.conda_key != Some(request.key())
            {
                paths.extend(conda::files(&batch.root, job).map(Vec::from));
            }
            paths.extend(python::changed_packages(&environment.layers_dir(batch, batch_dir)));
        }
    }
}

impl Environment {
    /// Returns the key by which an agent finds the installed environment.
    pub fn key(&self) -> BlobId {
        match (self.conda_id(), self.venv_key) {
            (Some(conda_id), Some(venv_key)) => BlobId::of_parts([conda_id, venv_key]),
            (conda_id, venv_key) => conda_id.or(venv_key).unwrap_or_default(),
        }
    }

    /// Returns `true` if the versions of the conda packages are not chosen yet.
    pub fn is_unsolved(&self) -> bool {
        self.conda_key.is_some() && self.conda_lock_id.is_none()
    }

    fn conda_id(&self) -> Option<BlobId> {
        self.conda_lock_id.or(self.conda_key)
    }

    fn first_job<'b>(&self, batch: &'b Batch) -> &'b Job {
        &batch.jobs[self.jobs[0].0 as usize]
    }

    /// Returns the directory for the builds of the project's own Python packages. It is inside the snapshot, so a
    /// resumed batch uses the same builds until the snapshot is replaced.
    fn layers_dir(&self, batch: &Batch, batch_dir: &Path) -> PathBuf {
        let job = self.first_job(batch);
        let snapshot_dir = batch_dir.join(SNAPSHOT_DIR);
        let is_plain_venv = job.environment.venv.requirements_file().is_none() && job.environment.conda.is_empty();
        if is_plain_venv { snapshot_dir } else { snapshot_dir.join(format!("environment-{}", self.jobs[0].0)) }
    }
}

/// Returns the path of a file that a job names.
fn resolve_file(project_root: &Path, name: &str) -> PathBuf {
    let in_home = name.strip_prefix("~/").and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    in_home.unwrap_or_else(|| project_root.join(name))
}
