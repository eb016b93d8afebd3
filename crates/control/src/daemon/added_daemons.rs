//! Tracks the daemons that are added while the batch runs.
//!
//! Added daemons only run tasks, so only the leader needs to know about them. A new leader learns about them from the
//! replicated log, so it does not matter if a replica was down during an addition.

use std::io;

use titan_manager::journal::AddedHost;
use titan_proto::codec;
use titan_store::request::{BatchResponse, Refusal};

use super::Daemon;
use crate::membership::{AddedDaemon, Membership};

/// Resets the membership to the one that was stored when the batch was detached, plus the daemons of `added_hosts`.
pub(super) fn restore_membership(daemon: &Daemon, added_hosts: &[AddedHost]) -> io::Result<()> {
    let Some(mut membership) = daemon.directory.read_membership()? else { return Ok(()) };
    for host in added_hosts.iter().filter(|host| !host.daemon.is_empty()) {
        membership.nodes.push(decode_daemon(&host.daemon)?.node);
    }
    daemon.configure(membership)
}

/// Adds a daemon to the membership, then awaits `add_host_request`, which asks the manager to add the daemon's host to
/// the batch.
///
/// If the manager rejects the host, the membership is rolled back. If the manager stops without responding, the next
/// leader corrects the membership with [`restore_membership`].
pub(super) async fn add_daemon(
    daemon: &Daemon,
    encoded_daemon: &[u8],
    add_host_request: impl Future<Output = Option<BatchResponse>>,
) -> io::Result<Option<BatchResponse>> {
    let _guard = daemon.membership_lock.lock().await;
    let AddedDaemon { id, node } = decode_daemon(encoded_daemon)?;
    let old_membership = Membership::clone(&*daemon.membership()?);
    let is_already_added = old_membership.node(id).is_some_and(|existing| existing.certificate == node.certificate);
    if !is_already_added {
        if usize::from(id) != old_membership.nodes.len() + 1 || old_membership.id_for_host(&node.host).is_some() {
            return Ok(Some(Err(Refusal::new("another host was added meanwhile").with_hint("run the command again"))));
        }
        daemon
            .configure(Membership { nodes: [&old_membership.nodes[..], &[node]].concat(), ..old_membership.clone() })?;
    }
    let response = add_host_request.await;
    if matches!(response, Some(Err(_))) {
        daemon.configure(old_membership)?;
    }
    Ok(response)
}

fn decode_daemon(encoded_daemon: &[u8]) -> io::Result<AddedDaemon> {
    codec::decode_large(encoded_daemon).map_err(io::Error::other)
}
