//! Talks to a batch that Titan 0.2.0 started, and that still runs on that release's processes.
//!
//! - This file: its manager replicas. They acknowledge a request before they commit it, and only their leader reports progress.
//! - [`protocol`]: their messages. [`local`]: requests to a local process.

mod local;
mod protocol;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::cluster::Host;
use titan_engine::driver::handshake::rendezvous_name;
use titan_launch::{LaunchError, Transport};
use titan_manager::journal;
use titan_proto::codec;
use titan_store::detached::Detached;
use titan_store::live::{Live, LiveGroup};
use titan_store::request::{Refusal, Request, Response};
use titan_store::system::BoxFuture;
use titan_store::view::History;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::replicas::{Item, ManagerLog, Origin, Replicas, Unavailable};
use super::wait::Wait;
use crate::connection::{CallError, Connection, Connector};
use crate::legacy_names::{BY_BATCH_PREFIX, NAME_PREFIX, REMOVAL_PREFIX};
use crate::protocol::{NO_BATCH, Reply};
use crate::record::Record;
use crate::transfer::{self, Source};
use crate::wire::{self, STALL_TIMEOUT};
pub(super) use local::request_locally;
use protocol::{Call, Followed, ReplicaStatus, decode_record};

/// Number of hexadecimal digits in a daemon's name.
const NAME_DIGITS: usize = 24;
/// Time for which a missing leader may be explained by an election, or by daemons that have only just restarted.
const ELECTION_PATIENCE: Duration = Duration::from_secs(8);
/// Time that the leader gets to answer after another replica has.
const GRACE_AFTER_FOLLOWER: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Silence after which a download chooses another replica.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct LegacyGroup {
    detached: Detached,
    connector: Connector,
}

/// The leader or, if this machine cannot reach it, a replica that can.
struct Contact {
    host: Host,
    connection: Connection,
    /// The progress report, if this is the leader.
    live: Option<Live>,
}

impl LegacyGroup {
    pub(super) fn new(transport: &Arc<dyn Transport>, detached: &Detached) -> Result<Self, Error> {
        let connector = Connector::new(transport, detached.hosts().cloned().collect(), &detached.ssh)?;
        Ok(Self { detached: detached.clone(), connector })
    }

    fn name(&self, host: &Host) -> String {
        match &self.detached.adopted {
            Some(id) => format!("{BY_BATCH_PREFIX}{id}"),
            None => format!("{NAME_PREFIX}{}", &rendezvous_name(self.detached.secret, &host.name)[..NAME_DIGITS]),
        }
    }

    async fn connect(&self, host: &Host) -> Result<Connection, LaunchError> {
        self.connector.connect(host, &self.name(host)).await
    }

    /// Makes a call on all hosts at once, and returns those on which it failed although they may have the batch.
    async fn call_all(&self, name_prefix: &str, call: fn() -> Call) -> Vec<String> {
        let mut calls = JoinSet::new();
        for host in self.detached.hosts().cloned() {
            let connector = self.connector.clone();
            let name = format!("{name_prefix}{}", self.name(&host));
            calls.spawn(async move {
                let Ok(mut connection) = connector.connect(&host, &name).await else { return Some(host.name) };
                let reply = connection.call::<()>(&call()).await;
                reply.is_err_and(|problem| !problem.to_string().contains(NO_BATCH)).then_some(host.name)
            });
        }
        calls.join_all().await.into_iter().flatten().collect()
    }

