//! The client for the Raft group of a detached batch. It finds the group's leader, or explains why there is none.

mod download_meter;
mod idle_connections;
mod log_stream;
mod old_batch;
mod result_stream;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Host;
use titan_launch::Transport;
use titan_launch::deadline::LaunchDeadline;
use titan_launch::pacer::ConnectionPacer;
use titan_platform::sync::lock;
use titan_store::detached::DetachRecord;
use titan_store::progress::{BatchProgress, RaftGroupProgress};
use titan_store::request::{BatchRequest, BatchResponse};
use titan_system::boxed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::replicas::{InitialBatchState, ReplicaDiagnostics, ReplicaGroupError, explain_stall};
use super::wait::ResponseWaiter;
use crate::connection::{BATCH_ALIAS_PREFIX, CallError, DaemonConnection, DaemonConnector, daemon_name};
use crate::membership::Membership;
use crate::protocol::{DaemonCall, DaemonReply, ReplicaStatus, RequestOutcome};
use crate::transfer::UploadEntry;
use crate::wire;
use idle_connections::IdleConnections;
pub use old_batch::OldBatchState;

/// How long to wait for the remaining replicas once the leader has responded.
const GRACE_PERIOD_AFTER_LEADER_REPLY: Duration = Duration::from_millis(250);
/// How long to wait for the remaining replicas once a follower has responded.
const GRACE_PERIOD_AFTER_FOLLOWER_REPLY: Duration = Duration::from_secs(2);
/// How long to tolerate a missing leader, because an election may be in progress or the daemons may have just
/// restarted.
const ELECTION_GRACE_PERIOD: Duration = Duration::from_secs(6);
/// Interval at which the client checks for a new leader while it waits for a response.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a used connection has to respond before a new one is tried. A follower may wait 2 s for its leader.
const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Minimum time between two attempts to restart a daemon.
const RESTART_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct RaftGroup {
    detach_record: DetachRecord,
    connector: DaemonConnector,
    /// For each host, the background task that restarts the host's daemon. A task outlives the call of
    /// [`Self::poll_replicas`] that spawned it, because that call does not wait for slow logins.
    restart_tasks: Mutex<BTreeMap<String, JoinSet<()>>>,
    restart_pacer: Arc<ConnectionPacer>,
    /// Whether this client has cancelled an old batch, whose agents no manager stops.
    has_cancelled_old_batch: AtomicBool,
    idle_connections: IdleConnections,
}

/// The responses from polling all replicas for their status.
struct PollResponses {
    /// The most up-to-date replica among those that responded.
    best_replica: Option<(DaemonConnection, ReplicaStatus)>,
    /// The error of each host that failed to respond, or whose replica has withdrawn from the group.
    host_errors: BTreeMap<String, String>,
}

/// Whether a host has its replica of the batch.
pub(super) enum ReplicaPresence {
    Present,
    Empty,
    /// The host did not respond. Contains the error.
    Unknown(String),
}

impl RaftGroup {
    pub(super) fn new(transport: &Arc<dyn Transport>, detach_record: &DetachRecord) -> Result<Self, Error> {
        let connector = DaemonConnector::new(transport, detach_record.hosts().cloned().collect(), &detach_record.ssh)?;
        Ok(Self {
            detach_record: detach_record.clone(),
            connector,
            restart_tasks: Mutex::default(),
            restart_pacer: Arc::new(ConnectionPacer::for_launches()),
            has_cancelled_old_batch: AtomicBool::new(false),
            idle_connections: IdleConnections::default(),
        })
    }

    /// Returns the name of the daemon on `host`. If another machine started the batch, its secret is unknown, so the
    /// daemon is addressed by batch ID.
    fn daemon_name_for(&self, host: &Host) -> String {
        match &self.detach_record.adopted_id {
            Some(batch_id) => format!("{BATCH_ALIAS_PREFIX}{batch_id}"),
            None => daemon_name(self.detach_record.secret, &host.name),
        }
    }

