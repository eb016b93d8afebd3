//! Installs a project's Python environment on the hosts, before any task runs.
//!
//! uv resolves the dependencies on this machine. A host that has uv and can reach the package index installs them
//! itself. Any other host receives the unpacked wheels for its platform.
//!
//! Hosts cache an environment by its *key*, a hash of the dependency files. *Local packages* are directories on this
//! machine, such as the project itself. They change more often, so each batch builds them separately and adds them to
//! the environment as the *project layer*.
//!
//! This file sends the requests to the hosts, through a [`HelperClient`]. The submodules do the local work:
//!
//! - `dependencies`, `pyproject`, `pylock`, `foreign_lock`: read the project's dependency files.
//! - `local_venv`: reads the project's own virtual environment.
//! - `target`: describes a *target*, the Python version and platform of a host.
//! - `resolve`, `wheels`, `layer`: resolve the dependencies, unpack their wheels, and build the project layer.
//! - `artifacts`: runs those three steps at most once per target.
//! - `package_tree`: arranges installed packages for a host.
//! - `upload`: sends a directory to a host.
//! - `backend`: builds a local package.
//! - `generated`: finds the modules that a build writes into the project.
//! - `external`: detects edits to local packages outside the project.
//! - `credentials`: passes the passwords of indexes to uv, and masks them in messages.
//! - `uv`: runs uv.

mod artifacts;
mod backend;
mod credentials;
mod dependencies;
mod external;
mod foreign_lock;
mod generated;
mod layer;
mod local_venv;
mod package_tree;
mod pylock;
mod pyproject;
mod resolve;
mod target;
mod upload;
mod uv;
mod wheels;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use artifacts::TargetArtifacts;
pub(crate) use artifacts::environment_identity;
pub use dependencies::PythonDependencies;
pub(crate) use external::changed_packages;
use futures_util::future::try_join_all;
pub use local_venv::LocalVenv;
use target::PythonTarget;
use titan_config::Error;
use titan_config::cluster::{Host, Reach};
use titan_launch::LaunchContext;
pub use titan_launch::helper::{HelperClient, HelperError, storage_host};
use titan_manager::LabelConstraint;
use titan_proto::files::BlobId;
use titan_proto::helper::{HelperReply, HelperRequest, Python};
use titan_spec::batch::Batch;
use titan_store::dir::BatchDir;
use uv::UvCommand;

/// Timeout for one step on a host, which may download gigabytes or compile a package.
const STEP_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A failure to install the environment on a host.
enum InstallError {
    /// The host is unreachable. The batch can still run on the other hosts.
    Unreachable(HelperError),
    Fatal(Error),
}

impl From<Error> for InstallError {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

impl From<HelperError> for InstallError {
    fn from(error: HelperError) -> Self {
        match error {
            HelperError::RequestFailed(reason) => Self::Fatal(Error::usage(reason)),
            HelperError::Launch(_) | HelperError::ConnectionLost(_) => Self::Unreachable(error),
        }
    }
}

/// The inputs shared by the local build steps for one target.
struct BuildContext<'a> {
    dependencies: &'a PythonDependencies,
    target: PythonTarget,
    /// A directory for temporary files.
    scratch_dir: PathBuf,
    warn: &'a dyn Fn(&str),
}

impl BuildContext<'_> {
    fn uv(&self, args: &[&str]) -> UvCommand<'_> {
        UvCommand::new(&self.dependencies.dependency_dir, args)
    }

    /// Like [`Self::uv`], for a command that downloads packages without reading the requirements files.
    fn uv_with_private_indexes(&self, args: &[&str]) -> UvCommand<'_> {
        self.uv(args).private_indexes(&self.dependencies.private_indexes)
    }
}

/// Installs the environment of one batch on its hosts.
struct EnvironmentInstaller<'a> {
    /// The key that the batch has stored. `dependencies.key` differs from it if a dependency file was edited later.
    environment_key: BlobId,
    dependencies: &'a PythonDependencies,
    batch_dir: &'a BatchDir,
    artifacts_by_target: RefCell<BTreeMap<PythonTarget, Rc<TargetArtifacts<'a>>>>,
    launch_context: LaunchContext,
    report_progress: &'a dyn Fn(&str),
    warn: &'a dyn Fn(&str),
}

