//! Installs a project's Python environment on the hosts, before any task runs.
//!
//! uv resolves the dependencies on this machine. A host with uv and access to the package index installs them itself. Every other
//! host is sent the unpacked wheels for its platform.
//!
//! - This file: the requests to the hosts.
//! - `dependencies`, `pyproject`, `foreign_lock`: the project's dependency files. `local_venv`: its own environment.
//! - `artifacts`: runs the steps `resolve`, `wheels` and `layer` once per `target`.
//! - `backend`: builds a local package. `generated`: what that writes into the project. `uv`: runs uv.
//! - `external`: notices edits of local packages outside the project.

mod artifacts;
mod backend;
mod dependencies;
mod external;
mod foreign_lock;
mod generated;
mod layer;
mod local_venv;
mod pyproject;
mod resolve;
mod target;
mod uv;
mod wheels;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use artifacts::Artifacts;
pub(crate) use artifacts::environment_identity;
pub use dependencies::Dependencies;
pub(crate) use external::changed_packages;
use futures_util::future::try_join_all;
pub use local_venv::LocalVenv;
use target::Target;
use titan_agent::files::archive;
use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::cluster::{Host, Reach};
use titan_launch::Launching;
pub use titan_launch::helper::{Helper, HelperError, without_allocation};
use titan_manager::Condition;
use titan_proto::files::BlobId;
use titan_proto::helper::{Python, Reply, Request};
use titan_spec::batch::Batch;
use titan_store::dir::BatchDir;
use tokio::sync::mpsc;
use uv::Uv;

/// Maximum duration of one step on a host. It may download gigabytes, or compile a package.
const STEP_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Number of archive parts that are read ahead of the connection.
const READ_AHEAD: usize = 64;

/// Why a host has no environment.
enum Failure {
    /// The batch can run on the other hosts.
    Unreachable(HelperError),
    Fatal(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Fatal(error)
    }
}

impl From<HelperError> for Failure {
    fn from(error: HelperError) -> Self {
        match error {
            HelperError::Failed(reason) => Self::Fatal(Error::usage(reason)),
            HelperError::Launch(_) | HelperError::Lost(_) => Self::Unreachable(error),
        }
    }
}

/// What the local steps for one target work with.
struct Context<'a> {
    dependencies: &'a Dependencies,
    target: Target,
    /// A directory for temporary files.
    scratch: PathBuf,
    warn: &'a dyn Fn(&str),
}

impl Context<'_> {
    fn uv(&self, arguments: &[&str]) -> Uv<'_> {
        Uv::new(&self.dependencies.directory, arguments)
    }
}

struct Installation<'a> {
    key: BlobId,
    dependencies: &'a Dependencies,
    directory: &'a BatchDir,
    artifacts: RefCell<SortedMap<Target, Rc<Artifacts<'a>>>>,
    launching: Launching,
    progress: &'a dyn Fn(&str),
    warn: &'a dyn Fn(&str),
}

/// Installs the environment with this key on each host that may need it and lacks it.
pub async fn install(
    batch: &Batch,
    key: BlobId,
    directory: &BatchDir,
    progress: &dyn Fn(&str),
    warn: &dyn Fn(&str),
) -> Result<(), Error> {
    let dependencies = Dependencies::read(&batch.root)?;
    dependencies.warning().iter().for_each(|warning| warn(warning));
    let name = format!("{}-{}-venv", directory.id(), std::process::id());
    let installation = Installation {
        key,
        dependencies: &dependencies,
        directory,
        artifacts: RefCell::default(),
        launching: Launching::new(&batch.cluster, &name, Some(&directory.temporaries()))?,
        progress,
        warn,
    };
    let install = async |(host, names): (Host, Vec<String>)| match Box::pin(installation.install(&host, names)).await {
        Ok(()) => Ok(()),
        Err(Failure::Unreachable(reason)) => {
            warn(&format!("{}: cannot install the Python environment: {reason}", host.name));
            Ok(())
        }
        Err(Failure::Fatal(Error { kind, problem, remedy })) => Err(Error {
            kind,
            problem: format!("cannot install the Python environment on {}: {problem}", host.name),
            remedy,
        }),
    };
    try_join_all(machines(batch).into_iter().map(install)).await.map(drop)
}

/// Returns the machines to install on, each with the names of the hosts that use its cache.
fn machines(batch: &Batch) -> Vec<(Host, Vec<String>)> {
    let jobs = || batch.jobs.iter().filter(|job| job.has_venv);
    let is_used = |host: &&Host| jobs().any(|job| may_run_on(job, host));
    let mut machines: Vec<(Host, Vec<String>)> = Vec::new();
    for host in batch.cluster.hosts.iter().filter(is_used) {
        let name = if let Reach::Slurm(node) = &host.reach { &node.pool } else { &host.name };
        match machines.iter_mut().find(|(machine, _)| machine.name == *name && machine.setup == host.setup) {
            Some((_, names)) => names.push(host.name.clone()),
            None => machines.push((Host { name: name.clone(), ..without_allocation(host) }, vec![host.name.clone()])),
        }
    }
    machines
}

