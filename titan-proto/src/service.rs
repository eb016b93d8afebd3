//! Services: commands that run as long as others need them, and how those others reach them.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::word::Word;

/// A service as an agent has to know it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Ports that each replica listens on.
    pub ports: Vec<Port>,
    /// True if other hosts have to reach it. Otherwise its address is 127.0.0.1.
    pub is_shared: bool,
    /// Check that a replica passes when it is ready.
    pub ready: Check,
    /// Longest time until it passes that, in ms.
    pub ready_within_ms: u64,
    /// Check that a ready replica has to pass again and again.
    pub alive: Option<Alive>,
    /// Signal that asks a replica to end.
    pub stop_signal: i32,
}

/// A port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Its name.
    pub name: String,
    /// Its number; 0: any that is free.
    pub number: u16,
}

/// Test of a running replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// A command ends well. It runs in the replica's folder and environment.
    Command(Vec<Word>),
}

/// Check that is repeated as long as a replica runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alive {
    /// What is checked.
    pub check: Check,
    /// Time between two checks, in ms.
    pub every_ms: u64,
    /// Number of failures in a row after which the replica is ended.
    pub tries: u32,
}

/// Place where a ready replica is reached.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// Address of its host.
    pub address: IpAddr,
    /// Names and numbers of its ports.
    pub ports: Vec<(String, u16)>,
}

impl Endpoint {
    /// Returns the text by which a port is reached, such as `10.0.0.7:5432`: the port of that name, or the first. A service without ports
    /// is known by its address. None: it has no port of that name.
    pub fn text(&self, port: Option<&str>) -> Option<String> {
        let found = self.ports.iter().find(|(name, _)| port.is_none_or(|port| port == name));
        match (found, port) {
            (Some((_, number)), _) => Some(std::net::SocketAddr::new(self.address, *number).to_string()),
            (None, None) => Some(self.address.to_string()),
            (None, Some(_)) => None,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.ports[..] {
            [] | [_] => f.write_str(&self.text(None).unwrap_or_default()),
            ports => {
                write!(f, "{}", self.address)?;
                ports.iter().try_for_each(|(name, number)| write!(f, " {name}={number}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_reached_by_its_name_and_the_first_by_none() {
        let ports = vec![("sql".to_owned(), 5432), ("http".to_owned(), 80)];
        let endpoint = |address: &str| Endpoint { address: address.parse().unwrap(), ports: ports.clone() };
        assert_eq!(endpoint("10.0.0.7").text(None).unwrap(), "10.0.0.7:5432");
        assert_eq!(endpoint("fd00::7").text(Some("http")).unwrap(), "[fd00::7]:80");
        assert_eq!(endpoint("10.0.0.7").text(Some("none")), None);
        assert_eq!(endpoint("10.0.0.7").to_string(), "10.0.0.7 sql=5432 http=80");
        assert_eq!(Endpoint { ports: Vec::new(), ..endpoint("fd00::7") }.text(None).unwrap(), "fd00::7");
    }
}