    async fn contact(&self) -> Result<Contact, Unavailable> {
        // A machine that has adopted the batch knows only one of its replicas.
        let accepts_follower = self.detached.adopted.is_some();
        let mut calls = JoinSet::new();
        for host in self.detached.replicas.iter().cloned() {
            let connector = self.connector.clone();
            let name = self.name(&host);
            calls.spawn(async move {
                (host.name.clone(), wait_for_leader(&connector, host, &name, accepts_follower).await)
            });
        }
        let mut follower = None;
        let mut problems = SortedMap::new();
        let mut deadline = Instant::now() + self.detached.ssh.start_timeout * 2 + ELECTION_PATIENCE;
        while let Ok(Some(Ok((host, answer)))) = timeout_at(deadline, calls.join_next()).await {
            match answer {
                Ok(Some(leader @ Contact { live: Some(_), .. })) => return Ok(leader),
                Ok(contact) => {
                    deadline = deadline.min(Instant::now() + GRACE_AFTER_FOLLOWER);
                    follower = follower.or(contact);
                    problems.insert(host, "up, but without a leader".to_owned());
                }
                Err(problem) => drop(problems.insert(host, problem.to_string())),
            }
        }
        if problems.values().filter(|problem| problem.contains(NO_BATCH)).count() == self.detached.replicas.len() {
            return Err(Unavailable::Gone);
        }
        follower.ok_or_else(|| {
            let problem = |host: &Host| problems.get(&host.name).map_or("not responding", String::as_str);
            Unavailable::NoLeader(
                self.detached.replicas.iter().map(|host| (host.name.clone(), problem(host).to_owned())).collect(),
            )
        })
    }

    async fn stream(&self, from: u64, items: &mpsc::Sender<Item>) -> Result<(), Unavailable> {
        let contact = self.contact().await?;
        // A connection that streams the log accepts no further calls.
        let mut log = self.connect(&contact.host).await?;
        wire::send(&mut *log.link.writer, &Call::Follow { from }).await?;
        let forward_log = async {
            while items.send(next_item(&mut log).await?).await.is_ok() {}
            Ok(())
        };
        tokio::select! {
            ended = forward_log => ended,
            ended = forward_status(contact, items) => ended,
        }
    }
}

impl Replicas for LegacyGroup {
    /// Fails if there is no leader, since these replicas cannot summarize their log. The client then shows the last known status.
    fn status(&self) -> BoxFuture<'_, Result<Live, Unavailable>> {
        Box::pin(async {
            match self.contact().await? {
                Contact { live: Some(live), .. } => Ok(live),
                Contact { connection, .. } => Ok(LogSummary::start(connection).await?.catch_up().await?.status()),
            }
        })
    }

    fn request<'a>(
        &'a self,
        request: &'a Request,
        files: &'a [Source],
        wait: &'a Wait<'_>,
    ) -> BoxFuture<'a, Result<Response, Unavailable>> {
        Box::pin(async move {
            let mut connection = self.contact().await?.connection;
            let reply = match request {
                Request::Cancel => {
                    wait.record_send();
                    connection.call(&Call::Cancel).await
                }
                Request::UpdateServices(changes) => {
                    let link = &mut connection.link;
                    let json = serde_json::to_vec(changes).map_err(io::Error::other)?;
                    wait.record_send();
                    wire::send(&mut *link.writer, &Call::UpdateServices(json)).await?;
                    transfer::send(&mut wait.monitor(&mut *link.writer), files).await?;
                    wire::receive::<Reply<()>>(&mut *link.reader, STALL_TIMEOUT).await?.map_err(CallError::Remote)
                }
                Request::Control { .. } => {
                    let refusal = Refusal::new("it was detached by Titan 0.2.0, which cannot change a running batch");
                    return Ok(Err(refusal.with_hint("wait until the batch has finished, or cancel all of it")));
                }
                Request::Ping => Ok(()),
                Request::ReadAllValues | Request::Pause { .. } => {
                    return Ok(Err(Refusal::new("the batch is already detached")));
                }
            };
            Ok(Ok(reply?))
        })
    }

    fn follow(&self, from: u64, items: mpsc::Sender<Item>) -> BoxFuture<'_, Result<(), Unavailable>> {
        let restart_daemons = async {
            self.call_all("", || Call::Ping).await;
            std::future::pending().await
        };
        Box::pin(async move {
            tokio::select! {
                ended = self.stream(from, &items) => ended,
                never = restart_daemons => never,
            }
        })
    }

    fn origin(&self) -> BoxFuture<'_, Result<Origin, Unavailable>> {
        Box::pin(async {
            let origin: protocol::Origin = self.connect(&self.detached.replicas[0]).await?.call(&Call::Origin).await?;
            Origin::parse(&origin.batch, &origin.specification, origin.journal)
        })
    }

    fn diagnostics(&self) -> BoxFuture<'_, Vec<ManagerLog>> {
        let hosts = self.detached.replica_names().into_iter();
        Box::pin(std::future::ready(hosts.map(|host| (host, Err(Unavailable::NoDiagnostics))).collect()))
    }

    fn remove(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.call_all(REMOVAL_PREFIX, || Call::Remove))
    }
}

