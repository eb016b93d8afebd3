//! Chooses which daemons become manager replicas.

use std::cmp::Reverse;

use titan_config::Error;
use titan_config::cluster::{Host, Reach};
use titan_config::text::{pluralize, printable};

use crate::membership::NodeId;
use crate::protocol::UnreachablePeers;

const DEFAULT_REPLICAS: usize = 3;
/// The maximum size of the Raft group. More replicas would only slow down commits.
const MAX_REPLICAS: usize = 9;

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
    host.login_node().is_some() || (host.reach != Reach::Local && host.pool().is_none())
}

/// The result of probing the connections between all daemons. Both vectors are ordered by node ID.
pub(super) struct ConnectivityMatrix {
    pub(super) hosts: Vec<String>,
    pub(super) unreachable_peers: Vec<UnreachablePeers>,
}

impl ConnectivityMatrix {
    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.hosts.len() as NodeId
    }

    pub(super) fn host_name(&self, id: NodeId) -> &str {
        &self.hosts[usize::from(id) - 1]
    }

    /// Returns the error that `from` got when connecting to `to`, or `None` if it succeeded.
    pub(super) fn connection_error(&self, from: NodeId, to: NodeId) -> Option<&String> {
        self.unreachable_peers[usize::from(from) - 1].get(&to)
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

    /// Finds a large group of at most `max_size` mutually connected daemons. Grows a group greedily from each daemon,
    /// and returns the first of the largest groups.
    fn find_connected_group(&self, max_size: usize) -> Vec<NodeId> {
        let mut ids: Vec<NodeId> = self.ids().collect();
        ids.sort_by_key(|id| self.unreachable_peers[usize::from(*id) - 1].len());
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
        let unreachable_peers =
            |id| blocked.iter().filter(|pair| pair.0 == id).map(|pair| (pair.1, "refused".to_owned())).collect();
        let connectivity = ConnectivityMatrix {
            hosts: (1..=host_count).map(|id| format!("h{id}")).collect(),
            unreachable_peers: (1..=host_count).map(unreachable_peers).collect(),
        };
        connectivity.choose_replicas(placement).map_err(|error| error.problem)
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
