//! Chooses which daemons become manager replicas.

use std::cmp::Reverse;

use titan_config::Error;
use titan_config::cluster::{Host, Reach};
use titan_config::text::{counted, printable};

use crate::membership::NodeId;
use crate::protocol::Unreached;

const DEFAULT_REPLICAS: usize = 3;
/// More replicas only slow the group down.
const MAX_REPLICAS: usize = 9;

/// The user's choice of manager replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Placement {
    /// Three if that many hosts reach each other, and otherwise one.
    #[default]
    Default,
    Count(usize),
    Hosts(Vec<String>),
}

/// Returns true if a host keeps running without the local machine, from which pools without a login node are allocated.
pub fn can_run_detached(host: &Host) -> bool {
    host.login_node().is_some() || (host.reach != Reach::Local && host.pool().is_none())
}

/// Which daemons can connect to which. Both lists are in the order of the node IDs.
pub(super) struct Connectivity {
    pub(super) hosts: Vec<String>,
    pub(super) unreached: Vec<Unreached>,
}

impl Connectivity {
    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.hosts.len() as NodeId
    }

    pub(super) fn host(&self, id: NodeId) -> &str {
        &self.hosts[usize::from(id) - 1]
    }

    /// Returns why one daemon cannot connect to another.
    pub(super) fn problem(&self, from: NodeId, to: NodeId) -> Option<&String> {
        self.unreached[usize::from(from) - 1].get(&to)
    }

    /// Returns replicas that all reach each other, preferring those that reach most other hosts.
    pub(super) fn choose(&self, placement: &Placement) -> Result<Vec<NodeId>, Error> {
        const OPEN_PORTS: &str = "set [scheduler] ports in the cluster file to ports that the firewalls allow";
        let replicas = match placement {
            Placement::Default => {
                let group = self.largest_group(DEFAULT_REPLICAS);
                // Two are worse than one, because both would have to be up.
                if group.len() < DEFAULT_REPLICAS { group[..1].to_vec() } else { group }
            }
            Placement::Count(count) => match self.largest_group(*count) {
                group if group.len() == *count => group,
                group => {
                    let problem = format!(
                        "cannot start {count} manager replicas: the largest group of hosts that can all reach each other has only {}",
                        counted(group.len() as u64, "host")
                    );
                    return Err(Error::usage(problem).with_hint(format!("lower --managers, or {OPEN_PORTS}")));
                }
            },
            Placement::Hosts(names) => self.ids_of(names)?,
        };
        if replicas.len() > MAX_REPLICAS {
            return Err(Error::usage(format!("a batch can have at most {MAX_REPLICAS} manager replicas")));
        }
        let mut pairs = replicas.iter().flat_map(|from| replicas.iter().map(move |to| (*from, *to)));
        match pairs.find_map(|(from, to)| Some((from, to, self.problem(from, to)?))) {
            None => Ok(replicas),
            Some((from, to, problem)) => {
                let problem =
                    format!("{} and {} cannot connect to each other: {problem}", self.host(from), self.host(to));
                Err(Error::usage(printable(&problem))
                    .with_hint(format!("{OPEN_PORTS}; behind NAT, set the host's 'advertise' key")))
            }
        }
    }

    fn ids_of(&self, names: &[String]) -> Result<Vec<NodeId>, Error> {
        let mut ids = Vec::new();
        for name in names {
            let id = self.ids().find(|id| self.host(*id) == name).ok_or_else(|| {
                Error::usage(format!(
                    "cannot run a manager replica on '{}': the host is down or not part of the batch",
                    printable(name)
                ))
            })?;
            ids.extend(Some(id).filter(|id| !ids.contains(id)));
        }
        Ok(ids)
    }

    /// Grows a group greedily from each starting point, and returns the first of the largest.
    fn largest_group(&self, limit: usize) -> Vec<NodeId> {
        let mut ids: Vec<NodeId> = self.ids().collect();
        titan_collections::sort_by_key(&mut ids, |id| self.unreached[usize::from(*id) - 1].len());
        let grow = |first: usize| {
            let mut group: Vec<NodeId> = Vec::new();
            for &id in ids[first..].iter().chain(&ids[..first]) {
                let is_connected = |other: &NodeId| self.problem(id, *other).or(self.problem(*other, id)).is_none();
                if group.len() < limit && group.iter().all(is_connected) {
                    group.push(id);
                }
            }
            group
        };
        (0..ids.len()).map(grow).min_by_key(|group| Reverse(group.len())).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among the hosts `h1`, `h2` and so on. `blocked` lists who cannot connect to whom.
    fn choose(hosts: NodeId, blocked: &[(NodeId, NodeId)], placement: &Placement) -> Result<Vec<NodeId>, String> {
        let unreached = |id| blocked.iter().filter(|it| it.0 == id).map(|it| (it.1, "refused".to_owned())).collect();
        let connectivity = Connectivity {
            hosts: (1..=hosts).map(|id| format!("h{id}")).collect(),
            unreached: (1..=hosts).map(unreached).collect(),
        };
        connectivity.choose(placement).map_err(|error| error.problem)
    }

    fn named(hosts: &[&str]) -> Placement {
        Placement::Hosts(hosts.iter().map(|host| (*host).to_owned()).collect())
    }

    #[test]
    fn the_default_is_three_replicas_that_reach_each_other_or_else_one() {
        assert_eq!(choose(4, &[], &Placement::Default).unwrap(), [1, 2, 3]);
        assert_eq!(choose(4, &[(1, 2), (3, 2), (4, 2)], &Placement::Default).unwrap().len(), 3);
        assert!(!choose(4, &[(1, 2), (3, 2), (4, 2)], &Placement::Default).unwrap().contains(&2));
        assert_eq!(choose(2, &[], &Placement::Default).unwrap(), [1]);
        assert_eq!(choose(3, &[(2, 3)], &Placement::Default).unwrap(), [1]);
    }

    #[test]
    fn a_host_that_reaches_more_others_is_preferred() {
        assert_eq!(choose(2, &[(1, 2)], &Placement::Count(1)).unwrap(), [2]);
    }

    #[test]
    fn named_hosts_keep_their_order_and_count_once() {
        assert_eq!(choose(3, &[], &named(&["h3", "h1", "h3"])).unwrap(), [3, 1]);
    }

    #[test]
    fn an_impossible_placement_is_refused_with_the_reason() {
        let problem = |placement| choose(2, &[(2, 1)], &placement).unwrap_err();
        assert!(problem(Placement::Count(2)).ends_with("each other has only 1 host"));
        assert_eq!(problem(named(&["h1", "h2"])), "h2 and h1 cannot connect to each other: refused");
        assert!(problem(named(&["x"])).starts_with("cannot run a manager replica on 'x'"));
        assert!(choose(11, &[], &Placement::Count(11)).unwrap_err().contains("at most 9"));
    }
}
