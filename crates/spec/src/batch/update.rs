//! Updates to a running batch: added hosts, and services that are redefined by reloading the batch file.
//!
//! This module also has queries about the dependencies and checkpoints of a batch's jobs.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_config::cluster::Host;
use titan_manager::journal::{AddedHost, RecoveredState};
use titan_proto::id::JobId;

use super::Batch;
use super::job::Job;
use super::service::fixed_port_resources;

/// A new definition for a running service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceUpdate {
    /// The service's ID in the running batch.
    pub job: JobId,
    /// The new definition.
    pub service: Job,
}

/// A change to the batch file that cannot be applied to a running batch. The variants hold the name of the job or
/// service.
#[derive(Debug, thiserror::Error)]
pub enum ServiceUpdateError {
    #[error("'{0}' is not a service; only services can be updated in a running batch")]
    NotAService(String),
    #[error("cannot add service '{0}' to a running batch")]
    Added(String),
    #[error("cannot remove service '{0}' from a running batch")]
    Removed(String),
    #[error("cannot change the {property} of '{name}' while it is running")]
    Immutable { name: String, property: &'static str },
}

impl Batch {
    /// Returns the jobs whose output files may be needed by downstream jobs.
    pub fn jobs_with_consumed_outputs(&self) -> BTreeSet<JobId> {
        let upstream_jobs = self.jobs.iter().flat_map(|job| &job.dependencies).map(|dependency| dependency.job);
        upstream_jobs.filter(|job| self.jobs[job.0 as usize].has_output_files()).collect()
    }

    /// Returns `true` if all tasks of a job run on the user's machine.
    pub fn runs_locally(&self, job: &Job) -> bool {
        job.is_local || self.cluster.is_local()
    }

    /// Returns `true` if the tasks of a job work directly in the local project.
    pub fn runs_in_project(&self, job: &Job) -> bool {
        self.runs_locally(job) && job.is_command() && !job.has_files()
    }

    /// Returns the jobs whose deletions cannot wait for the end of the batch, because a successor runs in the project.
    pub fn jobs_with_immediate_deletions(&self) -> BTreeSet<JobId> {
        let mut jobs = BTreeSet::new();
        if self.settings.keeps_old_files {
            return jobs;
        }
        for (index, job) in self.jobs.iter().enumerate().rev() {
            if self.runs_in_project(job) || jobs.contains(&JobId(index as u32)) {
                jobs.extend(job.dependencies.iter().map(|dependency| dependency.job));
            }
        }
        jobs
    }

    /// Returns `true` if any job has both shared inputs and dependencies. The outputs of those dependencies may then
    /// replace files among the shared inputs.
    pub fn has_downstream_shared_inputs(&self) -> bool {
        self.jobs.iter().any(|job| job.has_shared_inputs() && !job.dependencies.is_empty())
    }

    /// Returns the limit up to which the lease may grow, or `None` if it is fixed.
    pub fn max_lease(&self) -> Option<Duration> {
        if self.settings.lease.is_some() { None } else { self.sleep_policy.max_lease }
    }

    pub fn has_checkpoints(&self) -> bool {
        self.jobs.iter().any(|job| job.checkpoint.is_some())
    }

    /// Returns `true` if any job runs even when one of its dependencies has failed.
    pub fn continues_after_failures(&self) -> bool {
        self.jobs.iter().flat_map(|job| &job.dependencies).any(|dependency| dependency.allows_failure)
    }

    /// Adds the hosts that the user added while the batch was running, skipping names that are already in the cluster.
    pub fn add_hosts(&mut self, added_hosts: &[AddedHost]) {
        // Iterate in reverse, so that the latest settings win if a host was added more than once.
        for host in
            added_hosts.iter().rev().filter_map(|added_host| serde_json::from_slice::<Host>(&added_host.settings).ok())
        {
            if self.cluster.find_host(&host.name).is_none() {
                self.cluster.hosts.push(host);
            }
        }
    }

