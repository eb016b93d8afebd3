//! Decides which machine's daemon serves a host.

use titan_collections::SortedMap;
use titan_config::cluster::{Cluster, Host, Reach};

/// Maps the name of each Slurm node behind a login node to that login node. Pools with the same one share its daemon.
pub(crate) fn login_nodes(cluster: &Cluster) -> SortedMap<String, Host> {
    let mut known: Vec<Host> = Vec::new();
    let mut shared = |login: Host| {
        known.iter().find(|other| other.reach == login.reach).cloned().unwrap_or_else(|| {
            known.push(login.clone());
            login
        })
    };
    cluster.hosts.iter().filter_map(|host| Some((host.name.clone(), shared(host.login_node()?)))).collect()
}

/// Returns the machines that get a daemon. Login nodes come first, and so are preferred as manager replicas.
pub fn daemon_hosts(cluster: &Cluster) -> Vec<Host> {
    let logins: SortedMap<String, Host> =
        login_nodes(cluster).into_values().map(|host| (host.name.clone(), host)).collect();
    let others = cluster.hosts.iter().filter(|host| host.reach != Reach::Local && host.pool().is_none());
    let others: Vec<Host> = others.filter(|host| !logins.contains_key(&host.name)).cloned().collect();
    logins.into_values().chain(others).collect()
}
