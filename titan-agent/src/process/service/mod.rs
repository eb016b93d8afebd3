//! Manages the state of a running service replica: its address, its ports and the tail of its log.
//!
//! The [`endpoints`] module tracks the services that tasks on this host depend on.

pub(super) mod endpoints;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Mutex;

use titan_platform::sync::lock;
use titan_proto::id::TaskId;
use titan_proto::message::AttemptOutcome;
use titan_proto::service::{ServiceConfig, ServiceEndpoint, ServicePort};
use titan_proto::terminal::last_visible_lines;

use super::environment::{TaskEnvironment, to_env_name};
use crate::addresses;

/// Amount of a replica's most recent output that is retained for error messages.
const LOG_TAIL_BYTES: usize = 2 << 10;
/// Number of log lines to include in the error message when a replica fails.
const LOG_TAIL_LINES: usize = 3;

/// The service-specific state of an attempt that runs a replica.
pub(super) struct ServiceReplica {
    /// The address and ports that the replica listens on.
    pub(super) endpoint: ServiceEndpoint,
    /// The replica's most recent output.
    log_tail: Vec<u8>,
}

/// Ports that are assigned to this agent's replicas, whether or not they are currently bound.
static RESERVED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
/// The name and number of each port on which a replica last became ready. A restarted replica gets the same ports if
/// possible, so that its clients need not look it up again.
static PREVIOUS_PORTS: Mutex<BTreeMap<TaskId, Vec<(String, u16)>>> = Mutex::new(BTreeMap::new());

impl ServiceReplica {
    /// Chooses the address and ports for a new replica.
    pub(super) fn new(service: &ServiceConfig, task: TaskId, host_name: &str) -> Result<Self, AttemptOutcome> {
        // Remove the entry, so that these ports are not tried again if the replica fails to become ready on them.
        let previous_ports = lock(&PREVIOUS_PORTS).remove(&task).unwrap_or_default();

        let address = if service.is_remotely_reachable {
            addresses::local_addresses().into_iter().next().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
        } else {
            IpAddr::V4(Ipv4Addr::LOCALHOST)
        };
        let assign_port = |port: &ServicePort| -> Result<(String, u16), AttemptOutcome> {
            // Port number 0 requests any free port. For a fixed number, only check that the port is free.
            if port.number > 0 {
                return match TcpListener::bind((address, port.number)) {
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(AttemptOutcome::host_degraded(
                        format!("port {} is already in use on {host_name}", port.number),
                    )),
                    // Ignore other bind errors, which the service itself can report more accurately.
                    _ => Ok((port.name.clone(), port.number)),
                };
            }
            let preferred_port = previous_ports.iter().find(|(name, _)| *name == port.name).map(|(_, number)| *number);
            let reserve_result = reserve_free_port(address, preferred_port);
            let to_outcome = |error| {
                AttemptOutcome::host_degraded(format!(
                    "cannot find a free port for address {address} on {host_name}: {error}"
                ))
            };
            Ok((port.name.clone(), reserve_result.map_err(to_outcome)?))
        };
        // Create the replica first, so that its `Drop` releases the reserved ports if a later port fails.
        let mut replica = Self { endpoint: ServiceEndpoint { address, ports: Vec::new() }, log_tail: Vec::new() };
        for port in &service.ports {
            replica.endpoint.ports.push(assign_port(port)?);
        }
        Ok(replica)
    }

    /// Appends output to the log tail, discarding all but the last [`LOG_TAIL_BYTES`].
    pub(super) fn append_log(&mut self, chunk: &[u8]) {
        self.log_tail.extend_from_slice(&chunk[chunk.len().saturating_sub(LOG_TAIL_BYTES)..]);
        let excess_bytes = self.log_tail.len().saturating_sub(LOG_TAIL_BYTES);
        self.log_tail.drain(..excess_bytes);
    }

    /// Formats the last log lines as a suffix for an error message, such as `: a / b`. Returns an empty string if there
    /// are none.
    pub(super) fn log_tail_suffix(&self) -> String {
        let last_lines = last_visible_lines(&self.log_tail, LOG_TAIL_LINES, " / ");
        if last_lines.is_empty() { last_lines } else { format!(": {last_lines}") }
    }

    /// Sets the environment variables that specify the address and ports for the replica to listen on.
    pub(super) fn set_env_vars(&self, environment: &mut TaskEnvironment) {
        environment.set("TITAN_ADDRESS", self.endpoint.address.to_string());
        for (name, number) in &self.endpoint.ports {
            environment.set(format!("TITAN_PORT_{}", to_env_name(name)), number.to_string());
        }
    }
}

