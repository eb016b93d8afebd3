//! Services: jobs whose tasks, called replicas, run for as long as other jobs need them.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_manager::ServiceState;
use titan_proto::id::JobId;
use titan_proto::service::{self, ServicePort};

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
    pub readiness_probe: ProbeSpec,
    /// Maximum time for a replica to pass the readiness probe.
    #[serde(rename = "ready_within")]
    pub ready_timeout: Duration,
    /// The probe that a replica must keep passing after it is ready.
    #[serde(rename = "alive")]
    pub liveness: Option<LivenessSpec>,
    /// The signal that asks a replica to shut down.
    pub stop_signal: i32,
    /// Grace period between the stop signal and SIGKILL.
    #[serde(rename = "stop_within")]
    pub stop_timeout: Duration,
    /// [`ServiceState::Undeclared`] exists since batch format 7.
    #[serde(default, rename = "is_stateful")]
    pub state: ServiceState,
}

/// A health check for a running replica.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeSpec {
    /// Checks nothing, so it passes as soon as the replica has started.
    #[default]
    Started,
    /// Passes if the port with this name accepts connections.
    Connect(String),
    /// Passes if an HTTP request returns the expected status.
    Http {
        /// Name of the port to connect to.
        port: String,
        /// The request path.
        path: String,
        /// The expected HTTP status code, or 0 to accept any code from 200 to 399.
        #[serde(rename = "status")]
        expected_status: u16,
    },
    /// Passes if the command succeeds.
    #[serde(rename = "run")]
    Command(RunSpec),
}

/// A probe that runs periodically for as long as a replica is running.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LivenessSpec {
    #[serde(rename = "check")]
    pub probe: ProbeSpec,
    #[serde(rename = "every")]
    pub interval: Duration,
    /// Number of consecutive failures after which the replica is stopped.
    #[serde(rename = "tries")]
    pub failure_threshold: u32,
}

impl ServiceSettings {
    /// Converts the settings to the form that is sent to agents.
    ///
    /// `is_remotely_reachable` specifies whether other hosts must be able to connect to the service.
    pub fn to_agent_config(&self, job: &Job, is_remotely_reachable: bool) -> service::ServiceConfig {
        let liveness_probe =
            self.liveness.as_ref().map(|LivenessSpec { probe, interval, failure_threshold }| service::LivenessProbe {
                probe: probe.to_agent_probe(job),
                interval_ms: interval.as_millis() as u64,
                failure_threshold: *failure_threshold,
            });
        service::ServiceConfig {
            ports: self.ports.clone(),
            is_remotely_reachable,
            readiness_probe: self.readiness_probe.to_agent_probe(job),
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

impl ProbeSpec {
    fn to_agent_probe(&self, job: &Job) -> service::ServiceProbe {
        match self {
            Self::Started => service::ServiceProbe::Started,
            Self::Connect(port) => service::ServiceProbe::Connect(port.clone()),
            Self::Http { port, path, expected_status } => service::ServiceProbe::Http {
                port: port.clone(),
                path: path.clone(),
                expected_status: *expected_status,
            },
            Self::Command(run) => service::ServiceProbe::Command(TaskCommand::new(job, &[], 1).args_of(run)),
        }
    }
}

/// Returns a resource name for each fixed port of a service. Port number 0 stands for any free port, and is skipped.
///
/// The scheduler counts fixed ports as host resources, so that two replicas on one host do not use the same port.
pub fn fixed_port_resources(service: &ServiceSettings) -> impl Iterator<Item = String> {
    service.ports.iter().filter(|port| port.number > 0).map(|port| format!("port {}", port.number))
}
