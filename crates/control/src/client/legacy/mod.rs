//! The client for batches that Titan 0.2.0 started and that still run on processes of that release.
//!
//! - This module: the manager replicas of 0.2.0. Unlike current replicas, they acknowledge a request before committing
//!   it, and only their leader reports progress.
//! - [`protocol`]: the messages of those replicas.
//! - [`local`]: requests to a local 0.2.0 process.

mod local;
mod protocol;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Host;
use titan_engine::driver::handshake::rendezvous_name;
use titan_launch::{LaunchError, Transport};
use titan_manager::journal;
use titan_proto::codec;
use titan_store::detached::DetachRecord;
use titan_store::history::BatchHistory;
use titan_store::progress::{BatchProgress, RaftGroupProgress};
use titan_store::request::{BatchRequest, BatchResponse, Refusal};
use titan_system::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::replicas::{FollowEvent, InitialBatchState, ReplicaDiagnostics, ReplicaGroup, ReplicaGroupError};
use super::wait::ResponseWaiter;
use crate::connection::{CallError, DaemonConnection, DaemonConnector};
use crate::legacy_names::{BATCH_ALIAS_PREFIX, DAEMON_NAME_PREFIX, REMOVAL_PREFIX};
use crate::protocol::FollowStart;
use crate::protocol::{DaemonReply, NO_BATCH_MESSAGE};
use crate::record::RecordHeader;
use crate::selection::LogSelection;
use crate::transfer::{self, UploadEntry};
use crate::wire::{self, STALL_TIMEOUT};
pub(super) use local::try_send_request;
use protocol::{LegacyCall, LegacyFollowMessage, LegacyReplicaStatus, decode_record};

/// Number of hexadecimal digits that follow the prefix in a daemon's name.
const NAME_HEX_DIGITS: usize = 24;
/// How long to tolerate a missing leader, because an election may be in progress or the daemons may have just
/// restarted.
const ELECTION_GRACE_PERIOD: Duration = Duration::from_secs(8);
/// How long to wait for the leader once a follower has responded.
const GRACE_PERIOD_AFTER_FOLLOWER_REPLY: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Idle time after which a download switches to another replica.
const LOG_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct LegacyGroup {
    detach_record: DetachRecord,
    connector: DaemonConnector,
}

/// A connection to the leader or, if this machine cannot reach the leader, to a follower that can.
struct LegacyReplica {
    host: Host,
    connection: DaemonConnection,
    /// The progress report, if this replica is the leader.
    progress: Option<BatchProgress>,
}

impl LegacyGroup {
    pub(super) fn new(transport: &Arc<dyn Transport>, detach_record: &DetachRecord) -> Result<Self, Error> {
        let connector = DaemonConnector::new(transport, detach_record.hosts().cloned().collect(), &detach_record.ssh)?;
        Ok(Self { detach_record: detach_record.clone(), connector })
    }

    /// Returns the name of the daemon on `host`. If another machine started the batch, its secret is unknown, so the
    /// daemon is addressed by batch ID.
    fn daemon_name_for(&self, host: &Host) -> String {
        match &self.detach_record.adopted_id {
            Some(batch_id) => format!("{BATCH_ALIAS_PREFIX}{batch_id}"),
            None => format!(
                "{DAEMON_NAME_PREFIX}{}",
                &rendezvous_name(self.detach_record.secret, &host.name)[..NAME_HEX_DIGITS]
            ),
        }
    }

    async fn connect(&self, host: &Host) -> Result<DaemonConnection, LaunchError> {
        self.connector.connect(host, &self.daemon_name_for(host)).await
    }