/// Installs the environment with `environment_key` on each host that may need it and has not cached it.
pub async fn install(
    batch: &Batch,
    environment_key: BlobId,
    batch_dir: &BatchDir,
    report_progress: &dyn Fn(&str),
    warn: &dyn Fn(&str),
) -> Result<(), Error> {
    let dependencies = PythonDependencies::read(&batch.root)?;
    dependencies.unsupported_file_warning().iter().for_each(|warning| warn(warning));
    let launch_name = format!("{}-{}-venv", batch_dir.id(), std::process::id());
    let installer = EnvironmentInstaller {
        environment_key,
        dependencies: &dependencies,
        batch_dir,
        artifacts_by_target: RefCell::default(),
        launch_context: LaunchContext::new(&batch.cluster, &launch_name, Some(&batch_dir.temp_files()))?,
        report_progress,
        warn,
    };
    let install_or_warn =
        async |(host, host_names): (Host, Vec<String>)| match Box::pin(installer.install_on_host(&host, host_names))
            .await
        {
            Ok(()) => Ok(()),
            Err(InstallError::Unreachable(reason)) => {
                warn(&format!("{}: cannot install the Python environment: {reason}", host.name));
                Ok(())
            }
            Err(InstallError::Fatal(Error { kind, problem, remedy })) => Err(Error {
                kind,
                problem: format!("cannot install the Python environment on {}: {problem}", host.name),
                remedy,
            }),
        };
    try_join_all(machines_to_install_on(batch).into_iter().map(install_or_warn)).await.map(drop)
}

/// Returns the machines to install on, each with the names of the hosts that will use the installed environment.
///
/// The nodes of a Slurm pool share a home directory, so they count as one machine.
fn machines_to_install_on(batch: &Batch) -> Vec<(Host, Vec<String>)> {
    let jobs_with_venv = || batch.jobs.iter().filter(|job| job.has_venv);
    let may_need_venv = |host: &&Host| jobs_with_venv().any(|job| may_run_on(job, host));
    let mut machines: Vec<(Host, Vec<String>)> = Vec::new();
    for host in batch.cluster.hosts.iter().filter(may_need_venv) {
        let machine_name = if let Reach::Slurm(node) = &host.reach { &node.pool } else { &host.name };
        match machines.iter_mut().find(|(machine, _)| machine.name == *machine_name && machine.setup == host.setup) {
            Some((_, host_names)) => host_names.push(host.name.clone()),
            None => machines.push((Host { name: machine_name.clone(), ..storage_host(host) }, vec![host.name.clone()])),
        }
    }
    machines
}

/// Returns `false` if the job's label constraints are known to exclude `host`.
pub fn may_run_on(job: &titan_spec::batch::Job, host: &Host) -> bool {
    job.request.constraints.iter().all(|constraint| may_satisfy(constraint, host))
}

/// Returns `false` if the labels in the cluster file show that `host` cannot satisfy the constraint.
fn may_satisfy(LabelConstraint { label, value, negated }: &LabelConstraint, host: &Host) -> bool {
    let labels = host.labels.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
    let mut labels = labels.chain([("name", host.name.as_str())]);
    let has_label =
        labels.any(|(name, host_value)| name == label && value.as_ref().is_none_or(|value| value == host_value));
    // The `os` and `arch` labels are not known until the agent reports them.
    has_label != *negated || label == "os" || label == "arch"
}

