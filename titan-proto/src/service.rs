//! Services: long-running commands that other jobs depend on, with their probes and endpoints. Each running copy of a
//! service is called a replica.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::command_arg::CommandArg;

/// The settings that an agent needs to run replicas of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceConfig {
    /// Ports that each replica listens on.
    pub ports: Vec<ServicePort>,
    /// Whether other hosts must be able to reach the service. If false, its address is 127.0.0.1.
    pub is_remotely_reachable: bool,
    /// The probe that a replica must pass to be considered ready.
    pub readiness_probe: ServiceProbe,
    /// Maximum time for a replica to pass the readiness probe.
    pub ready_timeout_ms: u64,
    /// The probe that a replica must keep passing after it is ready.
    pub liveness_probe: Option<LivenessProbe>,
    /// The signal that asks a replica to shut down.
    pub stop_signal: i32,
}

/// A named port that a service listens on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    /// The name by which probes and `{port.NAME}` placeholders refer to the port.
    pub name: String,
    /// The port number, or 0 to pick any free port.
    pub number: u16,
}

/// A health check for a service replica. A job stores its command as a template, and an agent gets the arguments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceProbe<Command = Vec<CommandArg>> {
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
        /// The expected HTTP status, or 0 to accept any from 200 to 399.
        #[serde(rename = "status")]
        expected_status: u16,
    },
    /// Passes if this command succeeds. The command runs in the replica's directory and environment.
    #[serde(rename = "run")]
    Command(Command),
}

/// A probe that runs periodically for as long as a replica is running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LivenessProbe<Command = Vec<CommandArg>> {
    /// The probe to run.
    #[serde(rename = "check")]
    pub probe: ServiceProbe<Command>,
    /// Interval between probes.
    #[serde(rename = "every")]
    pub interval: Duration,
    /// Number of consecutive failures after which the replica is stopped.
    #[serde(rename = "tries")]
    pub failure_threshold: u32,
}

/// The network address and ports of a ready replica.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceEndpoint {
    /// IP address of the replica's host.
    pub address: IpAddr,
    /// Port names and numbers.
    pub ports: Vec<(String, u16)>,
}

impl ServiceEndpoint {
    /// Formats the socket address of the named port, such as `10.0.0.7:5432`. Returns `None` if there is no such port.
    ///
    /// Without a name, uses the first port, or only the IP address if the service has no ports.
    pub fn format_address(&self, port_name: Option<&str>) -> Option<String> {
        let matching_port = self.ports.iter().find(|(name, _)| port_name.is_none_or(|port_name| port_name == name));
        match (matching_port, port_name) {
            (Some((_, number)), _) => Some(std::net::SocketAddr::new(self.address, *number).to_string()),
            (None, None) => Some(self.address.to_string()),
            (None, Some(_)) => None,
        }
    }
}

impl fmt::Display for ServiceEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.ports[..] {
            [] | [_] => f.write_str(&self.format_address(None).unwrap_or_default()),
            ports => {
                write!(f, "{}", self.address)?;
                for (name, number) in ports {
                    write!(f, " {name}={number}")?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_address_selects_named_or_first_port() {
        let ports = vec![("sql".to_owned(), 5432), ("http".to_owned(), 80)];
        let endpoint = |address: &str| ServiceEndpoint { address: address.parse().unwrap(), ports: ports.clone() };
        assert_eq!(endpoint("10.0.0.7").format_address(None).unwrap(), "10.0.0.7:5432");
        assert_eq!(endpoint("fd00::7").format_address(Some("http")).unwrap(), "[fd00::7]:80");
        assert_eq!(endpoint("10.0.0.7").format_address(Some("none")), None);
        assert_eq!(endpoint("10.0.0.7").to_string(), "10.0.0.7 sql=5432 http=80");
        assert_eq!(
            ServiceEndpoint { ports: Vec::new(), ..endpoint("fd00::7") }.format_address(None).unwrap(),
            "fd00::7"
        );
    }
}
