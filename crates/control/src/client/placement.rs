//! Chooses which daemons become manager replicas.
//!
//! A daemon's *probe* tries to connect to all other daemons. Only replicas make connections, so in a large cluster, only
//! as many daemons run a probe as it takes to find the replicas.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use titan_config::Error;
use titan_config::cluster::{ConnectionMethod, Host};
use titan_config::text::{pluralize, printable};

use crate::membership::NodeId;
use crate::protocol::UnreachablePeers;

const DEFAULT_REPLICAS: usize = 3;
/// The maximum size of the Raft group. More replicas would only slow down commits.
const MAX_REPLICAS: usize = 9;
/// The number of connections that the first probes may make together. It covers all pairs of 16 hosts.
const FIRST_PROBE_CONNECTIONS: usize = 256;

/// The user's choice of manager replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ReplicaPlacement {
    /// Three replicas if three hosts can all reach each other, and otherwise one.
    #[default]
    Default,
    Count(usize),
    Hosts(Vec<String>),
}

/// Returns `true` if `host` can keep running without the local machine. A node of a Slurm or Kubernetes pool cannot,
/// unless it has a login node, because the local machine would hold the node's allocation.
pub fn can_run_detached(host: &Host) -> bool {
    host.login_node().is_some() || (host.reach != ConnectionMethod::Local && host.pool().is_none())
}

/// The result of probing the connections between daemons.
pub(super) struct ConnectivityMatrix {
    /// Ordered by node ID.
    pub(super) hosts: Vec<String>,
    /// Has an entry for each daemon that has run its probe.
    pub(super) unreachable_peers: BTreeMap<NodeId, UnreachablePeers>,
}

