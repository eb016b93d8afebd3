//! Talks to the Raft group of a detached batch: finds its leader, or explains why it has none.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::cluster::Host;
use titan_engine::driver::notification::Notification;
use titan_launch::Transport;
use titan_launch::prompt::Deadline;
use titan_platform::sync::lock;
use titan_proto::codec;
use titan_store::detached::Detached;
use titan_store::live::{Live, LiveGroup};
use titan_store::request::{Request, Response};
use titan_store::system::{BoxFuture, boxed};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::replicas::{Item, ManagerLog, Origin, Replicas, Unavailable, explain};
use super::wait::Wait;
use crate::connection::{BY_BATCH_PREFIX, CallError, Connection, Connector, daemon_name, upload};
use crate::membership::Membership;
use crate::protocol::{Call, Followed, NO_BATCH, Outcome, ReplicaStatus, Reply};
use crate::record::Record;
use crate::transfer::Source;
use crate::wire;

/// Time that the other replicas get to answer after the leader has, and after another replica has.
const GRACE_AFTER_LEADER: Duration = Duration::from_millis(250);
const GRACE_AFTER_FOLLOWER: Duration = Duration::from_secs(2);
/// Time for which a missing leader may be explained by an election, or by daemons that have only just restarted.
const ELECTION_PATIENCE: Duration = Duration::from_secs(6);
/// Interval at which a request without a response checks for a new leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Silence after which a download chooses another replica.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between two attempts to restart a daemon.
const RESTART_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct RaftGroup {
    detached: Detached,
    connector: Connector,
    /// The attempt to restart the daemon of each host. It outlives a poll, which does not wait for slow logins.
    restarts: Mutex<SortedMap<String, JoinSet<()>>>,
}

/// The answers of all replicas to one question about their status.
struct Poll {
    /// The replica that knows most, if any has answered.
    best: Option<(Connection, ReplicaStatus)>,
    /// Why hosts did not answer, or have withdrawn.
    problems: SortedMap<String, String>,
}

impl RaftGroup {
    pub(super) fn new(transport: &Arc<dyn Transport>, detached: &Detached) -> Result<Self, Error> {
        let connector = Connector::new(transport, detached.hosts().cloned().collect(), &detached.ssh)?;
        Ok(Self { detached: detached.clone(), connector, restarts: Mutex::default() })
    }

    fn name(&self, host: &Host) -> String {
        match &self.detached.adopted {
            Some(id) => format!("{BY_BATCH_PREFIX}{id}"),
            None => daemon_name(self.detached.secret, &host.name),
        }
    }

