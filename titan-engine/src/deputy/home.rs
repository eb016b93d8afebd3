//! Brings home what deputies have done: entries of the journal, results and notes. The titan at home delivers the results as if it had run
//! the batch.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_manager::journal::{Entry, Past};
use titan_proto::codec;
use titan_proto::id::{AttemptId, BatchId};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::place::NO_BATCH;
use super::record::{Record, result_of};
use super::words::{Call, Followed, Origin, Told, receive, send};
use super::{NAME, OF_BATCH};
use crate::driver::handshake::meeting;
use crate::driver::notification::Notification;
use crate::launch::{LaunchError, Launching, Link, Locale, launcher_for};
use crate::state::arrivals::Writer;
use crate::state::dir::BatchDir;
use crate::state::live::Live;
use crate::state::make_file;
use crate::state::specification::Specification;
use crate::state::spool::Spool;
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, SshOptions};

/// File in a batch's directory that says who has the batch.
const FILE: &str = "deputies.json";
/// File that says on which hosts something of a batch may be left that is home.
const LEFT: &str = "deputies-left.json";
/// First and last wait between two tries to reach a deputy.
const FIRST_WAIT: Duration = Duration::from_millis(300);
const LAST_WAIT: Duration = Duration::from_secs(10);
/// Most news that waits for the titan at home.
const MAX_FETCHED: usize = 256;
/// Time that a deputy may take to answer.
pub(super) const ANSWER_SPAN: Duration = Duration::from_secs(30);
/// Time that the member which runs the batch has to answer after another one.
const CHOICE_SPAN: Duration = Duration::from_secs(2);
/// Silence after which another member is looked for.
const SILENCE_SPAN: Duration = Duration::from_secs(10);
/// Number of characters of a host's secret name.
const SECRET_CHARS: usize = 24;

/// The deputies of a batch, as the machine that began it remembers them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Away {
    /// Hosts whose deputies keep the record.
    pub members: Vec<Host>,
    /// The other hosts.
    pub others: Vec<Host>,
    /// Settings with which they are reached.
    pub ssh: SshOptions,
    /// The batch's random secret.
    pub secret: u64,
    /// Id of a batch that another machine has begun, and whose hosts have other names there.
    pub adopted: Option<String>,
}

impl Away {
    /// Reads who has a batch. None: nobody has it, or it is home.
    pub fn of(batch: &Path) -> Option<Self> {
        Self::read(batch, FILE)
    }

    fn read(batch: &Path, name: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(batch.join(name)).ok()?).ok()
    }

    pub fn write(&self, batch: &Path) -> io::Result<()> {
        self.write_as(batch, FILE)
    }

    fn write_as(&self, batch: &Path, name: &str) -> io::Result<()> {
        let mut file = make_file(&batch.join(name))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()
    }

    /// Notes that the batch is home again. The deputies of hosts that couldn't be reached are remembered.
    pub fn forget(&self, batch: &Path, unreached: &[String]) {
        let _ = fs::remove_file(batch.join(FILE));
        let is_left = |host: &&Host| unreached.contains(&host.name);
        let left: Vec<Host> = self.members.iter().chain(&self.others).filter(is_left).cloned().collect();
        let _ = match left.is_empty() {
            true => fs::remove_file(batch.join(LEFT)),
            false => Self { members: left, others: Vec::new(), ..self.clone() }.write_as(batch, LEFT),
        };
    }

    /// Returns the deputies that couldn't be told that the batch is home.
    pub fn left(batch: &Path) -> Option<Self> {
        Self::read(batch, LEFT)
    }

    /// Returns the name under which the deputy of a host is met.
    fn name_for(&self, host: &Host) -> String {
        match &self.adopted {
            Some(id) => format!("{OF_BATCH}{id}"),
            None => name_of(self.secret, &host.name),
        }
    }

    /// Prepares to reach the deputies.
    pub(super) fn launching(&self) -> Result<Launching, Error> {
        let hosts = self.members.iter().chain(&self.others).cloned().collect();
        let cluster = Cluster { hosts, ssh: self.ssh.clone(), ..Cluster::default() };
        look_around(&cluster)
    }

    /// Returns the names of the hosts that have the batch.
    pub fn names(&self) -> Vec<&str> {
        self.members.iter().map(|host| host.name.as_str()).collect()
    }
}

