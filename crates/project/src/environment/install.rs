//! Installs each environment on the hosts that may need it.

use std::collections::BTreeMap;

use futures_util::future::{join_all, try_join_all};
use titan_config::Error;
use titan_config::cluster::{ConnectionMethod, Host};
use titan_fs::in_use::InUseMarker;
use titan_launch::LaunchContext;
use titan_launch::helper::{HelperClient, HelperError, storage_host};
use titan_manager::LabelConstraint;
use titan_proto::files::BlobId;
use titan_proto::helper::{EnvironmentLinks, HelperReply, HelperRequest, HostPlatform};
use titan_spec::batch::Batch;
use titan_store::dir::{BatchDir, SNAPSHOT_DIR};

use super::conda::{CondaInstaller, CondaLock, PackageCache};
use super::python::{PythonDependencies, VenvInstaller, find_pythons};
use super::{Environment, InstallError, InstallReporter, JobEnvironments, STEP_TIMEOUT};

/// A place to install environments. The nodes of a Slurm pool share a home directory, so they count as one.
struct Machine {
    host: Host,
    /// The hosts that use what is installed here.
    users: Vec<Host>,
}

impl Machine {
    fn needs(&self, environment: &Environment, batch: &Batch) -> bool {
        self.users.iter().any(|host| may_need(host, environment, batch))
    }
}

struct ConnectedMachine {
    machine: Machine,
    helper: HelperClient,
    /// `None` unless the machine needs a conda environment.
    platform: Option<HostPlatform>,
    /// The major and minor versions of its own Python interpreters. Empty unless a job requires a version.
    python_versions: Vec<[u32; 2]>,
}

/// The installers of an environment's parts.
struct Installers<'a> {
    environment: &'a Environment,
    conda: Option<&'a CondaInstaller<'a>>,
    venv: Option<VenvInstaller<'a>>,
}

impl JobEnvironments {
    /// Installs the environments on the reachable hosts that have not cached them, and records the outcome in the
    /// snapshot. `is_new_batch` is `false` for a resume.
    pub async fn install(
        &mut self,
        batch: &Batch,
        batch_dir: &BatchDir,
        is_new_batch: bool,
        reporter: InstallReporter<'_>,
    ) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut dependencies = Vec::new();
        for job in self.0.iter().map(|environment| environment.first_job(batch)) {
            let files =
                if job.environment.has_venv() { Some(PythonDependencies::for_job(&batch.root, job)?) } else { None };
            if let Some(warning) = files.as_ref().and_then(PythonDependencies::unsupported_file_warning) {
                (reporter.warn)(&warning);
            }
            dependencies.push(files);
        }
        let launch_name = format!("{}-{}-install", batch_dir.id(), std::process::id());
        let launch_context = LaunchContext::new(&batch.cluster, &launch_name, Some(&batch_dir.temp_files()))?;
        // The agents then take over these connections.
        let launch_context = LaunchContext { reuses_logins: true, ..launch_context };
        let connections =
            self.machines(batch).into_iter().map(|machine| self.connect(machine, batch, &launch_context, reporter));
        let mut machines: Vec<ConnectedMachine> = join_all(connections).await.into_iter().flatten().collect();

        // This machine's cache holds the packages for the hosts. Each helper marks its own host's cache, and therefore
        // stays connected until the last host has finished.
        let _in_use_marker = InUseMarker::for_installation();
        let packages = PackageCache::new(&batch.root, batch_dir.path(), reporter);
        let conda_installers = self.solve_conda(batch, batch_dir, &machines, &packages, is_new_batch).await?;
        let installers: Vec<Installers<'_>> = (self.0.iter().zip(&dependencies))
            .map(|(environment, dependencies)| Installers {
                environment,
                conda: environment.conda_key.and_then(|key| conda_installers.get(&key)),
                venv: dependencies.as_ref().zip(environment.venv_key).map(|(dependencies, key)| {
                    let layers_dir = environment.layers_dir(batch, batch_dir.path());
                    VenvInstaller::new(key, dependencies, batch_dir, layers_dir, reporter)
                }),
            })
            .collect();
        let installations = machines.iter_mut().map(|machine| Box::pin(machine.install(&installers, batch, reporter)));
        let skipped_hosts = try_join_all(installations).await?;
        drop(installers);