impl ConnectivityMatrix {
    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.hosts.len() as NodeId
    }

    pub(super) fn host_name(&self, id: NodeId) -> &str {
        &self.hosts[usize::from(id) - 1]
    }

    /// Returns the error that the probe of `from` got when connecting to `to`, if any.
    pub(super) fn connection_error(&self, from: NodeId, to: NodeId) -> Option<&String> {
        self.unreachable_peers.get(&from)?.get(&to)
    }

    /// Returns the daemons that have not run their probe.
    pub(super) fn unprobed_ids(&self) -> impl Iterator<Item = NodeId> {
        self.ids().filter(|id| !self.unreachable_peers.contains_key(id))
    }

    /// Returns the daemons that must run their probes next. If there are none, the replicas can be chosen.
    pub(super) fn next_probes(&self, placement: &ReplicaPlacement) -> Result<Vec<NodeId>, Error> {
        let replica_count = match placement {
            ReplicaPlacement::Default => DEFAULT_REPLICAS,
            ReplicaPlacement::Count(count) => *count,
            ReplicaPlacement::Hosts(host_names) => {
                let ids = self.resolve_hosts(host_names)?;
                return Ok(self.unprobed_ids().filter(|id| ids.contains(id)).collect());
            }
        };
        // A group that is cut off from most hosts is only the last resort.
        let reaches_majority = |id: &NodeId| self.unreachable_peers[id].len() * 2 < self.hosts.len();
        let group = self.find_connected_group(replica_count);
        if group.len() == replica_count && group.iter().all(reaches_majority) {
            return Ok(Vec::new());
        }
        // Each round doubles the number of probes, because a round can take as long as the connection timeout.
        let count = (FIRST_PROBE_CONNECTIONS / self.hosts.len()).max(replica_count).max(self.unreachable_peers.len());
        Ok(self.unprobed_ids().take(count).collect())
    }

    /// Chooses replicas that can all reach each other, preferring hosts that can reach the most other hosts.
    pub(super) fn choose_replicas(&self, placement: &ReplicaPlacement) -> Result<Vec<NodeId>, Error> {
        const OPEN_PORTS_HINT: &str = "set [scheduler] ports in the cluster file to ports that the firewalls allow";
        let replicas = match placement {
            ReplicaPlacement::Default => {
                let group = self.find_connected_group(DEFAULT_REPLICAS);
                // Two replicas are less available than one, because a quorum would need both.
                if group.len() < DEFAULT_REPLICAS { group[..1].to_vec() } else { group }
            }
            ReplicaPlacement::Count(count) => match self.find_connected_group(*count) {
                group if group.len() == *count => group,
                group => {
                    let message = format!(
                        "cannot start {count} manager replicas: the largest group of hosts that can all reach each other has only {}",
                        pluralize(group.len() as u64, "host")
                    );
                    return Err(Error::usage(message).with_hint(format!("lower --managers, or {OPEN_PORTS_HINT}")));
                }
            },
            ReplicaPlacement::Hosts(host_names) => self.resolve_hosts(host_names)?,
        };
        if replicas.len() > MAX_REPLICAS {
            return Err(Error::usage(format!("a batch can have at most {MAX_REPLICAS} manager replicas")));
        }
        let mut pairs = replicas.iter().flat_map(|from| replicas.iter().map(move |to| (*from, *to)));
        match pairs.find_map(|(from, to)| Some((from, to, self.connection_error(from, to)?))) {
            None => Ok(replicas),
            Some((from, to, error)) => {
                let message = format!(
                    "{} and {} cannot connect to each other: {error}",
                    self.host_name(from),
                    self.host_name(to)
                );
                Err(Error::usage(printable(&message))
                    .with_hint(format!("{OPEN_PORTS_HINT}; behind NAT, set the host's 'advertise' key")))
            }
        }
    }

    fn resolve_hosts(&self, host_names: &[String]) -> Result<Vec<NodeId>, Error> {
        let mut ids = Vec::new();
        for name in host_names {
            let id = self.ids().find(|id| self.host_name(*id) == name).ok_or_else(|| {
                Error::usage(format!(
                    "cannot run a manager replica on '{}': the host is down or not part of the batch",
                    printable(name)
                ))
            })?;
            ids.extend(Some(id).filter(|id| !ids.contains(id)));
        }
        Ok(ids)
    }

    /// Finds a large group of at most `max_size` mutually connected daemons that have run their probes. Grows a group
    /// greedily from each daemon, and returns the first of the largest groups.
    fn find_connected_group(&self, max_size: usize) -> Vec<NodeId> {
        let mut ids: Vec<NodeId> = self.unreachable_peers.keys().copied().collect();
        ids.sort_by_key(|id| self.unreachable_peers[id].len());
        let grow_from = |start_index: usize| {
            let mut group: Vec<NodeId> = Vec::new();
            for &id in ids[start_index..].iter().chain(&ids[..start_index]) {
                let is_connected =
                    |other: &NodeId| self.connection_error(id, *other).or(self.connection_error(*other, id)).is_none();
                if group.len() < max_size && group.iter().all(is_connected) {
                    group.push(id);
                }
            }
            group
        };
        (0..ids.len()).map(grow_from).min_by_key(|group| Reverse(group.len())).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses replicas among hosts named `h1`, `h2` and so on. `blocked` lists the `(from, to)` connections that fail.
    fn choose(
        host_count: NodeId,
        blocked: &[(NodeId, NodeId)],
        placement: &ReplicaPlacement,
    ) -> Result<Vec<NodeId>, String> {
        probe(host_count, blocked, placement)
            .and_then(|connectivity| connectivity.choose_replicas(placement))
            .map_err(|error| error.problem)
    }

    /// Runs the probes that `placement` needs.
    fn probe(
        host_count: NodeId,
        blocked: &[(NodeId, NodeId)],
        placement: &ReplicaPlacement,
    ) -> Result<ConnectivityMatrix, Error> {
        let unreachable_peers =
            |id| blocked.iter().filter(|pair| pair.0 == id).map(|pair| (pair.1, "refused".to_owned())).collect();
        let hosts = (1..=host_count).map(|id| format!("h{id}")).collect();
        let mut connectivity = ConnectivityMatrix { hosts, unreachable_peers: BTreeMap::new() };
        while let ids @ [_, ..] = &connectivity.next_probes(placement)?[..] {
            connectivity.unreachable_peers.extend(ids.iter().map(|id| (*id, unreachable_peers(*id))));
        }
        Ok(connectivity)
    }

    fn host_placement(hosts: &[&str]) -> ReplicaPlacement {
        ReplicaPlacement::Hosts(hosts.iter().map(|host| (*host).to_owned()).collect())
    }

    #[test]
    fn default_is_three_connected_replicas_or_one() {
        assert_eq!(choose(4, &[], &ReplicaPlacement::Default).unwrap(), [1, 2, 3]);
        assert_eq!(choose(4, &[(1, 2), (3, 2), (4, 2)], &ReplicaPlacement::Default).unwrap().len(), 3);
        assert!(!choose(4, &[(1, 2), (3, 2), (4, 2)], &ReplicaPlacement::Default).unwrap().contains(&2));
        assert_eq!(choose(2, &[], &ReplicaPlacement::Default).unwrap(), [1]);
        assert_eq!(choose(3, &[(2, 3)], &ReplicaPlacement::Default).unwrap(), [1]);
    }

    #[test]
    fn large_cluster_probes_only_until_replicas_are_found() {
        let probed_ids = |blocked: &[(NodeId, NodeId)], placement| {
            probe(150, blocked, &placement).unwrap().unreachable_peers.into_keys().collect::<Vec<_>>()
        };
        let firewalled_host: Vec<_> = (1..150).map(|id| (id, 150)).collect();
        assert_eq!(probed_ids(&firewalled_host, ReplicaPlacement::Default), [1, 2, 3]);
        assert_eq!(probed_ids(&[(1, 2)], ReplicaPlacement::Default), [1, 2, 3, 4, 5, 6]);
        assert_eq!(probed_ids(&[], host_placement(&["h99", "h7"])), [7, 99]);
    }

    #[test]
    fn large_cluster_does_not_choose_isolated_group() {
        let blocked: Vec<_> = (1..=3)
            .flat_map(|inside| (4..=150).flat_map(move |outside| [(inside, outside), (outside, inside)]))
            .collect();
        assert_eq!(choose(150, &blocked, &ReplicaPlacement::Default).unwrap(), [4, 5, 6]);
    }

    #[test]
    fn best_connected_host_is_preferred() {
        assert_eq!(choose(2, &[(1, 2)], &ReplicaPlacement::Count(1)).unwrap(), [2]);
    }

    #[test]
    fn named_hosts_keep_order_and_are_deduplicated() {
        assert_eq!(choose(3, &[], &host_placement(&["h3", "h1", "h3"])).unwrap(), [3, 1]);
    }

    #[test]
    fn impossible_placement_is_rejected_with_reason() {
        let error_message = |placement| choose(2, &[(2, 1)], &placement).unwrap_err();
        assert!(error_message(ReplicaPlacement::Count(2)).ends_with("each other has only 1 host"));
        assert_eq!(error_message(host_placement(&["h1", "h2"])), "h2 and h1 cannot connect to each other: refused");
        assert!(error_message(host_placement(&["x"])).starts_with("cannot run a manager replica on 'x'"));
        assert!(choose(11, &[], &ReplicaPlacement::Count(11)).unwrap_err().contains("at most 9"));
    }
}