/// Something that came home.
#[derive(Debug)]
pub enum Fetched {
    /// Entries of the journal. The results that they speak of are in the spool.
    Entries {
        entries: Vec<Entry>,
        brought: Brought,
    },
    Note(Notification),
    /// No deputy can be reached. That is tried again.
    Unreached(String),
    /// Everything that had happened is here.
    UpToDate,
    /// No host has anything of the batch any more.
    Lost,
}

/// Part of the deputies' record that is home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Brought {
    /// Position from which on results may still be missing.
    pub from: u64,
    /// Position from which on entries are missing.
    pub until: u64,
}

/// Returns the name under which the deputy of a host is met.
pub(super) fn name_of(secret: u64, host: &str) -> String {
    format!("{NAME}{}", &meeting(secret, host)[..SECRET_CHARS])
}

/// Prepares to reach hosts, beside whatever else reaches them from this machine.
pub(super) fn look_around(cluster: &Cluster) -> Result<Launching, Error> {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let launching = Launching::new(cluster, &format!("away-{}-{count}", std::process::id()), None)?;
    // A deputy that is started again may run the batch.
    Ok(Launching { locale: Locale::of_commands(cluster), ..launching })
}

/// Connects to the deputy of a host, which is started if its folder is there.
pub(super) async fn connect(launching: &Launching, host: &Host, name: &str) -> Result<Link, LaunchError> {
    // The folder of the tasks may be gone, and a deputy has one of its own.
    let host = Host { workdir: None, ..host.clone() };
    let launcher = launcher_for(&host, &launching.ssh);
    let launched = timeout(launching.ssh.start_timeout, launcher.launch(launching, name));
    launched.await.unwrap_or_else(|_| Err(LaunchError::too_slow(launching.ssh.start_timeout)))
}

/// Asks a deputy something. An error is a sentence.
pub(super) async fn ask<T: serde::de::DeserializeOwned>(link: &mut Link, call: &Call) -> Result<T, String> {
    let answered = async {
        send(&mut *link.writer, call).await?;
        receive::<Result<T, String>>(&mut *link.reader).await
    };
    match timeout(ANSWER_SPAN, answered).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            Err("cannot run the host daemon: set the host's 'agent' key to a titan binary built for the host's \
                 architecture"
                .to_owned())
        }
        Ok(Err(error)) => {
            let said = link.stderr.last_words().await;
            Err(said.lines().next_back().map_or_else(|| error.to_string(), str::to_owned))
        }
        Err(_) => Err("the host daemon is not responding".to_owned()),
    }
}

/// Begins to bring a batch home. `past` is what is known of it here.
pub fn bring(away: Away, directory: &BatchDir, past: &Past) -> Result<mpsc::Receiver<Fetched>, Error> {
    let launching = Arc::new(away.launching()?);
    // All of what runs comes again, also what this machine has received itself.
    directory.spool().remove_parts();
    let (sender, fetched) = mpsc::channel(MAX_FETCHED);
    let brought = Brought { from: past.brought.0, until: past.brought.1 };
    tokio::spawn(follow(away, launching, directory.spool(), brought, sender));
    Ok(fetched)
}

/// Follows a batch until the receiver is dropped, over as many connections as it takes.
pub(crate) async fn follow(
    away: Away,
    launching: Arc<Launching>,
    spool: Spool,
    brought: Brought,
    to: mpsc::Sender<Fetched>,
) {
    let mut home =
        Home { writer: spool.writer(u64::MAX, usize::MAX), begun: BTreeMap::new(), brought, next: brought.from };
    let mut wait = FIRST_WAIT;
    wake_all(&away, &launching);
    loop {
        let news = match meet(&away, &launching).await {
            Met::Found(mut link, _) => match home.take(&mut link, &to).await {
                Ok(()) => return,
                Err(error) => {
                    wait = FIRST_WAIT;
                    Fetched::Unreached(error.to_string())
                }
            },
            Met::Nothing => Fetched::Lost,
            Met::Nobody(problem) => Fetched::Unreached(problem),
        };
        if to.send(news).await.is_err() {
            return;
        }
        sleep(wait).await;
        wake_all(&away, &launching);
        wait = (wait * 2).min(LAST_WAIT);
    }
}

