//! Restarts the daemons of hosts that have rebooted, as far as the leader's host can log in to them with `ssh`.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::cluster::{Host, Reach, SshOptions};
use titan_store::system::boxed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Daemon, recovery};
use crate::connection::{CallError, Connector, is_refused};
use crate::daemon_hosts::daemon_hosts;
use crate::membership::NodeId;
use crate::protocol::Call;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Pause after a refused login, since some hosts ban addresses that fail often.
const REFUSED_BACKOFF: Duration = Duration::from_secs(3600);

struct Backoff {
    delay: Duration,
    until: Instant,
}

pub(super) async fn run(daemon: &Arc<Daemon>) -> Infallible {
    let mut backoffs = SortedMap::new();
    loop {
        sleep(PROBE_INTERVAL).await;
        if let Err(error) = revive(daemon, &mut backoffs).await {
            tracing::debug!(%error, "cannot restart other daemons");
        }
    }
}

async fn revive(daemon: &Arc<Daemon>, backoffs: &mut SortedMap<NodeId, Backoff>) -> io::Result<()> {
    let unreached = daemon.call_all(&Call::Ping).await?;
    backoffs.retain(|id, _| unreached.contains_key(id));
    let is_due = |id: &NodeId| backoffs.get(id).is_none_or(|backoff| backoff.until <= Instant::now());
    let due: Vec<NodeId> = unreached.into_keys().filter(is_due).collect();
    if due.is_empty() || *daemon.is_removed.borrow() {
        return Ok(());
    }
    let membership = daemon.membership()?;
    let cluster = recovery::read_specification(&daemon.directory.base())?.batch.cluster;
    let hosts: Vec<Host> =
        daemon_hosts(&cluster).into_iter().filter(|host| matches!(host.reach, Reach::Ssh { .. })).collect();
    // Keys, configuration files and jump hosts belong to the machine that started the batch.
    let ssh = SshOptions { user: cluster.ssh.user, port: cluster.ssh.port, ..SshOptions::default() };
    let connector = Connector::new(&daemon.transport, hosts.clone(), &ssh).map_err(io::Error::other)?;
    let mut logins = JoinSet::new();
    for id in due {
        backoffs.entry(id).or_insert(Backoff { delay: PROBE_INTERVAL, until: Instant::now() + REFUSED_BACKOFF });
        let Some(node) = membership.node(id) else { continue };
        let Some(host) = hosts.iter().find(|host| host.name == node.host) else { continue };
        let connector = connector.clone();
        let host = host.clone();
        let name = node.daemon.clone();
        logins.spawn(boxed(async move { (id, connector.call::<bool>(&host, &name, &Call::Start).await) }));
    }
    for (id, outcome) in logins.join_all().await {
        match &outcome {
            Ok(_) => tracing::info!(host = membership.host(id), "restarted a daemon"),
            Err(error) => {
                tracing::info!(host = membership.host(id), reason = error.to_string(), "cannot restart a daemon");
            }
        }
        let Some(backoff) = backoffs.get_mut(&id) else { continue };
        backoff.delay = match outcome {
            Err(CallError::Launch(error)) if is_refused(&error) => REFUSED_BACKOFF,
            _ => (backoff.delay * 2).min(MAX_BACKOFF),
        };
        backoff.until = Instant::now() + backoff.delay;
    }
    Ok(())
}
