//! Installs a project's Python environment on a host.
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
//! - `file_hashes`: hashes those files.
//! - `local_venv`: reads the project's own virtual environment.
//! - `target`: describes a *target*, the Python version and platform of a host.
//! - `resolve`, `wheels`, `layer`: resolve the dependencies, unpack their wheels, and build the project layer.
//! - `artifacts`: runs those three steps at most once per target.
//! - `package_tree`: arranges installed packages for a host.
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
mod file_hashes;
mod foreign_lock;
mod generated;
mod layer;
mod local_venv;
mod package_tree;
mod pylock;
mod pyproject;
mod resolve;
mod target;
mod uv;
mod wheels;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use artifacts::TargetArtifacts;
pub(super) use artifacts::environment_identity;
pub use dependencies::PythonDependencies;
pub(super) use external::changed_packages;
pub use local_venv::LocalVenv;
use target::PythonTarget;
use titan_config::Error;
use titan_config::cluster::{ConnectionMethod, Host};
use titan_launch::helper::{HelperClient, HelperError};
use titan_proto::files::BlobId;
use titan_proto::helper::{EnvironmentLinks, HelperReply, HelperRequest, Python};
use titan_store::dir::BatchDir;
use uv::UvCommand;

use super::upload::{self, LocalBlob};
use super::{InstallError, InstallReporter, STEP_TIMEOUT};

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

/// Installs one Python environment of a batch.
pub(super) struct VenvInstaller<'a> {
    /// The key that the batch has stored. `dependencies.key` differs from it if a dependency file was edited later.
    environment_key: BlobId,
    dependencies: &'a PythonDependencies,
    batch_dir: &'a BatchDir,
    /// The directory that holds the project layer of each target.
    layers_dir: PathBuf,
    artifacts_by_target: RefCell<BTreeMap<PythonTarget, Rc<TargetArtifacts<'a>>>>,
    reporter: InstallReporter<'a>,
}

impl<'a> VenvInstaller<'a> {
    pub(super) fn new(
        environment_key: BlobId,
        dependencies: &'a PythonDependencies,
        batch_dir: &'a BatchDir,
        layers_dir: PathBuf,
        reporter: InstallReporter<'a>,
    ) -> Self {
        Self { environment_key, dependencies, batch_dir, layers_dir, artifacts_by_target: RefCell::default(), reporter }
    }

    fn artifacts_for(&self, target: PythonTarget) -> Result<Rc<TargetArtifacts<'a>>, Error> {
        if let Some(artifacts) = self.artifacts_by_target.borrow().get(&target) {
            return Ok(Rc::clone(artifacts));
        }
        let artifacts = Rc::new(TargetArtifacts::new(
            self.dependencies,
            target.clone(),
            self.batch_dir,
            &self.layers_dir,
            self.reporter.warn,
        )?);
        self.artifacts_by_target.borrow_mut().insert(target, Rc::clone(&artifacts));
        Ok(artifacts)
    }

    /// Installs the environment on `host`, on top of the conda environment with the ID `conda`, if there is one.
    pub(super) async fn install(
        &self,
        helper: &mut HelperClient,
        host: &Host,
        conda: Option<BlobId>,
        links: EnvironmentLinks,
    ) -> Result<(), InstallError> {
        let python = self.dependencies.choose_interpreter(&find_pythons(helper, host, conda).await?)?;
        if let Some(warning) = self.dependencies.version_warning(&python) {
            (self.reporter.warn)(&format!("{}: {warning}", host.name));
        }
        let artifacts = self.artifacts_for(PythonTarget::from_python(&python).await)?;
        let open_request = HelperRequest::OpenVenv { id: self.environment_key, python: python.clone(), links };
        let HelperReply::VenvMissing { has_uv } = helper.request(&open_request, STEP_TIMEOUT).await? else {
            // The host has already cached the environment.
            return self.add_layer_to_cached_environment(host, helper, &artifacts).await;
        };
        if !self.dependencies.matches_key(self.environment_key) {
            let message =
                "the dependency files have changed since the batch started, and the host lacks the old environment";
            return Err(Error::usage(message).with_hint("resume with --inputs new").into());
        }
        let resolution = artifacts.resolution().await?;
        let file_names = self.dependencies.format_file_names();
        let python_version = format_version(&python);
        (self.reporter.progress)(&format!(
            "{}: installing the packages of {file_names} for Python {python_version}",
            host.name
        ));
        let can_use_host_uv =
            has_uv && (!resolution.refers_to_local_files || matches!(host.reach, ConnectionMethod::Local));
        if !can_use_host_uv || !try_install_with_host_uv(helper, &resolution.pylock).await? {
            self.unpack(helper, host, artifacts.packed_wheels().await?).await?;
        }
        if let Some(layer) = artifacts.packed_layer().await? {
            self.unpack(helper, host, layer).await?;
        }
        Ok(helper.request(&HelperRequest::FinishVenv, STEP_TIMEOUT).await.map(drop)?)
    }

    /// Unpacks an archive into the environment that `helper` has open.
    async fn unpack(&self, helper: &mut HelperClient, host: &Host, archive: &LocalBlob) -> Result<(), InstallError> {
        let report_progress = |message: &str| (self.reporter.progress)(&format!("{}: {message}", host.name));
        upload::send(helper, &HelperRequest::UnpackBlob(archive.description.clone()), &[archive], &report_progress)
            .await
    }

    /// Adds this batch's project layer to an environment that the host has cached, and unlocks it.
    ///
    /// Adds nothing if the dependency files have changed since the batch stored its key, or if there are no local
    /// packages.
    async fn add_layer_to_cached_environment(
        &self,
        host: &Host,
        helper: &mut HelperClient,
        artifacts: &TargetArtifacts<'_>,
    ) -> Result<(), InstallError> {
        let may_add_layer =
            self.dependencies.matches_layered_key(self.environment_key) && self.dependencies.may_have_local_packages;
        let layer = if may_add_layer { artifacts.packed_layer().await? } else { None };
        let Some(layer) = layer else { return Ok(helper.send(&HelperRequest::CloseVenv).await?) };
        self.unpack(helper, host, layer).await?;
        match helper.request(&HelperRequest::FinishVenv, STEP_TIMEOUT).await {
            Err(HelperError::RequestFailed(reason)) => (self.reporter.warn)(&format!(
                "{}: using an earlier build of the project's packages, because the agent cannot update them: {reason}",
                host.name
            )),
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
        Ok(())
    }
}

/// Lists the host's interpreters, or only that of the conda environment with the ID `conda`.
pub(super) async fn find_pythons(
    helper: &mut HelperClient,
    host: &Host,
    conda: Option<BlobId>,
) -> Result<Vec<Python>, HelperError> {
    match helper.request(&HelperRequest::FindPythons { setup: host.setup.clone(), conda }, STEP_TIMEOUT).await? {
        HelperReply::Pythons(pythons) => Ok(pythons),
        _ => Err(HelperError::unexpected_reply()),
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
