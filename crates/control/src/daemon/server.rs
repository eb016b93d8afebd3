//! Answers the calls on one connection.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use serde::Serialize;
use titan_platform::sync::lock;
use titan_raft::Stream;
use titan_store::request::{Action, Request};
use titan_store::view::History;
use titan_store::{disk, journal, make_folders, specification};
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use super::{Daemon, checkpoints, follow, leader, recovery};
use crate::connection::{self, REPLY_TIMEOUT};
use crate::membership::{Membership, NodeId};
use crate::protocol::{AgentStart, Call, Outcome, ReplicaStatus, Reply, Upload};
use crate::transfer::{self, Source};
use crate::{diagnostics, wire};

/// Maximum silence of a client. A machine that has lost power does not close its connections.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time in which the leader must answer a follower that asks for its status.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// The daemon's own user.
    Client,
    /// Another daemon of the batch.
    Peer(NodeId),
}

pub(super) async fn serve(daemon: Arc<Daemon>, caller: Caller, stream: Stream) {
    if let Err(error) = answer_calls(&daemon, caller, stream).await {
        tracing::trace!(?caller, %error, "a connection has closed");
    }
}

fn is_authorized(daemon: &Daemon, caller: Caller, call: &Call) -> bool {
    match (caller, call) {
        (_, Call::Ping) => true,
        (Caller::Client, Call::Agent(_) | Call::Raft) => false,
        (Caller::Client, _) => true,
        (
            Caller::Peer(id),
            Call::Upload | Call::Describe | Call::Request(_) | Call::Remove | Call::Agent(_) | Call::Raft,
        ) => daemon.membership().is_ok_and(|membership| membership.is_replica(id)),
        (Caller::Peer(_), _) => false,
    }
}

async fn answer_calls(daemon: &Arc<Daemon>, caller: Caller, mut stream: Stream) -> io::Result<()> {
    let contact = daemon.callers.subscribe();
    let stream_timeout = if caller == Caller::Client { CLIENT_IDLE_TIMEOUT } else { REPLY_TIMEOUT };
    loop {
        let call: Call = wire::receive(&mut stream, stream_timeout).await?;
        if !is_authorized(daemon, caller, &call) {
            return reply::<()>(
                &mut stream,
                Err(io::Error::other("the caller is not authorized to make this request")),
            )
            .await;
        }
        let to = &mut stream;
        match call {
            Call::Listen { ports } => reply(to, daemon.platform.listen(ports).await).await?,
            Call::Configure(membership) => reply(to, daemon.configure(*membership)).await?,
            Call::Probe => reply(to, daemon.call_all(&Call::Ping).await).await?,
            Call::Upload => upload(daemon, caller, to).await?,
            Call::Stage => reply(to, daemon.membership().and_then(|it| daemon.directory.stage(&it))).await?,
            Call::Start => reply(to, daemon.start()).await?,
            Call::Describe => reply(to, describe(daemon, caller).await).await?,
            Call::Summarize => reply(to, summarize(daemon).await).await?,
            Call::Request(request) => {
                let outcome = forward(daemon, caller, request, to).await;
                reply(to, outcome).await?;
            }
            Call::Follow { from } => return follow::stream(daemon, from, stream).await,
            Call::Origin => origin(daemon, to).await?,
            Call::Diagnostics => reply(to, Ok(diagnostics::read(daemon.directory.path()))).await?,
            Call::Remove => {
                daemon.remove();
                reply(to, Ok(())).await?;
            }
            Call::RemoveAll => reply(to, daemon.remove_all().await).await?,
            Call::Agent(start) => return relay_to_agent(daemon, start, stream).await,
            Call::Raft => {
                // Only a started replica speaks Raft, so the handover is committed.
                daemon.start()?;
                drop(contact);
                let Caller::Peer(id) = caller else { return Ok(()) };
                return daemon.raft()?.serve(id, stream).await;
            }
            Call::Ping => reply(to, Ok(())).await?,
            Call::KeepAlive => {}
            Call::Members => {
                reply(to, daemon.membership().map(|it| Membership { key: Vec::new(), ..Membership::clone(&it) }))
                    .await?;
            }
            Call::Checkpoints => transfer::send(to, &checkpoints::list(&daemon.directory.base())).await?,
        }
    }
}

async fn reply<T: Serialize>(to: &mut Stream, result: io::Result<T>) -> io::Result<()> {
    let reply: Reply<T> = result.map_err(|error| error.to_string());
    wire::send(to, &reply).await
}

/// Returns the leader, if it is another replica and a client is asking. Calls are forwarded only once.
fn other_leader(daemon: &Daemon, caller: Caller) -> io::Result<Option<NodeId>> {
    let id = daemon.membership()?.id;
    let leader = daemon.raft()?.state().borrow().leader;
    Ok(leader.filter(|leader| *leader != id && caller == Caller::Client))
}

