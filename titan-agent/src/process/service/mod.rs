//! Services: where a replica listens, what its last words were, and where tasks find the services that they need.
//!
//! # Layout
//! - this file: the replica that an attempt runs, and its ports.
//! - [`known`]: the places of services that tasks here need.

pub(super) mod known;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Mutex;

use titan_collections::{SortedMap, SortedSet};
use titan_platform::sync::lock;
use titan_proto::id::TaskId;
use titan_proto::message::Outcome;
use titan_proto::service::{Endpoint, Port, Service};

use super::environment::{Environment, in_capitals};
use crate::addresses;

/// Number of bytes of what a replica wrote last that are kept for people.
const LAST_BYTES: usize = 2 << 10;
/// Number of lines of it that are told when it ends.
const TOLD_LINES: usize = 3;

/// A running replica, beyond what other attempts have.
pub(super) struct Replica {
    /// The place where it listens.
    pub(super) endpoint: Endpoint,
    /// End of what it wrote.
    last: Vec<u8>,
}

/// Ports that replicas of this agent have, or had a moment ago.
static TAKEN: Mutex<SortedSet<u16>> = Mutex::new(SortedSet::new());
/// Ports at which replicas were ready. They get them again, so that those who know them needn't look again.
static KNOWN: Mutex<SortedMap<TaskId, Vec<(String, u16)>>> = Mutex::new(SortedMap::new());

impl Replica {
    /// Chooses the place where a replica is to listen.
    pub(super) fn new(service: &Service, task: TaskId, host: &str) -> Result<Self, Outcome> {
        // A port that doesn't suit it this time isn't tried again.
        let known = lock(&KNOWN).remove(&task).unwrap_or_default();

        let address = match service.is_shared {
            true => addresses::of_host().into_iter().next().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            false => IpAddr::V4(Ipv4Addr::LOCALHOST),
        };
        let port = |port: &Port| -> Result<(String, u16), Outcome> {
            if port.number > 0 {
                return match TcpListener::bind((address, port.number)) {
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                        Err(Outcome::failed_by_machine(format!("port {} is already in use on {host}", port.number)))
                    }
                    // The service knows best what else may be wrong.
                    _ => Ok((port.name.clone(), port.number)),
                };
            }
            let before = known.iter().find(|(name, _)| *name == port.name).map(|(_, number)| *number);
            let found = free_port(address, before);
            let problem = |error| {
                Outcome::failed_by_machine(format!("cannot find a free port for address {address} on {host}: {error}"))
            };
            Ok((port.name.clone(), found.map_err(problem)?))
        };
        let ports = service.ports.iter().map(port).collect::<Result<_, _>>()?;
        Ok(Self { endpoint: Endpoint { address, ports }, last: Vec::new() })
    }

    /// Keeps the end of what the replica writes.
    pub(super) fn hear(&mut self, piece: &[u8]) {
        self.last.extend_from_slice(&piece[piece.len().saturating_sub(LAST_BYTES)..]);
        let surplus = self.last.len().saturating_sub(LAST_BYTES);
        self.last.drain(..surplus);
    }

    /// Returns its last lines, as the end of a sentence.
    pub(super) fn last_words(&self) -> String {
        let text = String::from_utf8_lossy(&self.last);
        let lines: Vec<&str> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
        match &lines[lines.len().saturating_sub(TOLD_LINES)..] {
            [] => String::new(),
            last => format!(": {}", last.join(" / ")),
        }
    }

    /// Sets the variables by which the replica knows where it is to listen.
    pub(super) fn tell(&self, environment: &mut Environment) {
        environment.set("TITAN_ADDRESS", self.endpoint.address.to_string());
        for (name, number) in &self.endpoint.ports {
            environment.set(format!("TITAN_PORT_{}", in_capitals(name)), number.to_string());
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let mut taken = lock(&TAKEN);
        for (_, number) in &self.endpoint.ports {
            taken.remove(number);
        }
    }
}

/// Remembers where a replica was ready.
pub(super) fn remember(task: TaskId, endpoint: &Endpoint) {
    lock(&KNOWN).insert(task, endpoint.ports.clone());
}

/// Returns a port on which nobody listens: this one if it is free. No other replica of this agent gets the same.
fn free_port(address: IpAddr, before: Option<u16>) -> io::Result<u16> {
    let mut taken = lock(&TAKEN);
    if let Some(port) = before.filter(|port| !taken.contains(port) && TcpListener::bind((address, *port)).is_ok()) {
        taken.insert(port);
        return Ok(port);
    }
    loop {
        let port = TcpListener::bind(SocketAddr::new(address, 0))?.local_addr()?.port();
        if taken.insert(port) {
            return Ok(port);
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    fn task(index: u32) -> TaskId {
        TaskId { job: JobId(0), index }
    }

    fn try_replica(index: u32, ports: &[u16]) -> Result<Replica, Outcome> {
        let ports =
            ports.iter().zip(0..).map(|(number, at)| Port { name: format!("p{at}"), number: *number }).collect();
        Replica::new(&Service { ports, ..Service::default() }, task(index), "h")
    }

    fn replica(index: u32, ports: &[u16]) -> Replica {
        try_replica(index, ports).unwrap_or_else(|problem| panic!("{problem:?}"))
    }

    #[test]
    fn ports_are_free_and_different_unless_they_are_fixed() {
        let own = replica(0, &[0, 0, 7]);
        let numbers: Vec<u16> = own.endpoint.ports.iter().map(|(_, number)| *number).collect();
        assert!(numbers[0] != numbers[1] && numbers[2] == 7, "{numbers:?}");
        assert!(TcpListener::bind(("127.0.0.1", numbers[0])).is_ok());
    }

    #[test]
    fn a_port_at_which_a_replica_was_ready_is_its_again_unless_somebody_has_it() {
        let first = replica(1, &[0]);
        remember(task(1), &first.endpoint);
        let endpoint = first.endpoint.clone();
        let port = first.endpoint.ports[0].1;
        drop(first);
        assert_eq!(replica(1, &[0]).endpoint, endpoint);
        remember(task(1), &endpoint);
        let _stranger = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert_ne!(replica(1, &[0]).endpoint, endpoint);
        let taken = format!("{:?}", try_replica(2, &[port]).err());
        assert!(taken.contains(&format!("port {port} is already in use on h")), "{taken}");
    }

    #[test]
    fn the_last_words_are_the_last_lines() {
        let mut replica = replica(3, &[]);
        assert_eq!(replica.last_words(), "");
        replica.hear(&vec![b'x'; 2 * LAST_BYTES]);
        replica.hear(b"\na\nb\r\n\nno disk");
        assert_eq!(replica.last_words(), ": a / b / no disk");
        assert_eq!(replica.last.len(), LAST_BYTES);
    }
}