/// Outcome of a look for a member that knows of the batch.
pub(super) enum Met {
    Found(Link, Told),
    /// All have lost it.
    Nothing,
    /// None of those that may have it can be reached.
    Nobody(String),
}

/// Connects to all members, and chooses the one that runs the batch, or else one that hears from that one.
pub(super) async fn meet(away: &Away, launching: &Arc<Launching>) -> Met {
    let mut meetings = JoinSet::new();
    for host in away.members.iter().cloned() {
        let (launching, name) = (Arc::clone(launching), away.name_for(&host));
        meetings.spawn(async move {
            let named = |problem: String| format!("{}: {problem}", host.name);
            let mut link = connect(&launching, &host, &name).await.map_err(|error| named(error.reason))?;
            let told = ask::<Told>(&mut link, &Call::Tell).await.map_err(named)?;
            Ok::<_, String>((link, told))
        });
    }
    let mut best: Option<(u8, Link, Told)> = None;
    let (mut problem, mut without) = (String::new(), 0);
    let mut deadline = Instant::now() + launching.ssh.start_timeout + ANSWER_SPAN;
    while let Ok(Some(met)) = timeout_at(deadline, meetings.join_next()).await {
        match met.map_err(|error| error.to_string()).flatten() {
            Ok((_, told)) if !told.has_batch => without += 1,
            Ok((link, told)) => {
                let rank = if told.live.is_some() { 2 } else { u8::from(told.is_led) };
                if best.as_ref().is_none_or(|(before, ..)| rank > *before) {
                    best = Some((rank, link, told));
                }
                if rank == 2 {
                    break;
                }
                deadline = deadline.min(Instant::now() + CHOICE_SPAN);
            }
            Err(error) if error.contains(NO_BATCH) => without += 1,
            Err(error) => problem = error,
        }
    }
    match best {
        Some((_, link, told)) => Met::Found(link, told),
        None if without == away.members.len() => Met::Nothing,
        None => Met::Nobody(problem),
    }
}

/// Starts the deputies that have ended: their hosts may have been off.
fn wake_all(away: &Away, launching: &Arc<Launching>) {
    for host in away.members.iter().chain(&away.others) {
        let (launching, name, host) = (Arc::clone(launching), away.name_for(host), host.clone());
        tokio::spawn(async move { wake(&launching, &host, &name).await });
    }
}

/// Starts the deputy of a host, unless it is there.
pub(super) async fn wake(launching: &Launching, host: &Host, name: &str) -> Result<(), LaunchError> {
    let mut link = connect(launching, host, name).await?;
    // The answer comes when it is there.
    let _ = ask::<()>(&mut link, &Call::Knock).await;
    Ok(())
}

/// Results that are arriving at home.
struct Home {
    writer: Writer,
    /// Unfinished results, each with the position of its first part.
    begun: BTreeMap<AttemptId, u64>,
    brought: Brought,
    /// Position of the next record.
    next: u64,
}

impl Home {
    /// Takes what one deputy sends. Returns without an error when nobody wants more.
    async fn take(&mut self, link: &mut Link, to: &mpsc::Sender<Fetched>) -> io::Result<()> {
        send(&mut *link.writer, &Call::Follow { from: self.next }).await?;
        link.writer.flush().await?;
        loop {
            let fetched = tokio::select! {
                () = to.closed() => return Ok(()),
                followed = timeout(SILENCE_SPAN, receive::<Followed>(&mut *link.reader)) => match followed?? {
                    Followed::Record(record) => self.add(Record::decode(&record)?)?,
                    Followed::Note(note) => codec::decode_long(&note).ok().map(Fetched::Note),
                    Followed::UpToDate => Some(Fetched::UpToDate),
                },
            };
            if let Some(fetched) = fetched
                && to.send(fetched).await.is_err()
            {
                return Ok(());
            }
        }
    }

