//! Restarts the daemons of hosts that have rebooted, provided that the leader's host can log in to them with `ssh`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::{ConnectionMethod, Host, SshOptions};
use titan_system::boxed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Daemon, recovery};
use crate::connection::{CallError, DaemonConnector, is_login_refused};
use crate::daemon_hosts::daemon_hosts;
use crate::membership::NodeId;
use crate::protocol::DaemonCall;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Delay after a refused login. It is long because some hosts ban addresses with repeated failures.
const REFUSED_LOGIN_BACKOFF: Duration = Duration::from_secs(3600);

struct RestartBackoff {
    delay: Duration,
    retry_at: Instant,
}

/// Periodically pings the other daemons, and tries to restart those that do not respond. Runs only on the leader.
pub(super) async fn run(daemon: &Arc<Daemon>) -> ! {
    let mut backoffs = BTreeMap::new();
    loop {
        sleep(PROBE_INTERVAL).await;
        if let Err(error) = restart_unreachable_daemons(daemon, &mut backoffs).await {
            tracing::debug!(%error, "cannot restart other daemons");
        }
    }
}

async fn restart_unreachable_daemons(
    daemon: &Arc<Daemon>,
    backoffs: &mut BTreeMap<NodeId, RestartBackoff>,
) -> io::Result<()> {
    let unreachable_peers = daemon.call_all_peers(&DaemonCall::Ping).await?;
    backoffs.retain(|id, _| unreachable_peers.contains_key(id));
    let is_due = |id: &NodeId| backoffs.get(id).is_none_or(|backoff| backoff.retry_at <= Instant::now());
    let due_peers: Vec<NodeId> = unreachable_peers.into_keys().filter(is_due).collect();
    if due_peers.is_empty() || *daemon.is_removed.borrow() {
        return Ok(());
    }
    let membership = daemon.membership()?;
    let cluster = recovery::read_specification(&daemon.directory.base_dir())?.batch.cluster;
    let ssh_hosts: Vec<Host> =
        daemon_hosts(&cluster).into_iter().filter(|host| matches!(host.reach, ConnectionMethod::Ssh { .. })).collect();
    // Use only the user and port. The configured keys, configuration files and jump hosts are specific to the machine
    // that started the batch.
    let mut ssh = SshOptions::default();
    (ssh.user, ssh.port) = (cluster.ssh.user, cluster.ssh.port);
    let connector = DaemonConnector::new(&daemon.transport, ssh_hosts.clone(), &ssh).map_err(io::Error::other)?;
    let mut restarts = JoinSet::new();
    for id in due_peers {
        // A host that is skipped below cannot be restarted over ssh, so it gets the same long delay as after a refused
        // login. For every other host, the result of the restart attempt overwrites `retry_at`.
        backoffs
            .entry(id)
            .or_insert(RestartBackoff { delay: PROBE_INTERVAL, retry_at: Instant::now() + REFUSED_LOGIN_BACKOFF });
        let Some(node) = membership.node(id) else { continue };
        let Some(host) = ssh_hosts.iter().find(|host| host.name == node.host) else { continue };
        let connector = connector.clone();
        let host = host.clone();
        let daemon_name = node.daemon_name.clone();
        restarts
            .spawn(boxed(async move { (id, connector.call::<bool>(&host, &daemon_name, &DaemonCall::Start).await) }));
    }
    for (id, result) in restarts.join_all().await {
        match &result {
            Ok(_) => tracing::info!(host = membership.host_name(id), "restarted a daemon"),
            Err(error) => {
                tracing::info!(host = membership.host_name(id), reason = error.to_string(), "cannot restart a daemon");
            }
        }
        let Some(backoff) = backoffs.get_mut(&id) else { continue };
        backoff.delay = match result {
            Err(CallError::Launch(error)) if is_login_refused(&error) => REFUSED_LOGIN_BACKOFF,
            _ => (backoff.delay * 2).min(MAX_BACKOFF),
        };
        backoff.retry_at = Instant::now() + backoff.delay;
    }
    Ok(())
}