    /// Calls all hosts concurrently, with `name_prefix` prepended to each daemon's name. Returns the hosts on which the
    /// call failed, except those known not to have the batch.
    async fn call_all(&self, name_prefix: &str, make_call: fn() -> LegacyCall) -> Vec<String> {
        let mut calls = JoinSet::new();
        for host in self.detach_record.hosts().cloned() {
            let connector = self.connector.clone();
            let daemon_name = format!("{name_prefix}{}", self.daemon_name_for(&host));
            calls.spawn(async move {
                let Ok(mut connection) = connector.connect(&host, &daemon_name).await else { return Some(host.name) };
                let reply = connection.call::<()>(&make_call()).await;
                reply.is_err_and(|error| !error.is_no_batch()).then_some(host.name)
            });
        }
        calls.join_all().await.into_iter().flatten().collect()
    }

    async fn find_leader_or_follower(&self) -> Result<LegacyReplica, ReplicaGroupError> {
        // A machine that attached to another machine's batch knows only one replica, which may be a follower.
        let is_follower_acceptable = self.detach_record.adopted_id.is_some();
        let mut calls = JoinSet::new();
        for host in self.detach_record.replicas.iter().cloned() {
            let connector = self.connector.clone();
            let daemon_name = self.daemon_name_for(&host);
            calls.spawn(async move {
                (host.name.clone(), wait_for_leader(&connector, host, &daemon_name, is_follower_acceptable).await)
            });
        }
        let mut follower = None;
        let mut no_batch_count = 0;
        let mut host_errors = BTreeMap::new();
        let mut deadline = Instant::now() + self.detach_record.ssh.start_timeout * 2 + ELECTION_GRACE_PERIOD;
        while let Ok(Some(Ok((host, response)))) = timeout_at(deadline, calls.join_next()).await {
            match response {
                Ok(Some(leader @ LegacyReplica { progress: Some(_), .. })) => return Ok(leader),
                Ok(replica) => {
                    deadline = deadline.min(Instant::now() + GRACE_PERIOD_AFTER_FOLLOWER_REPLY);
                    follower = follower.or(replica);
                    host_errors.insert(host, "up, but without a leader".to_owned());
                }
                Err(error) => {
                    no_batch_count += usize::from(error.is_no_batch());
                    host_errors.insert(host, error.to_string());
                }
            }
        }
        if no_batch_count == self.detach_record.replicas.len() {
            return Err(ReplicaGroupError::BatchRemoved);
        }
        follower.ok_or_else(|| {
            let host_error = |host: &Host| host_errors.get(&host.name).map_or("not responding", String::as_str);
            ReplicaGroupError::NoLeader(
                self.detach_record
                    .replicas
                    .iter()
                    .map(|host| (host.name.clone(), host_error(host).to_owned()))
                    .collect(),
            )
        })
    }

    async fn stream_log(
        &self,
        start_position: u64,
        events: &mpsc::Sender<FollowEvent>,
    ) -> Result<(), ReplicaGroupError> {
        let replica = self.find_leader_or_follower().await?;
        // A connection that streams the log accepts no further calls.
        let mut log_connection = self.connect(&replica.host).await?;
        wire::send(&mut *log_connection.link.writer, &LegacyCall::Follow { from: start_position }).await?;
        let forward_log = async {
            while events.send(receive_event(&mut log_connection).await?).await.is_ok() {}
            Ok(())
        };
        tokio::select! {
            result = forward_log => result,
            result = forward_status(replica, events) => result,
        }
    }
}