pub(super) async fn describe(daemon: &Daemon, caller: Caller) -> io::Result<ReplicaStatus> {
    let live = match other_leader(daemon, caller)? {
        Some(leader) => {
            let status =
                wire::within(FORWARD_TIMEOUT, daemon.call_peer::<ReplicaStatus>(leader, &Call::Describe)).await;
            status.ok().and_then(|status| status.live)
        }
        None => lock(&daemon.leading).as_ref().and_then(|leading| serde_json::to_vec(leading.live.as_ref()?).ok()),
    };
    let membership = daemon.membership()?;
    let state = daemon.raft()?.state().borrow().clone();
    let hosts = |ids: &[NodeId]| ids.iter().map(|id| membership.host(*id)).collect();
    Ok(ReplicaStatus {
        host: membership.host(membership.id),
        replicas: hosts(&membership.replicas),
        leader: state.leader.map(|id| membership.host(id)),
        committed: state.committed,
        error: state.error,
        unreachable: hosts(&state.unreachable),
        live,
    })
}

async fn summarize(daemon: &Daemon) -> io::Result<Vec<u8>> {
    let base = daemon.directory.base();
    let raft = daemon.raft()?;
    let summarize = move || {
        let mut history = History::default();
        recovery::replay(&base, &raft, |entry| history.add(entry))?;
        Ok(serde_json::to_vec(&history.status())?)
    };
    daemon.unblock(summarize).await
}

async fn forward(daemon: &Daemon, caller: Caller, request: Vec<u8>, from: &mut Stream) -> io::Result<Outcome> {
    if let Some(leader) = other_leader(daemon, caller)? {
        let outcome = unless_withdrawn(from, daemon.call_peer(leader, &Call::Request(request))).await?;
        return Ok(outcome.unwrap_or(Outcome::NoLeader));
    }
    match serde_json::from_slice(&request)? {
        // This changes the membership before it reaches the manager, so it must not be dropped halfway.
        request @ Request::Control { action: Action::AddHost { .. }, .. } => {
            unless_withdrawn(from, async {}).await?;
            leader::handle(daemon, request).await
        }
        request => unless_withdrawn(from, leader::handle(daemon, request)).await?,
    }
}

/// A caller sends nothing while it waits for a response, and withdraws its request by closing the connection.
async fn unless_withdrawn<T>(caller: &mut Stream, handling: impl Future<Output = T>) -> io::Result<T> {
    tokio::select! {
        biased;
        _ = caller.read_u8() => Err(io::Error::other("the request was withdrawn")),
        outcome = handling => Ok(outcome),
    }
}

async fn origin(daemon: &Daemon, to: &mut Stream) -> io::Result<()> {
    let read = |name: &str| fs::read(daemon.directory.base().join(name));
    let files = daemon.raft().and_then(|_| Ok([read(specification::FILE)?, read(journal::FILE)?]));
    let files = match files {
        Ok(files) => files,
        Err(error) => return reply::<String>(to, Err(error)).await,
    };
    reply(to, daemon.membership().map(|membership| membership.batch.clone())).await?;
    for bytes in &files {
        wire::send_long(to, bytes).await?;
    }
    Ok(())
}

async fn upload(daemon: &Daemon, caller: Caller, stream: &mut Stream) -> io::Result<()> {
    let _uploading = daemon.uploading.lock().await;
    let incoming = daemon.directory.incoming();
    let _ = fs::remove_dir_all(&incoming);
    let received = transfer::receive(stream, &incoming).await?;
    let mut storing = std::pin::pin!(async {
        received?;
        if caller == Caller::Client {
            copy_to_replicas(daemon, &incoming).await?;
        }
        let (incoming, base) = (incoming.clone(), daemon.directory.base());
        daemon.unblock(move || install(&incoming, &base)).await
    });
    let stored = loop {
        tokio::select! {
            stored = &mut storing => break stored,
            () = sleep(REPLY_TIMEOUT / 4) => reply(stream, Ok(Upload::InProgress)).await?,
        }
    };
    let _ = fs::remove_dir_all(&incoming);
    reply(stream, stored.map(|()| Upload::Done)).await
}

/// Any replica may become the leader, so each one needs all files.
async fn copy_to_replicas(daemon: &Daemon, incoming: &Path) -> io::Result<()> {
    let membership = daemon.membership()?;
    let sources = Source::below(incoming, Path::new(""))?;
    for &id in membership.replicas.iter().filter(|id| **id != membership.id) {
        let copied = async { connection::upload(&mut daemon.platform.connect(id).await?, &sources).await };
        let cannot = |error| format!("cannot copy files to the manager replica on {}: {error}", membership.host(id));
        copied.await.map_err(|error| io::Error::other(cannot(error)))?;
    }
    Ok(())
}

/// Moves an upload into place, durably.
fn install(incoming: &Path, base: &Path) -> io::Result<()> {
    make_folders(base)?;
    let changed: Vec<PathBuf> = transfer::link_tree(incoming, base)?;
    disk::sync_files(changed.iter().filter(|path| !path.is_symlink()))?;
    disk::sync_folders_of(&changed)
}

async fn relay_to_agent(daemon: &Daemon, start: AgentStart, leader: Stream) -> io::Result<()> {
    // Only a leader asks for an agent, so the handover is committed.
    daemon.start()?;
    let (mut from_agent, mut to_agent) = tokio::io::split(daemon.platform.open_agent(start).await?);
    let (mut from_leader, mut to_leader) = tokio::io::split(leader);
    // Neither side needs a timeout: the agent closes this connection when it gets a newer one, or when its lease expires.
    tokio::select! {
        copied = tokio::io::copy(&mut from_leader, &mut to_agent) => copied.map(drop),
        copied = tokio::io::copy(&mut from_agent, &mut to_leader) => copied.map(drop),
    }
}

#[cfg(test)]
mod tests;