    /// Applies the updates recorded in the journal: the added hosts, and the latest definition of each service.
    pub fn apply_updates(&mut self, recovered: &RecoveredState) {
        self.add_hosts(&recovered.added_hosts);
        for (job_id, service_json) in &recovered.updated_services {
            if let (Some(job), Ok(service)) =
                (self.jobs.get_mut(job_id.0 as usize), serde_json::from_slice(service_json))
            {
                *job = service;
            }
        }
    }
}

/// Matches the services of a running batch with those of its reloaded batch file, by name.
///
/// Returns an update for each service, whether or not its definition has changed.
pub fn diff_services(running: &[Job], reloaded: &[Job]) -> Result<Vec<ServiceUpdate>, ServiceUpdateError> {
    let find_by_name = |jobs: &[Job], name: &str| jobs.iter().position(|job| job.name == name);
    if let Some(job) = running.iter().chain(reloaded).find(|job| job.service.is_none()) {
        return Err(ServiceUpdateError::NotAService(job.name.clone()));
    }
    if let Some(added_service) = reloaded.iter().find(|job| find_by_name(running, &job.name).is_none()) {
        return Err(ServiceUpdateError::Added(added_service.name.clone()));
    }
    let build_update = |(running_index, old_service): (usize, &Job)| {
        let Some(reloaded_index) = find_by_name(reloaded, &old_service.name) else {
            return Err(ServiceUpdateError::Removed(old_service.name.clone()));
        };
        let dependency_names = |jobs: &[Job], job: &Job| -> Vec<String> {
            let mut names: Vec<String> =
                job.dependencies.iter().map(|dependency| jobs[dependency.job.0 as usize].name.clone()).collect();
            names.sort();
            names
        };
        let new_service = &reloaded[reloaded_index];
        let fixed_ports = |job: &Job| job.service.iter().flat_map(fixed_port_resources).collect::<Vec<_>>();
        let property_changes = [
            ("replicas", new_service.values != old_service.values),
            ("resources and labels", new_service.limits.request != old_service.limits.request),
            // The manager may be of a release that would ignore the interpreter.
            ("interpreter", new_service.interpreter != old_service.interpreter),
            ("outputs", new_service.outputs != old_service.outputs),
            ("fixed ports", fixed_ports(new_service) != fixed_ports(old_service)),
            ("dependencies", dependency_names(reloaded, new_service) != dependency_names(running, old_service)),
        ];
        if let Some((property, _)) = property_changes.into_iter().find(|(_, differs)| *differs) {
            return Err(ServiceUpdateError::Immutable { name: old_service.name.clone(), property });
        }
        // Keep the old dependencies: the new ones name the same services, but by their IDs in the reloaded file.
        Ok(ServiceUpdate {
            job: JobId(running_index as u32),
            service: Job { dependencies: old_service.dependencies.clone(), ..new_service.clone() },
        })
    };
    running.iter().enumerate().map(build_update).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::service::ServiceSettings;
    use std::time::Duration;

    /// Creates a service. The `setup` script serves only to distinguish versions of a service.
    fn service(name: &str, setup: &str) -> Job {
        const SIGTERM: i32 = 15;
        let service = ServiceSettings {
            ports: Vec::new(),
            min_ready: 1,
            readiness_probe: Default::default(),
            ready_timeout: Duration::ZERO,
            liveness: None,
            stop_signal: SIGTERM,
            stop_timeout: Duration::ZERO,
            state: titan_manager::ServiceState::Stateless,
        };
        Job { name: name.to_owned(), setup: Some(setup.into()), service: Some(service), ..Job::default() }
    }

    #[test]
    fn diff_matches_services_by_name_and_rejects_unsupported_changes() {
        let running = [service("db", "1"), service("web", "1")];
        let updates = diff_services(&running, &[service("web", "2"), service("db", "1")]).unwrap();
        assert_eq!(
            updates.iter().map(|update| update.service.setup.clone().unwrap()).collect::<Vec<_>>(),
            [b"1", b"2"]
        );
        let error_message = |reloaded: &[Job]| diff_services(&running, reloaded).unwrap_err().to_string();
        assert_eq!(error_message(&running[..1]), "cannot remove service 'web' from a running batch");
        assert_eq!(error_message(&[service("x", "1")]), "cannot add service 'x' to a running batch");
        let mut services_with_more_cpus = running.clone();
        services_with_more_cpus[1].limits.request.cpus = 2;
        assert_eq!(
            error_message(&services_with_more_cpus),
            "cannot change the resources and labels of 'web' while it is running"
        );
        assert!(error_message(&[Job::default()]).contains("is not a service"));
    }
}
