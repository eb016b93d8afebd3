//! Changes of services while their batch runs. The batch file is read again, and what differs takes the place of what runs.

use serde::{Deserialize, Serialize};
use titan_collections::SortedSet;
use titan_config::cluster::Host;
use titan_manager::journal::{AddedHost, Past};
use titan_proto::id::JobId;

use super::Batch;
use super::job::Job;
use super::service::fixed_ports;

/// A service as it is to run from now on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// Its job in the running batch.
    pub job: JobId,
    /// The service.
    pub service: Job,
}

/// A difference that cannot be applied to a running batch. The variants hold the name of the job.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("'{0}' is not a service; only services can be updated in a running batch")]
    NotAService(String),
    #[error("cannot add service '{0}' to a running batch")]
    Added(String),
    #[error("cannot remove service '{0}' from a running batch")]
    Removed(String),
    #[error("cannot change the {what} of '{name}' while it is running")]
    Immutable { name: String, what: &'static str },
}

impl Batch {
    /// Returns the jobs whose output files later jobs may need.
    pub fn jobs_feeding_others(&self) -> SortedSet<JobId> {
        let awaited = self.jobs.iter().flat_map(|job| &job.after).map(|after| after.job);
        awaited.filter(|job| self.jobs[job.0 as usize].returns_files()).collect()
    }

    /// Returns true if some job has shared inputs that its predecessors may change.
    pub fn has_inheriting_jobs(&self) -> bool {
        self.jobs.iter().any(|job| job.has_shared_inputs() && !job.after.is_empty())
    }

    pub fn has_checkpoints(&self) -> bool {
        self.jobs.iter().any(|job| job.checkpoint.is_some())
    }

    /// Returns true if a job runs even though a task that it waits for has failed.
    pub fn continues_after_failures(&self) -> bool {
        self.jobs.iter().flat_map(|job| &job.after).any(|dependency| dependency.any_end)
    }

    /// Adds the hosts that the user added while the batch ran, unless it has hosts of their names.
    pub fn add_hosts(&mut self, added: &[AddedHost]) {
        for host in added.iter().rev().filter_map(|added| serde_json::from_slice::<Host>(&added.settings).ok()) {
            if self.cluster.find_host(&host.name).is_none() {
                self.cluster.hosts.push(host);
            }
        }
    }

    /// Replaces each service with the last version that the log has of it, and adds the hosts that the log has.
    pub fn apply_updates(&mut self, past: &Past) {
        self.add_hosts(&past.added_hosts);
        for (job, service) in &past.changed {
            if let (Some(job), Ok(service)) = (self.jobs.get_mut(job.0 as usize), serde_json::from_slice(service)) {
                *job = service;
            }
        }
    }
}

/// Returns the services of a running batch as another reading of its file has them.
pub fn changes(running: &[Job], wanted: &[Job]) -> Result<Vec<Change>, ChangeError> {
    let named = |jobs: &[Job], name: &str| jobs.iter().position(|job| job.name == name);
    if let Some(job) = running.iter().chain(wanted).find(|job| job.service.is_none()) {
        return Err(ChangeError::NotAService(job.name.clone()));
    }
    if let Some(new) = wanted.iter().find(|job| named(running, &job.name).is_none()) {
        return Err(ChangeError::Added(new.name.clone()));
    }
    let change = |(job, before): (usize, &Job)| {
        let Some(place) = named(wanted, &before.name) else {
            return Err(ChangeError::Removed(before.name.clone()));
        };
        let after = |jobs: &[Job], job: &Job| -> Vec<String> {
            let mut names: Vec<String> =
                job.after.iter().map(|after| jobs[after.job.0 as usize].name.clone()).collect();
            titan_collections::sort(&mut names);
            names
        };
        let new = &wanted[place];
        let ports = |job: &Job| job.service.iter().flat_map(fixed_ports).collect::<Vec<_>>();
        let what = [
            ("replicas", new.values != before.values),
            ("resources and labels", new.request != before.request),
            ("outputs", new.outputs != before.outputs),
            ("fixed ports", ports(new) != ports(before)),
            ("dependencies", after(wanted, new) != after(running, before)),
        ];
        if let Some((what, _)) = what.into_iter().find(|(_, differs)| *differs) {
            return Err(ChangeError::Immutable { name: before.name.clone(), what });
        }
        Ok(Change { job: JobId(job as u32), service: Job { after: before.after.clone(), ..new.clone() } })
    };
    running.iter().enumerate().map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::service::{Check, Service};
    use std::time::Duration;

    fn service(name: &str, setup: &str) -> Job {
        let service = Service {
            ports: Vec::new(),
            enough: 1,
            ready: Check::Started,
            ready_within: Duration::ZERO,
            alive: None,
            stop_signal: 15,
            stop_within: Duration::ZERO,
            is_stateful: false,
        };
        Job { name: name.to_owned(), setup: Some(setup.into()), service: Some(service), ..Job::default() }
    }

    #[test]
    fn services_are_found_by_name_and_some_things_stay() {
        let running = [service("db", "1"), service("web", "1")];
        let found = changes(&running, &[service("web", "2"), service("db", "1")]).unwrap();
        assert_eq!(found.iter().map(|change| change.service.setup.clone().unwrap()).collect::<Vec<_>>(), [b"1", b"2"]);
        let refused = |wanted: &[Job]| changes(&running, wanted).unwrap_err().to_string();
        assert_eq!(refused(&running[..1]), "cannot remove service 'web' from a running batch");
        assert_eq!(refused(&[service("x", "1")]), "cannot add service 'x' to a running batch");
        let mut larger = running.clone();
        larger[1].request.cpus = 2;
        assert_eq!(refused(&larger), "cannot change the resources and labels of 'web' while it is running");
        assert!(refused(&[Job::default()]).contains("is not a service"));
    }
}