    /// Makes a call on several hosts at once, and returns each host's name and reply, in order.
    async fn call_each<'h, T>(
        &self,
        hosts: impl Iterator<Item = &'h Host>,
        call: &Call,
    ) -> Vec<(String, Result<T, Unavailable>)>
    where
        T: serde::de::DeserializeOwned + Send + 'static,
    {
        let mut calls = JoinSet::new();
        for (index, host) in hosts.enumerate() {
            let connector = self.connector.clone();
            let name = self.name(host);
            let host = host.clone();
            let call = call.clone();
            calls.spawn(async move {
                (index, (host.name.clone(), connector.call(&host, &name, &call).await.map_err(Into::into)))
            });
        }
        calls.join_all().await.into_iter().collect::<SortedMap<_, _>>().into_values().collect()
    }

    /// Starts the daemons of hosts that have rebooted, in the background and for as long as it takes.
    fn restart_daemons(&self) {
        let mut restarts = lock(&self.restarts);
        for host in self.detached.hosts() {
            let restart = restarts.entry(host.name.clone()).or_default();
            if restart.is_empty() || restart.try_join_next().is_some() {
                let connector = self.connector.clone();
                let name = self.name(host);
                let host = host.clone();
                restart.spawn(boxed(async move {
                    loop {
                        let is_up = connector.call::<bool>(&host, &name, &Call::Start).await.is_ok();
                        sleep(RESTART_INTERVAL).await;
                        if is_up {
                            return;
                        }
                    }
                }));
            }
        }
    }

    async fn poll(&self) -> Result<(Connection, ReplicaStatus, SortedMap<String, String>), Unavailable> {
        let mut calls = JoinSet::new();
        for host in &self.detached.replicas {
            let connector = self.connector.clone();
            let name = self.name(host);
            let host = host.clone();
            calls.spawn(async move { (describe(&connector, &host, &name).await, host.name) });
        }
        let mut poll = Poll { best: None, problems: SortedMap::new() };
        let mut needs_start = false;
        let mut deadline = Deadline::after(self.detached.ssh.start_timeout * 2);
        while let Ok(Some(Ok((answer, host)))) = deadline.run(calls.join_next()).await {
            match answer {
                Ok((connection, status, was_staged)) => {
                    needs_start |= was_staged;
                    // Once the leader has answered, another password is not worth waiting for.
                    deadline = deadline.min(match is_leader(&status) {
                        true => Deadline::fixed(GRACE_AFTER_LEADER),
                        false => Deadline::after(GRACE_AFTER_FOLLOWER),
                    });
                    poll.add(connection, status);
                }
                Err(problem) => drop(poll.problems.insert(host, problem.to_string())),
            }
        }
        if needs_start {
            // The client that committed the handover was killed before it could say so.
            let _ =
                timeout(ELECTION_PATIENCE, self.call_each::<bool>(self.detached.workers.iter(), &Call::Start)).await;
        }
        let Poll { best, problems } = poll;
        if !calls.is_empty() && best.as_ref().is_none_or(|(_, status)| status.leader.is_none()) {
            self.restart_daemons();
        }
        match best {
            Some((connection, status)) => Ok((connection, status, problems)),
            None if problems.values().filter(|problem| problem.contains(NO_BATCH)).count()
                == self.detached.replicas.len() =>
            {
                Err(Unavailable::Gone)
            }
            None if problems.is_empty() => Err(Unavailable::NoResponse),
            None => Err(Unavailable::AllFailed(problems.into_iter().collect())),
        }
    }

    async fn current_status(&self) -> Result<Live, Unavailable> {
        let deadline = Instant::now() + ELECTION_PATIENCE;
        loop {
            let (mut connection, status, problems) = self.poll().await?;
            if let Some(live) = reported(&status, &problems) {
                return Ok(live);
            }
            if Instant::now() >= deadline {
                let summary: Vec<u8> = connection.call(&Call::Summarize).await?;
                let live: Live = serde_json::from_slice(&summary).map_err(io::Error::other)?;
                let group = group_of(&status, &problems);
                let blocked = live.end.is_none().then(|| explain(&group, status.replicas.len()));
                return Ok(Live {
                    workers: Vec::new(),
                    waits: blocked.iter().cloned().collect(),
                    blocked,
                    group: Some(group),
                    ..live
                });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the daemons of the batch, once a leader has recovered it.
    pub(super) async fn membership(&self) -> Result<Membership, Unavailable> {
        self.current_status().await?;
        Ok(self.poll().await?.0.call(&Call::Members).await?)
    }

    /// A leader that is frozen or cut off does not close its connections.
    async fn wait_for_new_leader(&self, before: &ReplicaStatus) {
        loop {
            sleep(LEADER_CHECK_INTERVAL).await;
            if self.poll().await.is_ok_and(|(_, now, _)| now.leader.is_some() && now.leader != before.leader) {
                return;
            }
        }
    }

    async fn stream(&self, from: u64, items: &mpsc::Sender<Item>) -> Result<(), Unavailable> {
        let (Connection { mut link }, first, problems) = self.poll().await?;
        wire::send(&mut *link.writer, &Call::Follow { from }).await?;
        let mut had_leader_at = Instant::now();
        let mut has_received = false;
        loop {
            let followed = match wire::receive(&mut *link.reader, FOLLOW_TIMEOUT).await {
                Ok(followed) => followed,
                // One replica has failed. The next poll shows whether the others can be reached.
                Err(error) if has_received && error.kind() != io::ErrorKind::InvalidData => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            has_received = true;
            let item = match followed {
                Followed::Record { header, body } => {
                    Item::Record(Record::decode(&header).map_err(io::Error::other)?, body)
                }
                Followed::UpToDate => Item::UpToDate,
                Followed::Notification(bytes) => match codec::decode_long(&bytes) {
                    Ok(notification) => Item::Notification(notification),
                    Err(_) => continue,
                },
                // Only the leader has notifications, and only it is sure to have all committed records.
                Followed::Status(status)
                    if status.leader.is_some() && status.leader != first.leader && !is_leader(&status) =>
                {
                    return Ok(());
                }
                Followed::Status(status) => match reported(&status, &SortedMap::new()) {
                    Some(live) => {
                        had_leader_at = Instant::now();
                        Item::Status(Box::new(live))
                    }
                    None if had_leader_at.elapsed() < ELECTION_PATIENCE / 2 => continue,
                    None => {
                        // This replica may be the only one that is cut off, which only a new poll can show.
                        let group = group_of(&status, &problems);
                        if first.leader.is_none() && !group.has_quorum {
                            let reason = explain(&group, status.replicas.len());
                            let _ = items.send(Item::Notification(Notification::Blocked { reason })).await;
                        }
                        return Ok(());
                    }
                },
            };
            if items.send(item).await.is_err() {
                return Ok(());
            }
        }
    }
}

impl Replicas for RaftGroup {
    fn status(&self) -> BoxFuture<'_, Result<Live, Unavailable>> {
        Box::pin(self.current_status())
    }

    fn request<'a>(
        &'a self,
        request: &'a Request,
        mut files: &'a [Source],
        wait: &'a Wait<'_>,
    ) -> BoxFuture<'a, Result<Response, Unavailable>> {
        Box::pin(async move {
            let call = Call::Request(serde_json::to_vec(request).map_err(io::Error::other)?);
            let mut had_quorum_at = Instant::now();
            loop {
                let (Connection { mut link }, status, problems) = self.poll().await?;
                let group = group_of(&status, &problems);
                // Only a leader that has just responded has a progress report.
                if status.leader.is_some() && status.live.is_some() {
                    let mut stream = wait.monitor(tokio::io::join(&mut *link.reader, &mut *link.writer));
                    if !files.is_empty() {
                        upload(&mut stream, std::mem::take(&mut files)).await?;
                    }
                    wait.record_send();
                    let reply = async {
                        wire::send(&mut stream, &call).await?;
                        wire::receive::<Reply<Outcome>>(&mut stream, wire::STALL_TIMEOUT).await
                    };
                    tokio::select! {
                        reply = reply => if let Ok(Ok(Outcome::Responded(response))) = reply {
                            return Ok(response);
                        },
                        () = self.wait_for_new_leader(&status) => {}
                    }
                } else {
                    wait.record_cause(explain(&group, status.replicas.len()));
                }
                if group.has_quorum {
                    had_quorum_at = Instant::now();
                }
                if had_quorum_at.elapsed() > ELECTION_PATIENCE {
                    return Err(Unavailable::NoQuorum { group, replicas: status.replicas.len() });
                }
                sleep(RETRY_DELAY).await;
            }
        })
    }

    fn follow(&self, from: u64, items: mpsc::Sender<Item>) -> BoxFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move {
            self.restart_daemons();
            self.stream(from, &items).await
        })
    }

    fn origin(&self) -> BoxFuture<'_, Result<Origin, Unavailable>> {
        Box::pin(async {
            let host = &self.detached.replicas[0];
            let mut connection = self.connector.connect(host, &self.name(host)).await?;
            let id: String = connection.call(&Call::Origin).await?;
            let specification = wire::receive_long(&mut *connection.link.reader).await?;
            let journal = wire::receive_long(&mut *connection.link.reader).await?;
            Origin::parse(&id, &specification, journal)
        })
    }

    fn checkpoints<'a>(&'a self, directory: &'a Path) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move {
            let (mut connection, _, _) = self.poll().await?;
            Ok(connection.download(&Call::Checkpoints, directory).await?)
        })
    }

    fn diagnostics(&self) -> BoxFuture<'_, Vec<ManagerLog>> {
        Box::pin(self.call_each(self.detached.replicas.iter(), &Call::Diagnostics))
    }

    fn remove(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let mut remaining: Vec<&Host> = self.detached.hosts().collect();
            // One replica tells the others, which saves logins and reaches hosts that this machine cannot.
            if let Ok((mut connection, ..)) = self.poll().await
                && let Ok(removed) = connection.call::<Vec<String>>(&Call::RemoveAll).await
            {
                remaining.retain(|host| !removed.contains(&host.name));
            }
            let replies = self.call_each::<()>(remaining.into_iter(), &Call::Remove).await;
            replies.into_iter().filter_map(|(host, reply)| reply.is_err().then_some(host)).collect()
        })
    }
}