/// Asks one replica until it leads, or an election should be over. Returns `None` if it knows of no leader by then.
async fn wait_for_leader(
    connector: &Connector,
    host: Host,
    name: &str,
    accepts_follower: bool,
) -> Result<Option<Contact>, CallError> {
    let mut connection = connector.connect(&host, name).await?;
    let deadline = Instant::now() + ELECTION_PATIENCE;
    loop {
        let (live, has_leader) = describe(&mut connection, &host).await?;
        let is_late = Instant::now() >= deadline;
        if live.is_some() || (has_leader && (accepts_follower || is_late)) {
            return Ok(Some(Contact { host, connection, live }));
        }
        if is_late {
            return Ok(None);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns a replica's progress report, and whether it knows of a leader.
async fn describe(connection: &mut Connection, host: &Host) -> Result<(Option<Live>, bool), CallError> {
    let ReplicaStatus { live, has_batch, has_leader } = connection.call(&Call::Describe).await?;
    if !has_batch {
        return Err(CallError::Remote(NO_BATCH.to_owned()));
    }
    let live = live.map(|json| serde_json::from_slice(&json)).transpose().map_err(io::Error::other)?;
    let group = Some(LiveGroup { leader: Some(host.name.clone()), has_quorum: true, missing: Vec::new() });
    Ok((live.map(|live| Live { group, ..live }), has_leader))
}

/// Sends the status at intervals, until the contact stops leading or nobody receives it.
async fn forward_status(contact: Contact, items: &mpsc::Sender<Item>) -> Result<(), Unavailable> {
    let Contact { host, mut connection, mut live } = contact;
    if live.is_none() {
        let mut summary = LogSummary::start(connection).await?;
        let mut due = Instant::now();
        while !items.is_closed() {
            summary.catch_up().await?;
            if Instant::now() >= due {
                let _ = items.send(Item::Status(Box::new(summary.status()))).await;
                due = Instant::now() + STATUS_INTERVAL;
            }
        }
        return Ok(());
    }
    while let Some(status) = live
        && items.send(Item::Status(Box::new(status))).await.is_ok()
    {
        sleep(STATUS_INTERVAL).await;
        (live, _) = describe(&mut connection, &host).await?;
    }
    Ok(())
}

async fn next_item(connection: &mut Connection) -> Result<Item, Unavailable> {
    loop {
        match wire::receive(&mut *connection.link.reader, FOLLOW_TIMEOUT).await? {
            Followed::Record(bytes) => {
                let (record, body) = decode_record(&bytes.into()).map_err(io::Error::other)?;
                return Ok(Item::Record(record, body));
            }
            Followed::UpToDate => return Ok(Item::UpToDate),
            Followed::Notification(bytes) => {
                if let Ok(notification) = codec::decode_long(&bytes) {
                    return Ok(Item::Notification(notification));
                }
            }
        }
    }
}

/// Derives the progress from a follower's log. This transfers all results, so it is the last resort.
struct LogSummary {
    connection: Connection,
    history: History,
}

impl LogSummary {
    async fn start(mut connection: Connection) -> Result<Self, Unavailable> {
        let origin: protocol::Origin = connection.call(&Call::Origin).await?;
        let mut history = History::default();
        journal::read(&origin.journal, |entry, _| history.add(entry)).map_err(io::Error::other)?;
        wire::send(&mut *connection.link.writer, &Call::Follow { from: 0 }).await?;
        Ok(Self { connection, history })
    }

    async fn catch_up(&mut self) -> Result<&Self, Unavailable> {
        loop {
            match next_item(&mut self.connection).await? {
                Item::Record(Record::Entries(entries), _) => entries.into_iter().for_each(|it| self.history.add(it)),
                Item::UpToDate => return Ok(self),
                _ => {}
            }
        }
    }

    fn status(&self) -> Live {
        let group = Some(LiveGroup { has_quorum: true, ..LiveGroup::default() });
        Live { workers: Vec::new(), group, ..self.history.status() }
    }
}