impl ReplicaGroup for LegacyGroup {
    /// Fails if there is no leader, because legacy replicas cannot summarize their own log. The client then shows the
    /// last known status.
    fn status(&self) -> BoxFuture<'_, Result<BatchProgress, ReplicaGroupError>> {
        Box::pin(async {
            match self.find_leader_or_follower().await? {
                LegacyReplica { progress: Some(progress), .. } => Ok(progress),
                LegacyReplica { connection, .. } => {
                    Ok(FollowerLogSummary::start(connection).await?.catch_up().await?.progress())
                }
            }
        })
    }

    fn request<'a>(
        &'a self,
        request: &'a BatchRequest,
        files: &'a [UploadEntry],
        waiter: &'a ResponseWaiter<'_>,
    ) -> BoxFuture<'a, Result<BatchResponse, ReplicaGroupError>> {
        Box::pin(async move {
            let mut connection = self.find_leader_or_follower().await?.connection;
            let reply = match request {
                BatchRequest::Cancel => {
                    waiter.record_send();
                    connection.call(&LegacyCall::Cancel).await
                }
                BatchRequest::UpdateServices(updates) => {
                    let link = &mut connection.link;
                    let json = serde_json::to_vec(updates).map_err(io::Error::other)?;
                    waiter.record_send();
                    wire::send(&mut *link.writer, &LegacyCall::UpdateServices(json)).await?;
                    transfer::send(&mut waiter.monitor(&mut *link.writer), files).await?;
                    wire::receive::<DaemonReply<()>>(&mut *link.reader, STALL_TIMEOUT).await?.map_err(CallError::decode)
                }
                BatchRequest::Control { .. } => {
                    let rejection = Refusal::new("it was detached by Titan 0.2.0, which cannot change a running batch");
                    return Ok(Err(rejection.with_hint("wait until the batch has finished, or cancel all of it")));
                }
                BatchRequest::Ping => Ok(()),
                BatchRequest::ReadAllValues | BatchRequest::Pause { .. } => {
                    return Ok(Err(Refusal::new("the batch is already detached")));
                }
            };
            Ok(Ok(reply?))
        })
    }

    fn follow(
        &self,
        FollowStart { position: start_position, .. }: FollowStart,
        _selection: LogSelection,
        events: mpsc::Sender<FollowEvent>,
    ) -> BoxFuture<'_, Result<(), ReplicaGroupError>> {
        let restart_daemons = async {
            // Connecting to a daemon restarts it if it is down.
            self.call_all("", || LegacyCall::Ping).await;
            std::future::pending().await
        };
        Box::pin(async move {
            tokio::select! {
                result = self.stream_log(start_position, &events) => result,
                never = restart_daemons => never,
            }
        })
    }

    fn initial_state(&self) -> BoxFuture<'_, Result<InitialBatchState, ReplicaGroupError>> {
        Box::pin(async {
            let state: protocol::LegacyInitialState =
                self.connect(&self.detach_record.replicas[0]).await?.call(&LegacyCall::InitialState).await?;
            InitialBatchState::parse(&state.batch_id, &state.specification, state.journal)
        })
    }

    fn diagnostics(&self) -> BoxFuture<'_, Vec<ReplicaDiagnostics>> {
        let hosts = self.detach_record.replica_names().into_iter();
        Box::pin(std::future::ready(hosts.map(|host| (host, Err(ReplicaGroupError::DiagnosticsUnsupported))).collect()))
    }

    fn remove(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.call_all(REMOVAL_PREFIX, || LegacyCall::Remove))
    }
}