impl Poll {
    fn add(&mut self, connection: Connection, status: ReplicaStatus) {
        self.problems.extend(status.error.clone().map(|error| (status.host.clone(), error)));
        let rank = |status: &ReplicaStatus| {
            let reached = status.replicas.len().saturating_sub(status.unreachable.len());
            (
                is_leader(status),
                status.live.is_some(),
                status.leader.is_some(),
                status.committed,
                status.error.is_none(),
                reached,
            )
        };
        if self.best.as_ref().is_none_or(|(_, best)| rank(&status) > rank(best)) {
            self.best = Some((connection, status));
        }
    }
}

/// Asks one replica. Also returns whether it had yet to learn that the handover was committed.
async fn describe(
    connector: &Connector,
    host: &Host,
    name: &str,
) -> Result<(Connection, ReplicaStatus, bool), CallError> {
    let mut connection = connector.connect(host, name).await?;
    let was_staged = connection.call(&Call::Start).await?;
    let status = connection.call(&Call::Describe).await?;
    Ok((connection, status, was_staged))
}

fn is_leader(status: &ReplicaStatus) -> bool {
    status.leader.as_ref() == Some(&status.host)
}

/// Returns the leader's progress report, if there is one.
fn reported(status: &ReplicaStatus, problems: &SortedMap<String, String>) -> Option<Live> {
    let live: Live = serde_json::from_slice(status.live.as_ref()?).ok()?;
    Some(Live { group: Some(LiveGroup { has_quorum: true, ..group_of(status, problems) }), ..live })
}

