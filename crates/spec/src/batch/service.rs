//! Services: jobs whose tasks, their replicas, run as long as others need them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_proto::service::{self, Port};

use super::job::{Run, words_of};

/// Rules for a service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Service {
    /// Ports that each replica listens on.
    pub ports: Vec<Port>,
    /// Number of replicas that have to be ready for those who need it.
    pub enough: u32,
    /// Check that a replica passes when it is ready.
    pub ready: Check,
    /// Longest time until then.
    pub ready_within: Duration,
    /// Check that a ready replica has to pass again and again.
    pub alive: Option<Alive>,
    /// Signal that asks a replica to end.
    pub stop_signal: i32,
    /// Time from that signal to SIGKILL.
    pub stop_within: Duration,
    /// True if it has what tasks put into it, and begins with nothing when it is started again.
    #[serde(default)]
    pub is_stateful: bool,
}

/// Test of a running replica.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// The replica has started.
    #[default]
    Started,
    /// The port of that name takes connections.
    Connect(String),
    /// An HTTP server answers.
    Http {
        /// Name of its port.
        port: String,
        /// Path that is asked for.
        path: String,
        /// Status that is right; 0: any from 200 to 399.
        status: u16,
    },
    /// A command ends well.
    Run(Run),
}

/// Check that is repeated as long as a replica runs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Alive {
    /// What is checked.
    pub check: Check,
    /// Time between two checks.
    pub every: Duration,
    /// Number of failures in a row after which the replica is ended.
    pub tries: u32,
}

impl Service {
    /// Returns the service as agents know it. `is_shared`: other hosts have to reach it.
    pub fn for_agents(&self, is_shared: bool) -> service::Service {
        let alive = self.alive.as_ref().map(|Alive { check, every, tries }| service::Alive {
            check: check.for_agents(),
            every_ms: every.as_millis() as u64,
            tries: *tries,
        });
        service::Service {
            ports: self.ports.clone(),
            is_shared,
            ready: self.ready.for_agents(),
            ready_within_ms: self.ready_within.as_millis() as u64,
            alive,
            stop_signal: self.stop_signal,
        }
    }
}

impl Check {
    fn for_agents(&self) -> service::Check {
        match self {
            Self::Started => service::Check::Started,
            Self::Connect(port) => service::Check::Connect(port.clone()),
            Self::Http { port, path, status } => {
                service::Check::Http { port: port.clone(), path: path.clone(), status: *status }
            }
            Self::Run(run) => service::Check::Command(words_of(run, &[], 1)),
        }
    }
}

/// Returns the names by which the fixed ports of a service are counted as resources.
pub fn fixed_ports(service: &Service) -> impl Iterator<Item = String> {
    service.ports.iter().filter(|port| port.number > 0).map(|port| format!("port {}", port.number))
}