    /// Calls several hosts concurrently. Returns each host's name and reply, in the order of `hosts`.
    async fn call_each<'h, T>(
        &self,
        hosts: impl Iterator<Item = &'h Host>,
        call: &DaemonCall,
    ) -> Vec<(String, Result<T, ReplicaGroupError>)>
    where
        T: serde::de::DeserializeOwned + Send + 'static,
    {
        let mut calls = JoinSet::new();
        for (index, host) in hosts.enumerate() {
            let connector = self.connector.clone();
            let daemon_name = self.daemon_name_for(host);
            let host = host.clone();
            let call = call.clone();
            calls.spawn(async move {
                (index, (host.name.clone(), connector.call(&host, &daemon_name, &call).await.map_err(Into::into)))
            });
        }
        calls.join_all().await.into_iter().collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Restarts the daemons of hosts that have rebooted. Each restart runs in the background and retries until it
    /// succeeds.
    fn restart_daemons(&self) {
        let mut restart_tasks = lock(&self.restart_tasks);
        for host in self.detach_record.hosts() {
            let restart_task = restart_tasks.entry(host.name.clone()).or_default();
            if restart_task.is_empty() || restart_task.try_join_next().is_some() {
                let connector = self.connector.clone();
                let daemon_name = self.daemon_name_for(host);
                let host = host.clone();
                let pacer = Arc::clone(&self.restart_pacer);
                restart_task.spawn(boxed(async move {
                    loop {
                        let permit = pacer.acquire().await;
                        let is_up = connector.call::<bool>(&host, &daemon_name, &DaemonCall::Start).await.is_ok();
                        drop(permit);
                        // Sleep even after a success, so that no new restart task is spawned within the interval.
                        sleep(RESTART_INTERVAL).await;
                        if is_up {
                            return;
                        }
                    }
                }));
            }
        }
    }

    /// Queries all replicas concurrently. Returns a connection to the most up-to-date replica, the status of that
    /// replica, and the error of each host that failed.
    async fn poll_replicas(
        &self,
    ) -> Result<(DaemonConnection, ReplicaStatus, BTreeMap<String, String>), ReplicaGroupError> {
        let mut calls = JoinSet::new();
        for host in &self.detach_record.replicas {
            let connector = self.connector.clone();
            let daemon_name = self.daemon_name_for(host);
            let host = host.clone();
            let idle_connection = self.idle_connections.take(&host.name);
            calls.spawn(async move { (query_host(&connector, &host, &daemon_name, idle_connection).await, host.name) });
        }
        let mut responses = PollResponses { best_replica: None, host_errors: BTreeMap::new() };
        let mut should_announce_handover = false;
        let mut no_batch_count = 0;
        let mut deadline = LaunchDeadline::after(self.detach_record.ssh.start_timeout * 2);
        while let Ok(Some(Ok((response, host)))) = deadline.run(calls.join_next()).await {
            match response {
                Ok((connection, status, was_unaware_of_handover)) => {
                    should_announce_handover |= was_unaware_of_handover;
                    // Time spent at password prompts normally extends the deadline. Once the leader has responded, use
                    // a fixed deadline instead.
                    let grace_deadline = if is_leader(&status) {
                        LaunchDeadline::fixed(GRACE_PERIOD_AFTER_LEADER_REPLY)
                    } else {
                        LaunchDeadline::after(GRACE_PERIOD_AFTER_FOLLOWER_REPLY)
                    };
                    deadline = deadline.min(grace_deadline);
                    if let Some(spare_connection) = responses.add(connection, status) {
                        self.idle_connections.insert(spare_connection);
                    }
                }
                Err(error) => {
                    no_batch_count += usize::from(error.is_no_batch());
                    responses.host_errors.insert(host, error.to_string());
                }
            }
        }
        if should_announce_handover {
            // The client that handed the batch over to the hosts must have been killed before it notified the daemons.
            // `query_replica` notifies only replicas, so notify the other daemons here. For a daemon that is already
            // running, `Start` only announces that the handover is committed.
            let _ = timeout(
                ELECTION_GRACE_PERIOD,
                self.call_each::<bool>(self.detach_record.workers.iter(), &DaemonCall::Start),
            )
            .await;
        }
        let PollResponses { best_replica, host_errors } = responses;
        if !calls.is_empty() && best_replica.as_ref().is_none_or(|(_, status)| status.leader.is_none()) {
            self.restart_daemons();
        }
        match best_replica {
            Some((connection, status)) => Ok((connection, status, host_errors)),
            None if no_batch_count == self.detach_record.replicas.len() => Err(ReplicaGroupError::BatchRemoved),
            None if host_errors.is_empty() => Err(ReplicaGroupError::NoResponse),
            None => Err(ReplicaGroupError::AllFailed(host_errors.into_iter().collect())),
        }
    }

    /// Returns the leader's progress report. If none arrives within the election grace period, returns the progress
    /// that a replica computes from its log.
    pub(super) async fn status(&self) -> Result<BatchProgress, ReplicaGroupError> {
        let deadline = Instant::now() + ELECTION_GRACE_PERIOD;
        loop {
            let (mut connection, status, host_errors) = self.poll_replicas().await?;
            if let Some(progress) = leader_progress(&status, &host_errors) {
                self.idle_connections.insert(connection);
                return Ok(progress);
            }
            if Instant::now() >= deadline {
                let summary_json: Vec<u8> = connection.call(&DaemonCall::Summarize).await?;
                let progress: BatchProgress = serde_json::from_slice(&summary_json).map_err(io::Error::other)?;
                let group = group_progress(&status, &host_errors);
                let blocked_reason =
                    progress.end_marker.is_none().then(|| explain_stall(&group, status.replicas.len()).into());
                return Ok(BatchProgress {
                    workers: Vec::new(),
                    wait_reasons: blocked_reason.iter().cloned().collect(),
                    blocked_reason,
                    group: Some(group),
                    ..progress
                });
            }
            self.idle_connections.insert(connection);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Asks each replica's host whether it has the batch, and waits for all of them.
    pub(super) async fn find_replicas(&self) -> Vec<(String, ReplicaPresence)> {
        let replies = self.call_each::<bool>(self.detach_record.replicas.iter(), &DaemonCall::Start).await;
        let presence = |reply| match reply {
            Ok(_) => ReplicaPresence::Present,
            Err(ReplicaGroupError::Call(error)) if error.is_no_batch() => ReplicaPresence::Empty,
            Err(error) => ReplicaPresence::Unknown(error.to_string()),
        };
        replies.into_iter().map(|(host, reply)| (host, presence(reply))).collect()
    }

    /// Returns true if the group has a leader, or a replica has the batch's final state.
    pub(super) async fn is_working(&self) -> bool {
        let has_leader = |progress: &BatchProgress| {
            progress.group.as_ref().is_some_and(|group| group.has_quorum && group.leader.is_some())
        };
        if let Ok(Some(state)) = self.old_batch_state().await {
            return state != OldBatchState::Stopped;
        }
        self.status().await.is_ok_and(|progress| progress.end_marker.is_some() || has_leader(&progress))
    }

    /// Waits until a leader has recovered the batch, then returns the batch's membership.
    pub(super) async fn membership(&self) -> Result<Membership, ReplicaGroupError> {
        self.status().await?;
        let (mut connection, status, _) = self.poll_replicas().await?;
        if status.old.is_some() {
            return Err(ReplicaGroupError::OldBatch);
        }
        Ok(connection.call(&DaemonCall::Membership).await?)
    }

    /// Polls until another replica becomes the leader. Polling is necessary because a leader that is frozen or
    /// partitioned does not close its connections.
    async fn wait_for_new_leader(&self, old_status: &ReplicaStatus) {
        loop {
            sleep(LEADER_CHECK_INTERVAL).await;
            if self
                .poll_replicas()
                .await
                .is_ok_and(|(_, new_status, _)| new_status.leader.is_some() && new_status.leader != old_status.leader)
            {
                return;
            }
        }
    }

    /// Uploads `files`, sends `request`, and waits until the leader has committed or rejected it.
    pub(super) async fn request(
        &self,
        request: &BatchRequest,
        files: &[UploadEntry],
        waiter: &ResponseWaiter<'_>,
    ) -> Result<BatchResponse, ReplicaGroupError> {
        let call = DaemonCall::Request(serde_json::to_vec(request).map_err(io::Error::other)?);
        let mut quorum_seen_at = Instant::now();
        // A later leader may have been down during the upload.
        let mut leader_with_files = None;
        loop {
            let (mut connection, status, host_errors) = self.poll_replicas().await?;
            if let Some(old) = status.old {
                return self.answer_for_old_batch(request, old, &status).await;
            }
            let group = group_progress(&status, &host_errors);
            // A follower fetches the progress report from the leader for each status query, so a report proves that
            // the leader is responsive. Without this check, the request could wait in the socket of a suspended
            // leader.
            if status.leader.is_some() && status.progress_json.is_some() {
                let needs_upload = !files.is_empty() && leader_with_files != status.leader;
                if needs_upload {
                    self.connector.pace(&mut connection).await?;
                }
                let link = &mut connection.link;
                let mut stream = waiter.monitor(tokio::io::join(&mut *link.reader, &mut *link.writer));
                if needs_upload {
                    self.connector.upload(&mut stream, files, drop).await?;
                    leader_with_files.clone_from(&status.leader);
                }
                waiter.record_send();
                let reply = async {
                    wire::send(&mut stream, &call).await?;
                    wire::receive::<DaemonReply<RequestOutcome>>(&mut stream, wire::STALL_TIMEOUT).await
                };
                let reply = tokio::select! {
                    reply = reply => reply.ok(),
                    () = self.wait_for_new_leader(&status) => None,
                };
                if let Some(Ok(RequestOutcome::Responded(response))) = reply {
                    self.idle_connections.insert(connection);
                    return Ok(response);
                }
            } else {
                waiter.set_stall_reason(explain_stall(&group, status.replicas.len()));
            }
            if group.has_quorum {
                quorum_seen_at = Instant::now();
            }
            if quorum_seen_at.elapsed() > ELECTION_GRACE_PERIOD {
                return Err(ReplicaGroupError::NoQuorum { group, replica_count: status.replicas.len() });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the state of the batch at the time when it was detached.
    pub(super) async fn initial_state(&self) -> Result<InitialBatchState, ReplicaGroupError> {
        let host = &self.detach_record.replicas[0];
        let mut connection = self.connector.connect(host, &self.daemon_name_for(host)).await?;
        let batch_id: String = connection.call(&DaemonCall::InitialState).await?;
        let specification = wire::receive_chunked(&mut *connection.link.reader).await?;
        let journal = wire::receive_chunked(&mut *connection.link.reader).await?;
        InitialBatchState::parse(&batch_id, &specification, journal)
    }

    /// Downloads the checkpoints of the tasks that have not completed into a new directory.
    pub(super) async fn download_checkpoints(&self, directory: &Path) -> Result<(), ReplicaGroupError> {
        let (mut connection, _, _) = self.poll_replicas().await?;
        self.connector.pace(&mut connection).await?;
        Ok(connection.download(&DaemonCall::Checkpoints, directory).await?)
    }

    /// Returns the diagnostic log of each replica.
    pub(super) async fn diagnostics(&self) -> Vec<ReplicaDiagnostics> {
        self.call_each(self.detach_record.replicas.iter(), &DaemonCall::Diagnostics).await
    }

    /// Removes the batch from all hosts. Returns the hosts that could not be reached.
    pub(super) async fn remove(&self) -> Vec<String> {
        let mut remaining_hosts: Vec<&Host> = self.detach_record.hosts().collect();
        // Let one replica forward the removal. This saves logins, and covers hosts that this machine cannot reach.
        let connection = match self.idle_connections.take_any() {
            Some(connection) => Some(connection),
            None => self.poll_replicas().await.ok().map(|(connection, ..)| connection),
        };
        if let Some(mut connection) = connection
            && let Ok(removed_hosts) = connection.call::<Vec<String>>(&DaemonCall::RemoveAll).await
        {
            remaining_hosts.retain(|host| !removed_hosts.contains(&host.name));
        }
        let replies = self.call_each::<()>(remaining_hosts.into_iter(), &DaemonCall::Remove).await;
        replies.into_iter().filter_map(|(host, reply)| reply.is_err().then_some(host)).collect()
    }
}

impl PollResponses {
    /// Records a response. Returns a connection that is no longer the best one, if any.
    fn add(&mut self, connection: DaemonConnection, status: ReplicaStatus) -> Option<DaemonConnection> {
        self.host_errors.extend(status.error.clone().map(|error| (status.host.clone(), error)));
        let rank = |status: &ReplicaStatus| {
            let reachable_count = status.replicas.len().saturating_sub(status.unreachable_replicas.len());
            (
                status.old.and_then(old_batch::final_rank),
                is_leader(status),
                status.progress_json.is_some(),
                status.leader.is_some(),
                status.committed_records,
                status.error.is_none(),
                reachable_count,
            )
        };
        if self.best_replica.as_ref().is_some_and(|(_, best)| rank(&status) <= rank(best)) {
            return Some(connection);
        }
        self.best_replica.replace((connection, status)).map(|(previous_connection, _)| previous_connection)
    }
}

/// Calls [`query_replica`] on `idle_connection`, or else on a new one.
async fn query_host(
    connector: &DaemonConnector,
    host: &Host,
    daemon_name: &str,
    idle_connection: Option<DaemonConnection>,
) -> Result<(DaemonConnection, ReplicaStatus, bool), CallError> {
    if let Some(connection) = idle_connection
        && let Ok(Ok(response)) = timeout(IDLE_CONNECTION_TIMEOUT, query_replica(connection)).await
    {
        return Ok(response);
    }
    query_replica(connector.connect(host, daemon_name).await?).await
}

/// Notifies one replica that the handover of the batch to its hosts is committed, which starts the replica if
/// necessary. Then queries its status. The returned flag is `true` if the replica had not been notified before.
async fn query_replica(mut connection: DaemonConnection) -> Result<(DaemonConnection, ReplicaStatus, bool), CallError> {
    connection.send_call(&DaemonCall::Start).await?;
    connection.send_call(&DaemonCall::Describe).await?;
    let was_unaware_of_handover = connection.receive_reply().await?;
    let status = connection.receive_reply().await?;
    Ok((connection, status, was_unaware_of_handover))
}

fn is_leader(status: &ReplicaStatus) -> bool {
    status.leader.as_ref() == Some(&status.host)
}

/// Returns the leader's progress report, if there is one.
fn leader_progress(status: &ReplicaStatus, host_errors: &BTreeMap<String, String>) -> Option<BatchProgress> {
    let progress: BatchProgress = serde_json::from_slice(status.progress_json.as_ref()?).ok()?;
    if let Some(old) = status.old {
        return Some(old_batch::describe(progress, old, group_progress(status, host_errors)));
    }
    Some(BatchProgress {
        group: Some(RaftGroupProgress { has_quorum: true, ..group_progress(status, host_errors) }),
        ..progress
    })
}

/// Builds the state of the group from one replica's status and from the `host_errors` that the client has collected.
fn group_progress(status: &ReplicaStatus, host_errors: &BTreeMap<String, String>) -> RaftGroupProgress {
    let unavailability_reason =
        |host: &String| match (status.unreachable_replicas.contains(host), host_errors.get(host)) {
            (true, None) => Some(format!("not reachable from {}", status.host)),
            (_, error) if *host == status.host => status.error.clone().or(error.cloned()),
            (_, error) => error.cloned(),
        };
    let unavailable: Vec<(String, String)> =
        status.replicas.iter().filter_map(|host| Some((host.clone(), unavailability_reason(host)?))).collect();
    RaftGroupProgress {
        leader: status.leader.clone(),
        has_quorum: unavailable.len() * 2 < status.replicas.len(),
        unavailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of replica `a`. Each letter in the arguments is a host name.
    fn replica_status(replicas: &str, unreachable_replicas: &str) -> ReplicaStatus {
        let [replicas, unreachable_replicas] =
            [replicas, unreachable_replicas].map(|hosts| hosts.chars().map(String::from).collect());
        ReplicaStatus {
            host: "a".to_owned(),
            replicas,
            leader: None,
            committed_records: 0,
            error: None,
            unreachable_replicas,
            progress_json: None,
            old: None,
        }
    }

    fn explanation(status: &ReplicaStatus, host_errors: &[(&str, &str)]) -> String {
        let host_errors = host_errors.iter().map(|(host, error)| ((*host).to_owned(), (*error).to_owned())).collect();
        explain_stall(&group_progress(status, &host_errors), status.replicas.len())
    }

    #[test]
    fn quorum_requires_strict_majority() {
        let has_quorum =
            |replicas, unreachable| group_progress(&replica_status(replicas, unreachable), &BTreeMap::new()).has_quorum;
        assert!(has_quorum("a", "") && has_quorum("abc", "c") && has_quorum("abcde", "de"));
        assert!(!has_quorum("ab", "b") && !has_quorum("abc", "bc") && !has_quorum("abcde", "cde"));
    }

    #[test]
    fn lost_quorum_lists_missing_replicas_with_reasons() {
        assert_eq!(
            explanation(&replica_status("abc", "bc"), &[("c", "connection refused")]),
            "no quorum: the batch is paused until 2 of its 3 manager replicas are up; missing: b (not reachable from a), \
             c (connection refused)"
        );
    }

    #[test]
    fn withdrawn_replica_counts_as_missing() {
        let withdrawn = ReplicaStatus { error: Some("disk full".to_owned()), ..replica_status("a", "") };
        assert!(explanation(&withdrawn, &[]).ends_with("is up; missing: a (disk full)"));
    }

    #[test]
    fn stall_with_quorum_is_explained_by_election_or_recovery() {
        assert_eq!(explanation(&replica_status("abc", "c"), &[]), "the manager replicas are electing a leader");
        let with_leader = ReplicaStatus { leader: Some("b".to_owned()), ..replica_status("abc", "c") };
        assert_eq!(explanation(&with_leader, &[]), "the new leader, b, is recovering the batch");
    }
}