/// Describes the group as one replica sees it. `problems` adds what the client has heard from or about the others.
fn group_of(status: &ReplicaStatus, problems: &SortedMap<String, String>) -> LiveGroup {
    let reason = |host: &String| match (status.unreachable.contains(host), problems.get(host)) {
        (true, None) => Some(format!("not reachable from {}", status.host)),
        (_, problem) if *host == status.host => status.error.clone().or(problem.cloned()),
        (_, problem) => problem.cloned(),
    };
    let missing: Vec<(String, String)> =
        status.replicas.iter().filter_map(|host| Some((host.clone(), reason(host)?))).collect();
    LiveGroup { leader: status.leader.clone(), has_quorum: missing.len() * 2 < status.replicas.len(), missing }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of replica `a`. Each letter is a host.
    fn status(replicas: &str, unreachable: &str) -> ReplicaStatus {
        let [replicas, unreachable] = [replicas, unreachable].map(|hosts| hosts.chars().map(String::from).collect());
        ReplicaStatus {
            host: "a".to_owned(),
            replicas,
            leader: None,
            committed: 0,
            error: None,
            unreachable,
            live: None,
        }
    }

    fn explanation(status: &ReplicaStatus, problems: &[(&str, &str)]) -> String {
        let problems = problems.iter().map(|(host, problem)| ((*host).to_owned(), (*problem).to_owned())).collect();
        explain(&group_of(status, &problems), status.replicas.len())
    }

    #[test]
    fn a_quorum_is_more_than_half_of_the_replicas() {
        let has_quorum = |replicas, unreachable| group_of(&status(replicas, unreachable), &SortedMap::new()).has_quorum;
        assert!(has_quorum("a", "") && has_quorum("abc", "c") && has_quorum("abcde", "de"));
        assert!(!has_quorum("ab", "b") && !has_quorum("abc", "bc") && !has_quorum("abcde", "cde"));
    }

    #[test]
    fn without_a_quorum_each_missing_replica_is_named_with_its_reason() {
        assert_eq!(
            explanation(&status("abc", "bc"), &[("c", "connection refused")]),
            "no quorum: the batch is paused until 2 of its 3 manager replicas are up; missing: b (not reachable from a), \
             c (connection refused)"
        );
    }

    #[test]
    fn a_replica_that_has_withdrawn_counts_as_missing() {
        let withdrawn = ReplicaStatus { error: Some("disk full".to_owned()), ..status("a", "") };
        assert!(explanation(&withdrawn, &[]).ends_with("is up; missing: a (disk full)"));
    }

    #[test]
    fn with_a_quorum_the_batch_waits_for_an_election_or_for_recovery() {
        assert_eq!(explanation(&status("abc", "c"), &[]), "the manager replicas are electing a leader");
        let led = ReplicaStatus { leader: Some("b".to_owned()), ..status("abc", "c") };
        assert_eq!(explanation(&led, &[]), "the new leader, b, is recovering the batch");
    }
}
