//! Authorizes and handles the calls on one connection to a daemon.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use serde::Serialize;
use titan_platform::sync::lock;
use titan_raft::BoxedStream;
use titan_store::history::BatchHistory;
use titan_store::request::{BatchRequest, ControlAction};
use titan_store::{journal, specification};
use titan_system::BoxFuture;
use tokio::io::AsyncReadExt;

use super::old_batch::OldBatch;
use super::{Daemon, checkpoints, follow, leader, recovery, result_queries, upload};
use crate::membership::{Membership, NodeId};
use crate::paced_stream::StreamPump;
use crate::protocol::{AgentLaunchSpec, DaemonCall, DaemonReply, NO_BATCH_MESSAGE, ReplicaStatus, RequestOutcome};
use crate::transfer;
use crate::wire::REPLY_TIMEOUT;
use crate::{diagnostics, wire};

/// Idle timeout of a client connection. It is needed because a machine that loses power does not close its connections.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a status query that a follower forwards to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// The user who owns the daemon.
    Client,
    /// Another daemon of the batch.
    Peer(NodeId),
}

pub(super) async fn serve(daemon: Arc<Daemon>, caller: Caller, stream: BoxedStream) {
    if let Err(error) = handle_calls(&daemon, caller, stream).await {
        tracing::trace!(?caller, %error, "a connection has closed");
    }
}

fn is_authorized(daemon: &Daemon, caller: Caller, call: &DaemonCall) -> bool {
    match (caller, call) {
        (_, DaemonCall::Ping) => true,
        (Caller::Client, DaemonCall::Agent(_) | DaemonCall::Raft) => false,
        (
            Caller::Client,
            DaemonCall::Listen { .. }
            | DaemonCall::Configure(_)
            | DaemonCall::Upload
            | DaemonCall::Stage
            | DaemonCall::RemoveAll,
        ) => daemon.old_batch.is_none(),
        (Caller::Client, _) => true,
        (
            Caller::Peer(id),
            DaemonCall::Upload
            | DaemonCall::MissedUploads
            | DaemonCall::Describe
            | DaemonCall::Request(_)
            | DaemonCall::Remove
            | DaemonCall::Agent(_)
            | DaemonCall::Raft,
        ) => daemon.membership().is_ok_and(|membership| membership.is_replica(id)),
        (Caller::Peer(_), _) => false,
    }
}

