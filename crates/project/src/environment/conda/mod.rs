//! Installs a conda environment on a host.
//!
//! A job makes a *request* for packages. micromamba on this machine finds a *solution* for each platform: the exact
//! packages. The *lock* of a request holds its solutions, for resumes and for later batches. A host gets its own
//! micromamba, which only downloads and unpacks.
//!
//! - `request`, `environment_file`: read what a job asks for.
//! - `target`: the platform that a solution is for.
//! - `lock`: stores the solutions.
//! - `micromamba`: runs micromamba.
//! - `packages`: keeps the packages that this machine has downloaded.

mod environment_file;
mod lock;
mod micromamba;
mod packages;
mod request;
mod target;

use std::collections::BTreeMap;
use std::path::Path;

pub(super) use lock::CondaLock;
use lock::Solution;
pub(super) use packages::PackageCache;
pub use request::CondaRequest;
pub(super) use request::{files, is_conda_environment_file};
use target::CondaTarget;
use titan_config::Error;
use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::text::{pluralize, printable, shorten};
use titan_config::units::human_size;
use titan_launch::helper::{HelperClient, HelperError};
use titan_proto::files::BlobId;
use titan_proto::helper::{EnvironmentLinks, HelperReply, HelperRequest, HostPlatform};
use titan_spec::batch::Job;

use super::upload::{self, LocalBlob};
use super::{InstallError, STEP_TIMEOUT};

/// Installs the solutions of one request.
pub(super) struct CondaInstaller<'a> {
    pub(super) lock: CondaLock,
    /// Names the environment in messages.
    pub(super) label: String,
    /// Why there is no solution for a platform, by its name.
    failures: BTreeMap<String, Error>,
    packages: &'a PackageCache<'a>,
}

impl<'a> CondaInstaller<'a> {
    pub(super) fn new(lock: CondaLock, job: &Job, packages: &'a PackageCache<'a>) -> Self {
        let values: Vec<String> = job.environment.conda.iter().cloned().chain(request::python_spec(job)).collect();
        let label = format!("the conda environment '{}'", printable(&shorten(&values.join(" "))));
        Self { lock, label, failures: BTreeMap::new(), packages }
    }

    /// Adds the solutions that `hosts`, given with their names, lack. Fails if no platform has a solution.
    ///
    /// A new batch also replaces a solution that needs a newer glibc than one of its hosts has. A resumed one must keep
    /// the versions with which its earlier tasks ran.
    pub(super) async fn solve(
        &mut self,
        hosts: &[(&str, &HostPlatform)],
        batch_dir: &Path,
        is_new_batch: bool,
    ) -> Result<(), Error> {
        let is_shared = is_new_batch || self.lock.id().is_none();
        let targets = CondaTarget::oldest_of_each_platform(hosts);
        let mut solutions = Vec::new();
        for (host_name, target) in &targets {
            match self.lock.solutions.get(&target.platform) {
                Some(solution) if !is_new_batch || solution.runs_on(target) => continue,
                _ => (self.packages.reporter.progress)(&format!("solving {} for {target}", self.label)),
            }
            match self.packages.solve(&self.lock.request, target).await {
                Ok(solution) => solutions.push(solution),
                Err(error) => {
                    let problem = format!("cannot solve {} for {host_name} ({target}): {}", self.label, error.problem);
                    self.failures.insert(target.platform.clone(), error.map_message(|_| problem));
                }
            }
        }
        if self.failures.len() == targets.len()
            && let Some((_, error)) = self.failures.pop_first()
        {
            return Err(error);
        }
        if !solutions.is_empty() {
            self.lock.add(solutions);
            self.lock.write(batch_dir, is_shared)?;
        }
        Ok(())
    }

    fn solution_for(&self, platform: &HostPlatform) -> Result<&Solution, String> {
        let target = CondaTarget::of(platform)?;
        if let Some(error) = self.failures.get(&target.platform) {
            return Err(error.problem.split_whitespace().collect::<Vec<_>>().join(" "));
        }
        let solution = &self.lock.solutions[&target.platform];
        if !solution.runs_on(&target) {
            return Err(format!("its packages need glibc 2.{}, but the host is {target}", solution.min_glibc_minor));
        }
        Ok(solution)
    }

    /// Installs the environment on `host`, unless it is cached there. Returns the ID by which the host knows it.
    pub(super) async fn install(
        &self,
        helper: &mut HelperClient,
        host: &Host,
        platform: &HostPlatform,
        links: EnvironmentLinks,
    ) -> Result<BlobId, InstallError> {
        let solution = self.solution_for(platform).map_err(InstallError::Host)?;
        let id = self.lock.installation_id(solution);
        let open_request = HelperRequest::OpenConda { id, setup: host.setup.clone(), links };
        if helper.request(&open_request, STEP_TIMEOUT).await? == HelperReply::Done {
            return Ok(id);
        }
        let report = |message: &str| (self.packages.reporter.progress)(&format!("{}: {message}", host.name));
        report(&format!(
            "installing {} ({})",
            self.label,
            describe(solution.packages.iter().map(|package| package.size_bytes))
        ));
        let micromamba = self.packages.micromamba_for(&solution.target).await?;
        send(helper, &[&micromamba], &report).await?;

        // On this machine, the packages must go through the user's own micromamba, with all of its settings.
        let is_local = matches!(host.reach, ConnectionMethod::Local);
        let packages = solution.packages.iter().map(|package| package.for_host(!is_local)).collect();
        let download_request = HelperRequest::DownloadConda { micromamba: micromamba.description.blob, packages };
        let HelperReply::MissingBlobs(missing) = helper.request(&download_request, STEP_TIMEOUT).await? else {
            return Err(HelperError::unexpected_reply().into());
        };
        if !missing.is_empty() {
            let files = self.packages.fetch(&self.lock.request, solution, &missing).await?;
            if !is_local {
                report(&format!("uploading {}", describe(files.iter().map(|file| file.description.size_bytes))));
            }
            send(helper, &files.iter().collect::<Vec<_>>(), &report).await?;
        }
        let variables = self.lock.request.variables.clone().into_iter().collect();
        helper.request(&HelperRequest::FinishConda { variables }, STEP_TIMEOUT).await?;
        Ok(id)
    }
}

async fn send(helper: &mut HelperClient, files: &[&LocalBlob], report: &dyn Fn(&str)) -> Result<(), InstallError> {
    let request = HelperRequest::CacheBlobs(files.iter().map(|file| file.description.clone()).collect());
    upload::send(helper, &request, files, report).await
}

/// Returns the number and the total size of packages, given the size of each.
fn describe(sizes_bytes: impl ExactSizeIterator<Item = u64>) -> String {
    format!("{}, {}", pluralize(sizes_bytes.len() as u64, "package"), human_size(sizes_bytes.sum()))
}
