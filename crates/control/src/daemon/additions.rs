//! Daemons that are added while the batch runs. They only run tasks, so only the leader has to know them, and it learns
//! of them from the log: a replica that was down during an addition misses nothing.

use std::io;

use titan_manager::journal::AddedHost;
use titan_proto::codec;
use titan_store::request::{Refusal, Response};

use super::Daemon;
use crate::membership::{Addition, Membership};

/// Makes the membership that of the handover, plus the daemons in the log.
pub(super) fn restore(daemon: &Daemon, added: &[AddedHost]) -> io::Result<()> {
    let Some(mut membership) = daemon.directory.membership()? else { return Ok(()) };
    for host in added.iter().filter(|host| !host.daemon.is_empty()) {
        membership.nodes.push(decode(&host.daemon)?.node);
    }
    daemon.configure(membership)
}

/// Makes a daemon reachable, and then lets the manager add its host. If the manager stops without a response, the next
/// recovery corrects the membership.
pub(super) async fn add(
    daemon: &Daemon,
    encoded: &[u8],
    call_manager: impl Future<Output = Option<Response>>,
) -> io::Result<Option<Response>> {
    let _adding = daemon.adding.lock().await;
    let Addition { id, node } = decode(encoded)?;
    let before = Membership::clone(&*daemon.membership()?);
    let is_repeated = before.node(id).is_some_and(|known| known.certificate == node.certificate);
    if !is_repeated {
        if usize::from(id) != before.nodes.len() + 1 || before.id_of_host(&node.host).is_some() {
            return Ok(Some(Err(Refusal::new("another host was added meanwhile").with_hint("run the command again"))));
        }
        daemon.configure(Membership { nodes: [&before.nodes[..], &[node]].concat(), ..before.clone() })?;
    }
    let response = call_manager.await;
    if matches!(response, Some(Err(_))) {
        daemon.configure(before)?;
    }
    Ok(response)
}

fn decode(encoded: &[u8]) -> io::Result<Addition> {
    codec::decode_long(encoded).map_err(io::Error::other)
}