pub fn may_run_on(job: &titan_spec::batch::Job, host: &Host) -> bool {
    job.request.wanted.iter().all(|condition| may_hold(condition, host))
}

/// Returns false if the cluster file rules out that a host meets a condition.
fn may_hold(Condition { label, value, negated }: &Condition, host: &Host) -> bool {
    let labels = host.labels.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
    let mut labels = labels.chain([("name", host.name.as_str())]);
    let holds = labels.any(|(name, given)| name == label && value.as_ref().is_none_or(|value| value == given));
    // Only the agent knows these labels.
    holds != *negated || label == "os" || label == "arch"
}

impl<'a> Installation<'a> {
    fn artifacts(&self, target: Target) -> Result<Rc<Artifacts<'a>>, Error> {
        if let Some(artifacts) = self.artifacts.borrow().get(&target) {
            return Ok(Rc::clone(artifacts));
        }
        let artifacts = Rc::new(Artifacts::new(self.dependencies, target.clone(), self.directory, self.warn)?);
        self.artifacts.borrow_mut().insert(target, Rc::clone(&artifacts));
        Ok(artifacts)
    }

    async fn install(&self, host: &Host, hosts: Vec<String>) -> Result<(), Failure> {
        let mut helper = Helper::connect(host, &self.launching).await?;
        let Reply::Pythons(pythons) =
            helper.ask(&Request::FindPythons { setup: host.setup.clone() }, STEP_TIMEOUT).await?
        else {
            return Err(HelperError::unexpected().into());
        };
        let python = self.dependencies.choose(&pythons)?;
        if let Some(warning) = self.dependencies.version_warning(&python) {
            (self.warn)(&format!("{}: {warning}", host.name));
        }
        let artifacts = self.artifacts(Target::of(&python).await)?;
        let open = Request::OpenVenv { key: self.key, python: python.clone(), hosts };
        let Reply::Missing { has_uv } = helper.ask(&open, STEP_TIMEOUT).await? else {
            return self.update(host, &mut helper, &artifacts).await;
        };
        if !self.dependencies.matches(self.key) {
            let problem =
                "the dependency files have changed since the batch started, and the host lacks the old environment";
            return Err(Error::usage(problem).with_hint("resume with --inputs new").into());
        }
        let lock = artifacts.lock().await?;
        let file = self.dependencies.file_names();
        let version = version(&python);
        (self.progress)(&format!("{}: installing the packages of {file} for Python {version}", host.name));
        let tries_itself = has_uv && (!lock.has_local_files || matches!(host.reach, Reach::Local));
        if !tries_itself || !install_locked(&mut helper, &lock.text).await? {
            send(&mut helper, artifacts.wheels().await?).await?;
        }
        if let Some(layer) = artifacts.layer().await? {
            send(&mut helper, layer).await?;
        }
        Ok(helper.ask(&Request::FinishVenv, STEP_TIMEOUT).await.map(drop)?)
    }

    /// Adds the batch's project layer to a cached environment.
    async fn update(&self, host: &Host, helper: &mut Helper, artifacts: &Artifacts<'_>) -> Result<(), Failure> {
        if self.key != self.dependencies.key || !self.dependencies.may_have_local_packages {
            return Ok(());
        }
        let Some(layer) = artifacts.layer().await? else { return Ok(()) };
        send(helper, layer).await?;
        match helper.ask(&Request::FinishVenv, STEP_TIMEOUT).await {
            Err(HelperError::Failed(reason)) => (self.warn)(&format!(
                "{}: using an earlier build of the project's packages, because the agent cannot update them: {reason}",
                host.name
            )),
            reply => drop(reply?),
        }
        Ok(())
    }
}

/// Lets the host download the packages. Returns false if it cannot.
async fn install_locked(helper: &mut Helper, lock: &str) -> Result<bool, HelperError> {
    match helper.ask(&Request::InstallLocked { lock: lock.to_owned() }, STEP_TIMEOUT).await {
        Err(HelperError::Failed(reason)) => {
            tracing::info!(reason, "a host cannot install the Python packages itself");
            Ok(false)
        }
        reply => reply.map(|_| true),
    }
}

/// Sends the contents of a directory into the environment's `site-packages`.
async fn send(helper: &mut Helper, directory: &Path) -> Result<(), Failure> {
    let (sender, mut parts) = mpsc::channel(READ_AHEAD);
    let directory = PathBuf::from(directory);
    let pack =
        move || archive::pack_all(&directory, &mut |part| sender.blocking_send(part).map_err(std::io::Error::other));
    let packing = tokio::task::spawn_blocking(pack);
    while let Some(part) = parts.recv().await {
        helper.send(&Request::Data(part.into())).await?;
    }
    Ok(packing.await.map_err(Error::local)?.map_err(Error::local)?)
}

fn version(python: &Python) -> String {
    python.version.map(|number| number.to_string()).join(".")
}