    fn add(&mut self, record: Record) -> io::Result<Option<Fetched>> {
        let position = self.next;
        self.next += 1;
        match record {
            Record::Nothing | Record::Cancelled => Ok(None),
            Record::Part { attempt, at, bytes } => {
                self.begun.entry(attempt).or_insert(position);
                self.writer.add_part(attempt, at, &bytes)?;
                Ok(None)
            }
            Record::Entries(entries) => {
                for (_, attempt) in entries.iter().filter_map(result_of) {
                    self.begun.remove(&attempt);
                    self.writer.end(attempt)?;
                }
                if position < self.brought.until {
                    return Ok(None);
                }
                let from = self.begun.values().copied().min().unwrap_or(self.next).min(self.next);
                self.brought = Brought { from, until: self.next };
                Ok(Some(Fetched::Entries { entries, brought: self.brought }))
            }
        }
    }
}

/// Ends the deputies of a batch that is home. Returns the hosts that can't be reached.
pub async fn part(away: &Away) -> Vec<String> {
    let all = away.members.iter().chain(&away.others);
    let Ok(launching) = away.launching() else { return all.map(|host| host.name.clone()).collect() };
    for host in all.clone() {
        // One of them tells the others.
        if let Ok(mut link) = connect(&launching, host, &away.name_for(host)).await
            && let Ok(unreached) = ask::<Vec<String>>(&mut link, &Call::Part).await
        {
            let mut left = Vec::new();
            for host in all.filter(|host| unreached.contains(&host.name)) {
                // Its deputy may have died: what it had is still there.
                let gone = match connect(&launching, host, &away.name_for(host)).await {
                    Ok(mut link) => ask::<()>(&mut link, &Call::Leave).await.is_ok(),
                    Err(_) => false,
                };
                left.extend((!gone).then(|| host.name.clone()));
            }
            return left;
        }
    }
    all.map(|host| host.name.clone()).collect()
}

/// A batch that another machine has begun.
pub struct Found {
    pub id: BatchId,
    pub specification: Specification,
    /// The journal, as it was when the batch was handed over.
    pub journal: Vec<u8>,
    pub away: Away,
}

/// Finds a batch that another machine has begun, at one of these hosts. Returns what it was, and who has it.
pub async fn find(cluster: &Cluster, id: &str) -> Result<Found, Error> {
    let launching = look_around(cluster)?;
    let mut problem =
        Error::asked("no host specified").with_remedy("specify one of the batch's hosts with --hosts HOST");
    for host in &cluster.hosts {
        let launcher = launcher_for(&Host { workdir: None, ..host.clone() }, &launching.ssh);
        let found = async {
            let mut link =
                launcher.launch(&launching, &format!("{OF_BATCH}{id}")).await.map_err(|error| error.reason)?;
            ask::<Origin>(&mut link, &Call::Origin).await
        };
        match found.await {
            Ok(Origin { batch, specification, journal }) => {
                let specification = Specification::of_bytes(&specification)
                    .ok_or_else(|| Error::here("the batch was started by an incompatible version of Titan"))?;
                let away = Away {
                    members: vec![host.clone()],
                    others: Vec::new(),
                    ssh: cluster.ssh.clone(),
                    secret: specification.secret,
                    adopted: Some(batch.clone()),
                };
                let id = BatchId::parse(&batch).ok_or_else(|| Error::here("the host returned an invalid batch ID"))?;
                return Ok(Found { id, specification, journal, away });
            }
            Err(error) => problem = Error::asked(format!("{}: {error}", host.name)),
        }
    }
    Err(problem)
}

/// Asks the deputies how far the batch is. None: it doesn't run at the moment.
pub async fn tell(away: &Away) -> Result<Option<Live>, String> {
    let launching = Arc::new(away.launching().map_err(|error| error.to_string())?);
    match meet(away, &launching).await {
        Met::Found(_, told) => {
            let live = told.live.map(|live| serde_json::from_slice(&live)).transpose();
            live.map_err(|error| error.to_string())
        }
        Met::Nothing => Err("the batch no longer exists on its hosts".to_owned()),
        Met::Nobody(problem) => Err(problem),
    }
}

/// Asks the deputies to end the batch for good.
pub async fn cancel(away: &Away) -> Result<(), String> {
    let launching = Arc::new(away.launching().map_err(|error| error.to_string())?);
    match meet(away, &launching).await {
        Met::Found(mut link, _) => ask::<()>(&mut link, &Call::Cancel).await,
        Met::Nothing => Err("the batch no longer exists on its hosts".to_owned()),
        Met::Nobody(problem) => Err(problem),
    }
}