async fn handle_calls(daemon: &Arc<Daemon>, caller: Caller, mut stream: BoxedStream) -> io::Result<()> {
    // Counts as an active connection, which keeps the daemon from exiting as idle.
    let connection_guard = daemon.active_connections.subscribe();
    let idle_timeout = if caller == Caller::Client { CLIENT_IDLE_TIMEOUT } else { REPLY_TIMEOUT };
    loop {
        let call: DaemonCall = wire::receive(&mut stream, idle_timeout).await?;
        if !is_authorized(daemon, caller, &call) {
            return reply::<()>(
                &mut stream,
                Err(io::Error::other("the caller is not authorized to make this request")),
            )
            .await;
        }
        let connection = &mut stream;
        match call {
            DaemonCall::Listen { ports } => reply(connection, daemon.network.listen(ports).await).await?,
            DaemonCall::Configure(membership) => reply(connection, daemon.configure(*membership)).await?,
            DaemonCall::Probe => reply(connection, daemon.call_all_peers(&DaemonCall::Ping).await).await?,
            DaemonCall::Upload => upload::receive(daemon, caller == Caller::Client, connection).await?,
            DaemonCall::Stage => {
                reply(connection, daemon.membership().and_then(|membership| daemon.directory.stage(&membership)))
                    .await?;
            }
            DaemonCall::Start => reply(connection, daemon.start()).await?,
            DaemonCall::Describe => reply(connection, replica_status(daemon, caller).await).await?,
            DaemonCall::Summarize => reply(connection, summarize(daemon).await).await?,
            DaemonCall::Request(request_json) => {
                let outcome = route_request(daemon, caller, request_json, connection).await;
                reply(connection, outcome).await?;
            }
            DaemonCall::Follow(start, selection) => return follow::stream(daemon, start, selection, stream).await,
            DaemonCall::ReadResults { record_count, query } => {
                result_queries::answer(daemon, record_count, query, connection).await?;
            }
            DaemonCall::Pace { may_compress } => {
                reply(connection, Ok(())).await?;
                return handle_paced_calls(daemon, caller, may_compress, stream).await;
            }
            DaemonCall::InitialState => send_initial_state(daemon, connection).await?,
            DaemonCall::Diagnostics => reply(connection, Ok(diagnostics::read_log(daemon.directory.path()))).await?,
            DaemonCall::StopOldDaemon => reply(connection, on_old_batch(daemon, OldBatch::stop_daemon).await).await?,
            DaemonCall::ConcludeOldLog { is_cancelled } => {
                reply(connection, on_old_batch(daemon, move |old_batch| old_batch.conclude(is_cancelled)).await)
                    .await?;
            }
            DaemonCall::Remove => {
                if daemon.old_batch.is_some() {
                    on_old_batch(daemon, OldBatch::stop_for_removal).await?;
                }
                daemon.remove();
                reply(connection, Ok(())).await?;
            }
            DaemonCall::RemoveAll => reply(connection, daemon.remove_all().await).await?,
            DaemonCall::Agent(spec) => return relay_to_agent(daemon, spec, stream).await,
            DaemonCall::Raft => {
                // Only a running replica opens a Raft connection, so the batch has been detached. Start this daemon
                // too, in case the client's `Start` call never arrived.
                daemon.start()?;
                // A Raft connection between replicas must not keep an abandoned daemon alive.
                drop(connection_guard);
                let Caller::Peer(id) = caller else { return Ok(()) };
                return daemon.raft()?.serve(id, stream).await;
            }
            DaemonCall::Ping => reply(connection, Ok(())).await?,
            DaemonCall::KeepAlive => {}
            DaemonCall::Membership => {
                reply(
                    connection,
                    daemon
                        .membership()
                        .map(|membership| Membership { private_key: Vec::new(), ..Membership::clone(&membership) }),
                )
                .await?;
            }
            DaemonCall::MissedUploads => transfer::send(connection, &super::missed_uploads::list(daemon)).await?,
            DaemonCall::Checkpoints => {
                transfer::send(connection, &checkpoints::list_checkpoints(&daemon.directory.base_dir())).await?;
            }
        }
    }
}

fn handle_paced_calls(
    daemon: &Arc<Daemon>,
    caller: Caller,
    may_compress: bool,
    link: BoxedStream,
) -> BoxFuture<'_, io::Result<()>> {
    Box::pin(async move {
        let (pump, stream) = StreamPump::new(&daemon.transport, may_compress);
        let (mut reader, mut writer) = tokio::io::split(link);
        // In this order, a reply leaves in the poll that wrote it, even if its call makes the daemon exit.
        let (result, pump_result) =
            tokio::join!(biased; handle_calls(daemon, caller, Box::new(stream)), pump.run(&mut reader, &mut writer));
        pump_result.and(result)
    })
}

async fn reply<T: Serialize>(stream: &mut BoxedStream, result: io::Result<T>) -> io::Result<()> {
    let reply: DaemonReply<T> = result.map_err(|error| error.to_string());
    wire::send(stream, &reply).await
}

/// Returns the leader to forward a call to, if the leader is another replica. Only calls from clients are forwarded, so
/// that each call is forwarded at most once.
fn forwarding_target(daemon: &Daemon, caller: Caller) -> io::Result<Option<NodeId>> {
    let local_id = daemon.membership()?.id;
    let leader = daemon.raft()?.status().borrow().leader;
    Ok(leader.filter(|leader| *leader != local_id && caller == Caller::Client))
}

/// Runs work that blocks on the files or the processes of an old batch.
async fn on_old_batch<T: Send + 'static>(
    daemon: &Daemon,
    work: impl FnOnce(&OldBatch) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let old_batch = daemon.old_batch.clone().ok_or_else(|| io::Error::other(NO_BATCH_MESSAGE))?;
    daemon.run_blocking(move || work(&old_batch)).await
}

