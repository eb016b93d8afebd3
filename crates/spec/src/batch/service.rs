//! Services: jobs whose tasks, called replicas, run for as long as other jobs need them.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_manager::ServiceState;
use titan_proto::id::JobId;
use titan_proto::service::{LivenessProbe, ServiceConfig, ServicePort, ServiceProbe};

use super::Batch;
use super::job::{Job, RunSpec};
use super::translate::TaskCommand;

/// The service-specific settings of a job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceSettings {
    /// Ports that each replica listens on.
    pub ports: Vec<ServicePort>,
    /// Number of replicas that must be ready before dependent tasks start.
    #[serde(rename = "enough")]
    pub min_ready: u32,
    /// The probe that a replica must pass to be considered ready.
    #[serde(rename = "ready")]
    pub readiness_probe: ServiceProbe<RunSpec>,
    /// Maximum time for a replica to pass the readiness probe.
    #[serde(rename = "ready_within")]
    pub ready_timeout: Duration,
    /// The probe that a replica must keep passing after it is ready.
    #[serde(rename = "alive")]
    pub liveness: Option<LivenessProbe<RunSpec>>,
    /// The signal that asks a replica to shut down.
    pub stop_signal: i32,
    /// Grace period between the stop signal and SIGKILL.
    #[serde(rename = "stop_within")]
    pub stop_timeout: Duration,
    /// [`ServiceState::Undeclared`] exists since batch format 7.
    #[serde(default, rename = "is_stateful")]
    pub state: ServiceState,
}

impl ServiceSettings {
    /// Converts the settings to the form that is sent to agents.
    ///
    /// `is_remotely_reachable` specifies whether other hosts must be able to connect to the service.
    pub fn to_agent_config(&self, job: &Job, is_remotely_reachable: bool) -> ServiceConfig {
        let liveness_probe = self.liveness.as_ref().map(|&LivenessProbe { ref probe, interval, failure_threshold }| {
            LivenessProbe { probe: expand_probe(probe, job), interval, failure_threshold }
        });
        ServiceConfig {
            ports: self.ports.clone(),
            is_remotely_reachable,
            readiness_probe: expand_probe(&self.readiness_probe, job),
            ready_timeout_ms: self.ready_timeout.as_millis() as u64,
            liveness_probe,
            stop_signal: self.stop_signal,
        }
    }
}

impl Job {
    /// Returns `true` for a service with `stateful = true`.
    pub fn is_stateful(&self) -> bool {
        self.service.as_ref().is_some_and(|service| service.state == ServiceState::Stateful)
    }
}

impl Batch {
    /// Returns the services that a job depends on, directly or through other services.
    pub fn services_used_by(&self, job: &Job) -> BTreeSet<JobId> {
        let mut services = BTreeSet::new();
        let mut users = vec![job];
        while let Some(user) = users.pop() {
            for dependency in &user.dependencies {
                let upstream = &self.jobs[dependency.job.0 as usize];
                if upstream.service.is_some() && services.insert(dependency.job) {
                    users.push(upstream);
                }
            }
        }
        services
    }

    /// Returns the services without a value for `stateful` through which tasks may pass data: to a job that waits for
    /// them, or to the service's own outputs. Other tasks run in any order, so none can rely on another's data.
    pub fn services_that_may_pass_data(&self) -> BTreeSet<JobId> {
        let is_undeclared = |id: &JobId| {
            self.jobs[id.0 as usize].service.as_ref().is_some_and(|service| service.state == ServiceState::Undeclared)
        };
        let mut passing_services = BTreeSet::new();
        // For each job, the services that it or its predecessors use. A job depends only on earlier jobs.
        let mut used_so_far: Vec<BTreeSet<JobId>> = Vec::new();
        for job in &self.jobs {
            let predecessors = job.dependencies.iter().map(|dependency| &used_so_far[dependency.job.0 as usize]);
            let mut used: BTreeSet<JobId> = predecessors.flatten().copied().collect();
            if job.service.is_none() {
                for service in self.services_used_by(job).into_iter().filter(is_undeclared) {
                    let is_new = used.insert(service);
                    if !is_new || self.jobs[service.0 as usize].has_output_files() {
                        passing_services.insert(service);
                    }
                }
            }
            used_so_far.push(used);
        }
        passing_services
    }
}

fn expand_probe(probe: &ServiceProbe<RunSpec>, job: &Job) -> ServiceProbe {
    match probe.clone() {
        ServiceProbe::Started => ServiceProbe::Started,
        ServiceProbe::Connect(port) => ServiceProbe::Connect(port),
        ServiceProbe::Http { port, path, expected_status } => ServiceProbe::Http { port, path, expected_status },
        ServiceProbe::Command(run) => ServiceProbe::Command(TaskCommand::new(job, &[], 1).args_of(&run)),
    }
}

/// Returns a resource name for each fixed port of a service. Port number 0 stands for any free port, and is skipped.
///
/// The scheduler counts fixed ports as host resources, so that two replicas on one host do not use the same port.
pub fn fixed_port_resources(service: &ServiceSettings) -> impl Iterator<Item = String> {
    service.ports.iter().filter(|port| port.number > 0).map(|port| format!("port {}", port.number))
}