impl Drop for ServiceReplica {
    fn drop(&mut self) {
        let mut reserved_ports = lock(&RESERVED_PORTS);
        for (_, number) in &self.endpoint.ports {
            reserved_ports.remove(number);
        }
    }
}

/// Records the ports of a replica that has become ready, for reuse after a restart.
pub(super) fn remember_ports(task: TaskId, endpoint: &ServiceEndpoint) {
    lock(&PREVIOUS_PORTS).insert(task, endpoint.ports.clone());
}

/// Reserves an unused port, choosing `preferred_port` if it is free. No other replica of this agent gets the same port.
fn reserve_free_port(address: IpAddr, preferred_port: Option<u16>) -> io::Result<u16> {
    let mut reserved_ports = lock(&RESERVED_PORTS);
    if let Some(port) =
        preferred_port.filter(|port| !reserved_ports.contains(port) && TcpListener::bind((address, *port)).is_ok())
    {
        reserved_ports.insert(port);
        return Ok(port);
    }
    loop {
        let port = TcpListener::bind(SocketAddr::new(address, 0))?.local_addr()?.port();
        if reserved_ports.insert(port) {
            return Ok(port);
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    /// Requests any free port.
    const ANY_PORT: u16 = 0;

    fn task_id(task_index: u32) -> TaskId {
        TaskId { job: JobId(0), index: task_index }
    }

    fn try_new_replica(task_index: u32, port_numbers: &[u16]) -> Result<ServiceReplica, AttemptOutcome> {
        let ports = port_numbers
            .iter()
            .zip(0..)
            .map(|(number, i)| ServicePort { name: format!("p{i}"), number: *number })
            .collect();
        ServiceReplica::new(&ServiceConfig { ports, ..ServiceConfig::default() }, task_id(task_index), "h")
    }

    fn new_replica(task_index: u32, port_numbers: &[u16]) -> ServiceReplica {
        try_new_replica(task_index, port_numbers).unwrap_or_else(|outcome| panic!("{outcome:?}"))
    }

    #[test]
    fn dynamic_ports_are_free_and_distinct() {
        let replica = new_replica(0, &[ANY_PORT, ANY_PORT, 7]);
        let port_numbers: Vec<u16> = replica.endpoint.ports.iter().map(|(_, number)| *number).collect();
        assert!(port_numbers[0] != port_numbers[1] && port_numbers[2] == 7, "{port_numbers:?}");
        assert!(TcpListener::bind(("127.0.0.1", port_numbers[0])).is_ok());
    }

    #[test]
    fn restarted_replica_reuses_its_port_if_free() {
        let first = new_replica(1, &[ANY_PORT]);
        remember_ports(task_id(1), &first.endpoint);
        let endpoint = first.endpoint.clone();
        let port = first.endpoint.ports[0].1;
        drop(first);
        assert_eq!(new_replica(1, &[ANY_PORT]).endpoint, endpoint);
        remember_ports(task_id(1), &endpoint);
        let _other_listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert_ne!(new_replica(1, &[ANY_PORT]).endpoint, endpoint);
        let error = format!("{:?}", try_new_replica(2, &[port]).err());
        assert!(error.contains(&format!("port {port} is already in use on h")), "{error}");
    }

    #[test]
    fn failed_replica_releases_its_reserved_ports() {
        let first = new_replica(4, &[ANY_PORT]);
        remember_ports(task_id(4), &first.endpoint);
        let preferred_port = first.endpoint.ports[0].1;
        drop(first);
        let other_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let occupied_port = other_listener.local_addr().unwrap().port();
        assert!(try_new_replica(4, &[ANY_PORT, occupied_port]).is_err());
        assert!(!lock(&RESERVED_PORTS).contains(&preferred_port));
    }

    #[test]
    fn log_tail_suffix_contains_last_nonempty_lines() {
        let mut replica = new_replica(3, &[]);
        assert_eq!(replica.log_tail_suffix(), "");
        replica.append_log(&vec![b'x'; 2 * LOG_TAIL_BYTES]);
        replica.append_log(b"\na\nb\r\n\nno disk");
        assert_eq!(replica.log_tail_suffix(), ": a / b / no disk");
        assert_eq!(replica.log_tail.len(), LOG_TAIL_BYTES);
    }
}