pub(super) async fn replica_status(daemon: &Daemon, caller: Caller) -> io::Result<ReplicaStatus> {
    if daemon.old_batch.is_some() {
        return on_old_batch(daemon, OldBatch::replica_status).await;
    }
    let progress_json = match forwarding_target(daemon, caller)? {
        Some(leader) => {
            let status =
                wire::with_timeout(FORWARD_TIMEOUT, daemon.call_peer::<ReplicaStatus>(leader, &DaemonCall::Describe))
                    .await;
            status.ok().and_then(|status| status.progress_json)
        }
        None => lock(&daemon.leader_context)
            .as_ref()
            .and_then(|context| serde_json::to_vec(context.progress.as_ref()?).ok()),
    };
    let membership = daemon.membership()?;
    let raft_status = daemon.raft()?.status().borrow().clone();
    let host_names = |ids: &[NodeId]| ids.iter().map(|id| membership.host_name(*id)).collect();
    Ok(ReplicaStatus {
        host: membership.host_name(membership.id),
        replicas: host_names(&membership.replicas),
        leader: raft_status.leader.map(|id| membership.host_name(id)),
        committed_records: raft_status.committed_count,
        error: raft_status.withdrawal_reason,
        unreachable_replicas: host_names(&raft_status.unreachable_peers),
        progress_json,
        old: None,
    })
}

/// Computes the batch's progress from this replica's log, and returns it as JSON.
async fn summarize(daemon: &Daemon) -> io::Result<Vec<u8>> {
    let base_dir = daemon.directory.base_dir();
    let raft = daemon.raft()?;
    let compute_summary = move || {
        let mut history = BatchHistory::default();
        recovery::replay(&base_dir, &raft, |entry| history.apply(entry))?;
        Ok(serde_json::to_vec(&history.progress())?)
    };
    daemon.run_blocking(compute_summary).await
}

/// Handles a request for the manager, or forwards it to the leader.
async fn route_request(
    daemon: &Daemon,
    caller: Caller,
    request_json: Vec<u8>,
    stream: &mut BoxedStream,
) -> io::Result<RequestOutcome> {
    if let Some(leader) = forwarding_target(daemon, caller)? {
        let outcome = unless_withdrawn(stream, daemon.call_peer(leader, &DaemonCall::Request(request_json))).await?;
        return Ok(outcome.unwrap_or(RequestOutcome::NoLeader));
    }
    match serde_json::from_slice(&request_json)? {
        // Adding a host changes the membership before the request reaches the manager, so it must not be cancelled
        // halfway. Check only once, up front, whether the caller has withdrawn the request.
        request @ BatchRequest::Control { action: ControlAction::AddHost { .. }, .. } => {
            unless_withdrawn(stream, async {}).await?;
            leader::handle_request(daemon, request).await
        }
        request => unless_withdrawn(stream, leader::handle_request(daemon, request)).await?,
    }
}

/// Runs `handler`, and cancels it if the caller withdraws the request by closing the connection.
///
/// A caller sends nothing while it waits for a response, so any completed read indicates a withdrawal.
async fn unless_withdrawn<T>(stream: &mut BoxedStream, handler: impl Future<Output = T>) -> io::Result<T> {
    tokio::select! {
        biased;
        _ = stream.read_u8() => Err(io::Error::other("the request was withdrawn")),
        output = handler => Ok(output),
    }
}

async fn send_initial_state(daemon: &Daemon, stream: &mut BoxedStream) -> io::Result<()> {
    let read_uploaded_file = |name: &str| fs::read(daemon.directory.base_dir().join(name));
    let read_result = daemon.committed_log().and_then(|_| {
        Ok([read_uploaded_file(specification::SPECIFICATION_FILE)?, read_uploaded_file(journal::JOURNAL_FILE)?])
    });
    let files = match read_result {
        Ok(files) => files,
        Err(error) => return reply::<String>(stream, Err(error)).await,
    };
    reply(stream, daemon.membership().map(|membership| membership.batch_id.clone())).await?;
    for bytes in &files {
        wire::send_chunked(stream, bytes).await?;
    }
    Ok(())
}

async fn relay_to_agent(daemon: &Daemon, spec: AgentLaunchSpec, leader_stream: BoxedStream) -> io::Result<()> {
    // Only a leader connects to an agent, so the batch has been detached. Start this daemon, in case the client's
    // `Start` call never arrived.
    daemon.start()?;
    let (mut from_agent, mut to_agent) = tokio::io::split(daemon.network.open_agent(spec).await?);
    let (mut from_leader, mut to_leader) = tokio::io::split(leader_stream);
    // Neither direction needs a timeout: the agent closes this connection when it receives a newer one, or when its
    // lease expires.
    tokio::select! {
        result = tokio::io::copy(&mut from_leader, &mut to_agent) => result.map(drop),
        result = tokio::io::copy(&mut from_agent, &mut to_leader) => result.map(drop),
    }
}

#[cfg(test)]
mod tests;