        for (index, environment) in self.0.iter_mut().enumerate() {
            environment.skipped_hosts = skipped_hosts.iter().flat_map(|hosts| hosts[index].clone()).collect();
        }
        Ok(self.write(&batch_dir.path().join(SNAPSHOT_DIR))?)
    }

    fn machines(&self, batch: &Batch) -> Vec<Machine> {
        let is_needed = |host: &&Host| self.0.iter().any(|environment| may_need(host, environment, batch));
        let mut machines: Vec<Machine> = Vec::new();
        for host in batch.cluster.hosts.iter().filter(is_needed) {
            let name = if let ConnectionMethod::Slurm(node) = &host.reach { &node.pool } else { &host.name };
            match machines.iter_mut().find(|machine| machine.host.name == *name && machine.host.setup == host.setup) {
                Some(machine) => machine.users.push(host.clone()),
                None => machines.push(Machine { host: storage_host(host).with_name(name), users: vec![host.clone()] }),
            }
        }
        machines
    }

    /// Returns `None`, after a warning, if the machine is unreachable.
    async fn connect(
        &self,
        machine: Machine,
        batch: &Batch,
        launch_context: &LaunchContext,
        reporter: InstallReporter<'_>,
    ) -> Option<ConnectedMachine> {
        let host = machine.host.clone();
        let connect = async {
            let helper = HelperClient::connect(&host, launch_context).await?;
            let mut connected = ConnectedMachine { machine, helper, platform: None, python_versions: Vec::new() };
            if batch.jobs.iter().any(|job| job.environment.python_version.is_some()) {
                let pythons = find_pythons(&mut connected.helper, &host, /* conda */ None).await?;
                connected.python_versions =
                    pythons.iter().map(|python| [python.version[0], python.version[1]]).collect();
            }
            if self.0.iter().any(|environment| connected.needs_conda(environment, batch)) {
                match connected.helper.request(&HelperRequest::DescribePlatform, STEP_TIMEOUT).await? {
                    HelperReply::Platform(platform) => connected.platform = Some(platform),
                    _ => return Err(HelperError::unexpected_reply()),
                }
            }
            Ok(connected)
        };
        Box::pin(connect).await.inspect_err(|error| warn_unreachable(&host, error, reporter)).ok()
    }

    /// Chooses the packages of each distinct conda request, for the machines that need it.
    async fn solve_conda<'a>(
        &mut self,
        batch: &Batch,
        batch_dir: &BatchDir,
        machines: &[ConnectedMachine],
        packages: &'a PackageCache<'a>,
        is_new_batch: bool,
    ) -> Result<BTreeMap<BlobId, CondaInstaller<'a>>, Error> {
        let mut environments_by_key: BTreeMap<BlobId, Vec<&mut Environment>> = BTreeMap::new();
        for environment in &mut self.0 {
            if let Some(key) = environment.conda_key {
                environments_by_key.entry(key).or_default().push(environment);
            }
        }
        let mut installers = BTreeMap::new();
        for (key, environments) in environments_by_key {
            let job = environments[0].first_job(batch);
            let hosts: Vec<(&str, &HostPlatform)> = (machines.iter())
                .filter(|connected| environments.iter().any(|environment| connected.needs_conda(environment, batch)))
                .filter_map(|connected| Some((connected.machine.host.name.as_str(), connected.platform.as_ref()?)))
                .collect();
            let mut installer =
                CondaInstaller::new(CondaLock::of_batch(key, batch, job, batch_dir.path())?, job, packages);
            installer.solve(&hosts, batch_dir.path(), is_new_batch).await?;
            for environment in environments {
                environment.conda_lock_id = installer.lock.id();
            }
            installers.insert(key, installer);
        }
        Ok(installers)
    }
}

impl ConnectedMachine {
    /// Returns `false` also if conda would only provide a version of Python that the machine has already.
    fn needs_conda(&self, environment: &Environment, batch: &Batch) -> bool {
        let job = environment.first_job(batch);
        let lacks_python =
            job.environment.python_version.is_some_and(|version| !self.python_versions.contains(&version));
        (!job.environment.conda.is_empty() || lacks_python) && self.machine.needs(environment, batch)
    }

    /// Installs the environments that the machine needs. For each of the `installers`, returns the names of the hosts
    /// that cannot use its environment, with the reason.
    async fn install(
        &mut self,
        installers: &[Installers<'_>],
        batch: &Batch,
        reporter: InstallReporter<'_>,
    ) -> Result<Vec<Vec<(String, String)>>, Error> {
        let Machine { host, users } = &self.machine;
        let mut skipped_hosts = vec![Vec::new(); installers.len()];
        for (Installers { environment, conda, venv }, skipped_hosts) in installers.iter().zip(&mut skipped_hosts) {
            if !self.machine.needs(environment, batch) {
                continue;
            }
            let host_names: Vec<String> = users.iter().map(|host| host.name.clone()).collect();
            let links = EnvironmentLinks { key: environment.key(), host_names: host_names.clone() };
            let mut base = None;
            if self.needs_conda(environment, batch)
                && let Some((conda, platform)) = conda.zip(self.platform.as_ref())
            {
                // If there is a virtual environment, agents find the conda environment through it.
                let links = if venv.is_some() { EnvironmentLinks::default() } else { links.clone() };
                match conda.install(&mut self.helper, host, platform, links).await {
                    Ok(id) => base = Some(id),
                    Err(InstallError::Host(cause)) => {
                        let reason = format!("cannot install {} on {}: {cause}", conda.label, host.name);
                        (reporter.warn)(&reason);
                        skipped_hosts.extend(host_names.into_iter().map(|name| (name, reason.clone())));
                        continue;
                    }
                    Err(InstallError::Unreachable(error)) => {
                        warn_unreachable(host, &error, reporter);
                        break;
                    }
                    Err(InstallError::Local(error)) => return Err(error),
                }
            }
            let Some(venv) = venv else { continue };
            let error = match venv.install(&mut self.helper, host, base, links).await {
                Ok(()) => continue,
                Err(InstallError::Unreachable(error)) => {
                    warn_unreachable(host, &error, reporter);
                    break;
                }
                Err(InstallError::Host(reason)) => Error::usage(reason),
                Err(InstallError::Local(error)) => error,
            };
            let problem = format!("cannot install the Python environment on {}: {}", host.name, error.problem);
            return Err(error.map_message(|_| problem));
        }
        Ok(skipped_hosts)
    }
}

/// Reports a host that the batch may still use later, if it has cached the environments.
fn warn_unreachable(host: &Host, error: &HelperError, reporter: InstallReporter<'_>) {
    (reporter.warn)(&format!("{}: cannot install the environment: {error}", host.name));
}

fn may_need(host: &Host, environment: &Environment, batch: &Batch) -> bool {
    environment.jobs.iter().any(|job| may_run_on(&batch.jobs[job.0 as usize], host))
}

/// Returns `false` if the job's label constraints are known to exclude `host`.
pub fn may_run_on(job: &titan_spec::batch::Job, host: &Host) -> bool {
    job.limits.request.constraints.iter().all(|constraint| may_satisfy(constraint, host))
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
