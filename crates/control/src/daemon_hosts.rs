//! Maps hosts to the machines that run their daemons.

use std::collections::BTreeMap;

use titan_config::cluster::{Cluster, ConnectionMethod, Host};

/// Maps the name of each Slurm node that is reached through a login node to that login node.
///
/// If several pools (groups of nodes that Titan allocates from Slurm) use the same login node, they all map to the same
/// [`Host`], so that they share one daemon.
pub(crate) fn login_nodes(cluster: &Cluster) -> BTreeMap<String, Host> {
    let mut unique_login_nodes: Vec<Host> = Vec::new();
    let mut deduplicate = |login_node: Host| {
        unique_login_nodes.iter().find(|other| other.reach == login_node.reach).cloned().unwrap_or_else(|| {
            unique_login_nodes.push(login_node.clone());
            login_node
        })
    };
    cluster.hosts.iter().filter_map(|host| Some((host.name.clone(), deduplicate(host.login_node()?)))).collect()
}

/// Returns the machines that run a daemon. Login nodes are listed first, so that they are preferred as manager
/// replicas.
pub fn daemon_hosts(cluster: &Cluster) -> Vec<Host> {
    let login_nodes_by_name: BTreeMap<String, Host> =
        login_nodes(cluster).into_values().map(|host| (host.name.clone(), host)).collect();
    // The local machine runs no daemon, and neither do the nodes of a Slurm or Kubernetes pool.
    let other_hosts =
        cluster.hosts.iter().filter(|host| host.reach != ConnectionMethod::Local && host.pool().is_none());
    let other_hosts: Vec<Host> =
        other_hosts.filter(|host| !login_nodes_by_name.contains_key(&host.name)).cloned().collect();
    login_nodes_by_name.into_values().chain(other_hosts).collect()
}
