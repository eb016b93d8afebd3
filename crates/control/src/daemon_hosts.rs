//! Maps hosts to the machines that run their daemons.

use titan_collections::SortedMap;
use titan_config::cluster::{Cluster, Host, Reach};

/// Maps the name of each Slurm node that is reached through a login node to that login node. Pools with the same login
/// node share its daemon.
pub(crate) fn login_nodes(cluster: &Cluster) -> SortedMap<String, Host> {
    let mut unique_logins: Vec<Host> = Vec::new();
    let mut deduplicate = |login: Host| {
        unique_logins.iter().find(|other| other.reach == login.reach).cloned().unwrap_or_else(|| {
            unique_logins.push(login.clone());
            login
        })
    };
    cluster.hosts.iter().filter_map(|host| Some((host.name.clone(), deduplicate(host.login_node()?)))).collect()
}

/// Returns the machines that run a daemon. Login nodes are listed first, so that they are preferred as manager
/// replicas.
pub fn daemon_hosts(cluster: &Cluster) -> Vec<Host> {
    let logins: SortedMap<String, Host> =
        login_nodes(cluster).into_values().map(|host| (host.name.clone(), host)).collect();
    let other_hosts = cluster.hosts.iter().filter(|host| host.reach != Reach::Local && host.pool().is_none());
    let other_hosts: Vec<Host> = other_hosts.filter(|host| !logins.contains_key(&host.name)).cloned().collect();
    logins.into_values().chain(other_hosts).collect()
}