/// Polls one replica until it becomes the leader or the election grace period expires. A follower that knows of a
/// leader is returned immediately if `is_follower_acceptable` is set, and otherwise at the deadline.
///
/// Returns `None` if the replica still knows of no leader at the deadline.
async fn wait_for_leader(
    connector: &DaemonConnector,
    host: Host,
    daemon_name: &str,
    is_follower_acceptable: bool,
) -> Result<Option<LegacyReplica>, CallError> {
    let mut connection = connector.connect(&host, daemon_name).await?;
    let deadline = Instant::now() + ELECTION_GRACE_PERIOD;
    loop {
        let (progress, has_leader) = query_replica(&mut connection, &host).await?;
        let is_past_deadline = Instant::now() >= deadline;
        if progress.is_some() || (has_leader && (is_follower_acceptable || is_past_deadline)) {
            return Ok(Some(LegacyReplica { host, connection, progress }));
        }
        if is_past_deadline {
            return Ok(None);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns a replica's progress report, and whether it knows of a leader.
async fn query_replica(
    connection: &mut DaemonConnection,
    host: &Host,
) -> Result<(Option<BatchProgress>, bool), CallError> {
    let LegacyReplicaStatus { progress_json, has_batch, has_leader } = connection.call(&LegacyCall::Describe).await?;
    if !has_batch {
        return Err(CallError::NoBatch(NO_BATCH_MESSAGE.to_owned()));
    }
    let progress = progress_json.map(|json| serde_json::from_slice(&json)).transpose().map_err(io::Error::other)?;
    let group = Some(RaftGroupProgress { leader: Some(host.name.clone()), has_quorum: true, unavailable: Vec::new() });
    Ok((progress.map(|progress| BatchProgress { group, ..progress }), has_leader))
}

/// Sends the batch's progress to `events` periodically, until the channel is closed or a replica that was the leader
/// loses its leadership.
async fn forward_status(replica: LegacyReplica, events: &mpsc::Sender<FollowEvent>) -> Result<(), ReplicaGroupError> {
    let LegacyReplica { host, mut connection, mut progress } = replica;
    if progress.is_none() {
        let mut summary = FollowerLogSummary::start(connection).await?;
        let mut next_report_at = Instant::now();
        while !events.is_closed() {
            summary.catch_up().await?;
            if Instant::now() >= next_report_at {
                let _ = events.send(FollowEvent::Status(Box::new(summary.progress()))).await;
                next_report_at = Instant::now() + STATUS_INTERVAL;
            }
        }
        return Ok(());
    }
    while let Some(current_progress) = progress
        && events.send(FollowEvent::Status(Box::new(current_progress))).await.is_ok()
    {
        sleep(STATUS_INTERVAL).await;
        (progress, _) = query_replica(&mut connection, &host).await?;
    }
    Ok(())
}

async fn receive_event(connection: &mut DaemonConnection) -> Result<FollowEvent, ReplicaGroupError> {
    loop {
        match wire::receive(&mut *connection.link.reader, LOG_STREAM_TIMEOUT).await? {
            LegacyFollowMessage::Record(bytes) => {
                let (header, body) = decode_record(&bytes.into()).map_err(io::Error::other)?;
                return Ok(FollowEvent::Record(header, body));
            }
            LegacyFollowMessage::UpToDate => return Ok(FollowEvent::UpToDate),
            LegacyFollowMessage::Notification(bytes) => {
                if let Ok(notification) = codec::decode_large(&bytes) {
                    return Ok(FollowEvent::Notification(notification));
                }
            }
        }
    }
}

/// Computes the progress from a follower's log. Reading the log downloads all results, so this is only a last resort.
struct FollowerLogSummary {
    connection: DaemonConnection,
    history: BatchHistory,
}

impl FollowerLogSummary {
    async fn start(mut connection: DaemonConnection) -> Result<Self, ReplicaGroupError> {
        let state: protocol::LegacyInitialState = connection.call(&LegacyCall::InitialState).await?;
        let mut history = BatchHistory::default();
        journal::read(&state.journal, |entry, _| history.apply(entry)).map_err(io::Error::other)?;
        wire::send(&mut *connection.link.writer, &LegacyCall::Follow { from: 0 }).await?;
        Ok(Self { connection, history })
    }

    /// Reads the log until the follower reports that it has sent all committed records.
    async fn catch_up(&mut self) -> Result<&Self, ReplicaGroupError> {
        loop {
            match receive_event(&mut self.connection).await? {
                FollowEvent::Record(RecordHeader::Entries(entries), _) => {
                    for entry in entries {
                        self.history.apply(entry);
                    }
                }
                FollowEvent::UpToDate => return Ok(self),
                _ => {}
            }
        }
    }

    fn progress(&self) -> BatchProgress {
        let group = Some(RaftGroupProgress { has_quorum: true, ..RaftGroupProgress::default() });
        BatchProgress { workers: Vec::new(), group, ..self.history.progress() }
    }
}