impl<'a> EnvironmentInstaller<'a> {
    fn artifacts_for(&self, target: PythonTarget) -> Result<Rc<TargetArtifacts<'a>>, Error> {
        if let Some(artifacts) = self.artifacts_by_target.borrow().get(&target) {
            return Ok(Rc::clone(artifacts));
        }
        let artifacts = Rc::new(TargetArtifacts::new(self.dependencies, target.clone(), self.batch_dir, self.warn)?);
        self.artifacts_by_target.borrow_mut().insert(target, Rc::clone(&artifacts));
        Ok(artifacts)
    }

    /// Installs the environment on `host`. `host_names` lists all hosts that share this installation, such as the nodes
    /// of a Slurm pool.
    async fn install_on_host(&self, host: &Host, host_names: Vec<String>) -> Result<(), InstallError> {
        let mut helper = HelperClient::connect(host, &self.launch_context).await?;
        let HelperReply::Pythons(pythons) =
            helper.request(&HelperRequest::FindPythons { setup: host.setup.clone() }, STEP_TIMEOUT).await?
        else {
            return Err(HelperError::unexpected_reply().into());
        };
        let python = self.dependencies.choose_interpreter(&pythons)?;
        if let Some(warning) = self.dependencies.version_warning(&python) {
            (self.warn)(&format!("{}: {warning}", host.name));
        }
        let artifacts = self.artifacts_for(PythonTarget::from_python(&python).await)?;
        let open_request = HelperRequest::OpenVenv { key: self.environment_key, python: python.clone(), host_names };
        let HelperReply::VenvMissing { has_uv } = helper.request(&open_request, STEP_TIMEOUT).await? else {
            // The host has already cached the environment.
            return self.add_layer_to_cached_environment(host, &mut helper, &artifacts).await;
        };
        if !self.dependencies.matches_key(self.environment_key) {
            let message =
                "the dependency files have changed since the batch started, and the host lacks the old environment";
            return Err(Error::usage(message).with_hint("resume with --inputs new").into());
        }
        let resolution = artifacts.resolution().await?;
        let file_names = self.dependencies.format_file_names();
        let python_version = format_version(&python);
        (self.report_progress)(&format!(
            "{}: installing the packages of {file_names} for Python {python_version}",
            host.name
        ));
        let can_use_host_uv = has_uv && (!resolution.refers_to_local_files || matches!(host.reach, Reach::Local));
        if !can_use_host_uv || !try_install_with_host_uv(&mut helper, &resolution.pylock).await? {
            artifacts.packed_wheels().await?.send(&mut helper).await?;
        }
        if let Some(layer) = artifacts.packed_layer().await? {
            layer.send(&mut helper).await?;
        }
        Ok(helper.request(&HelperRequest::FinishVenv, STEP_TIMEOUT).await.map(drop)?)
    }

    /// Adds this batch's project layer to an environment that the host has cached.
    ///
    /// Does nothing if the dependency files have changed since the batch stored its key, or if there are no local
    /// packages.
    async fn add_layer_to_cached_environment(
        &self,
        host: &Host,
        helper: &mut HelperClient,
        artifacts: &TargetArtifacts<'_>,
    ) -> Result<(), InstallError> {
        if !self.dependencies.matches_layered_key(self.environment_key) || !self.dependencies.may_have_local_packages {
            return Ok(());
        }
        let Some(layer) = artifacts.packed_layer().await? else { return Ok(()) };
        layer.send(helper).await?;
        match helper.request(&HelperRequest::FinishVenv, STEP_TIMEOUT).await {
            Err(HelperError::RequestFailed(reason)) => (self.warn)(&format!(
                "{}: using an earlier build of the project's packages, because the agent cannot update them: {reason}",
                host.name
            )),
            reply => drop(reply?),
        }
        Ok(())
    }
}

/// Asks the host to download and install the packages in `pylock` with its own uv. Returns `false` if that fails.
async fn try_install_with_host_uv(helper: &mut HelperClient, pylock: &str) -> Result<bool, HelperError> {
    match helper.request(&HelperRequest::InstallLocked { lockfile: pylock.to_owned() }, STEP_TIMEOUT).await {
        Err(HelperError::RequestFailed(reason)) => {
            tracing::info!(reason = credentials::redact(&reason), "a host cannot install the Python packages itself");
            Ok(false)
        }
        reply => reply.map(|_| true),
    }
}

fn format_version(python: &Python) -> String {
    python.version.map(|number| number.to_string()).join(".")
}
