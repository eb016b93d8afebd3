//! Runs the batch whenever this replica is the leader.
//!
//! When the leadership is lost, the manager is dropped without a word to any agent, and the next leader adopts their tasks.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::paths::FILES_OF_OTHERS;
use titan_config::{Error, ErrorKind};
use titan_engine::driver::Observer;
use titan_engine::driver::notification::Notification;
use titan_engine::outcome::BatchOutcome;
use titan_engine::run::{Options, Ready};
use titan_engine::summary::Summary;
use titan_engine::tally::live::live;
use titan_engine::tally::names::Names;
use titan_engine::tally::{HostState, Tally};
use titan_manager::journal::Entry;
use titan_manager::{Counts, End, HostId, Manager, Report, Verdict};
use titan_platform::sync::lock;
use titan_proto::codec;
use titan_proto::id::TaskId;
use titan_raft::{Leadership, Raft};
use titan_store::journal::Journal;
use titan_store::live::Live;
use titan_store::request::{Action, Call, Refusal, Request, Requester};
use titan_store::system::boxed;
use titan_store::view::History;
use titan_store::{logs, now_ms};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::checkpoints::Replicator;
use super::recovery::{self, Recovered};
use super::replicated_log::ReplicatedLog;
use super::transport::ThroughDaemons;
use super::{Daemon, RETENTION, additions, revive};
use crate::protocol::Outcome;
use crate::transfer;

/// Time between two updates of the progress report.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// What the leader shares with the connections of its clients.
pub(super) struct Leading {
    requester: Requester,
    /// The manager's working directory.
    work: PathBuf,
    /// `None` until the batch is recovered.
    pub(super) live: Option<Live>,
    /// The last notification about each host's state, for clients that connect later.
    pub(super) host_states: SortedMap<HostId, Vec<u8>>,
    /// The reason for each host that was given up, by name. The log does not have it.
    given_up: SortedMap<String, String>,
}

pub(super) async fn run(daemon: &Arc<Daemon>) -> Infallible {
    let started = daemon.raft.subscribe().wait_for(Option::is_some).await.map(|raft| raft.clone());
    let raft = started.ok().flatten().expect("the daemon holds the sender");
    loop {
        let leadership = raft.lead().await;
        let _ = std::fs::remove_dir_all(daemon.directory.work());
        // The threads of an earlier term may still be writing to their own directory.
        let work = daemon.directory.work().join(raft.state().borrow().term.to_string());
        let (requester, requests) = Requester::channel();
        let (host_states, given_up) = Default::default();
        *lock(&daemon.leading) = Some(Leading { requester, work: work.clone(), live: None, host_states, given_up });
        tokio::select! {
            biased;
            reason = leadership.lost() => tracing::info!(%reason, "no longer the leader"),
            Err(error) = lead(daemon, &raft, &leadership, &work, requests) => {
                tracing::warn!(%error, "the leader cannot run the batch");
                leadership.resign(error);
            }
            never = revive::run(daemon) => match never {},
        }
        *lock(&daemon.leading) = None;
        let _ = std::fs::remove_dir_all(daemon.directory.work());
    }
}

/// Passes a client's request to the manager.
pub(super) async fn handle(daemon: &Daemon, request: Request) -> io::Result<Outcome> {
    let is_finished = |leading: &Leading| leading.live.as_ref().is_some_and(|live| live.end.is_some());
    let leading = lock(&daemon.leading).as_ref().map(|it| (it.requester.clone(), it.work.clone(), is_finished(it)));
    let Some((requester, work, is_finished)) = leading else { return Ok(Outcome::NoLeader) };
    let uploaded = daemon.directory.base().join(FILES_OF_OTHERS);
    match request {
        Request::Cancel if is_finished => return Ok(Outcome::Responded(Ok(()))),
        _ if is_finished => return Ok(Outcome::Responded(Err(Refusal::new("the batch has finished")))),
        Request::UpdateServices(_) | Request::Control { action: Action::AddValues(_), .. } if uploaded.exists() => {
            transfer::link_tree(&uploaded, &work.join(FILES_OF_OTHERS))?;
        }
        Request::Control { action: Action::AddHost { daemon: ref added, .. }, .. } => {
            // Recovery replaces the membership.
            if lock(&daemon.leading).as_ref().is_none_or(|leading| leading.live.is_none()) {
                return Ok(Outcome::NoLeader);
            }
            let response = additions::add(daemon, added, requester.call(request.clone())).await?;
            return Ok(response.map_or(Outcome::NoLeader, Outcome::Responded));
        }
        _ => {}
    }
    Ok(requester.call(request).await.map_or(Outcome::NoLeader, Outcome::Responded))
}

/// Runs the batch to its end, reports the outcome until the retention period is over, and then removes the batch.
async fn lead(
    daemon: &Arc<Daemon>,
    raft: &Raft,
    leadership: &Leadership,
    work: &Path,
    requests: mpsc::Receiver<Call>,
) -> io::Result<()> {
    tracing::info!("elected leader; recovering the batch");
    let format = recovery::read_format(&daemon.directory.base())?;
    let journal = Journal::new(Arc::new(ReplicatedLog::new(leadership.clone(), format)));
    let mut on_finish = None;
    if let Some(mut recovered) = recovery::recover(daemon, raft, &journal, work).await? {
        // A viewer removes the batch as soon as it sees the end. Like a download, the command delays that.
        let command = recovered.batch.printing.on_finish.take().map(|command| (command, daemon.downloads.subscribe()));
        let name = recovered.batch.name.clone();
        let (verdict, tally) = manage(daemon, leadership, recovered, requests).await?;
        let outcome = BatchOutcome::of_verdict(verdict);
        if let Some((command, in_use)) = command {
            let summary = Summary {
                batch: &daemon.membership()?.batch,
                name: &name,
                outcome,
                verdict: Some(verdict),
                tally: &tally,
                ended_at: std::time::Instant::now(),
                delivered: None,
            };
            on_finish = Some((command, summary.json(), in_use));
        }
        let exit_code = outcome.exit_code();
        journal.append([Entry::Ended { verdict, exit_code, is_final: true, at_ms: now_ms() }], None);
        journal.commit().await?;
        let Verdict { completed, failed, cancelled, .. } = verdict;
        tracing::info!(completed, failed, cancelled, "the batch has finished");
    } else {
        drop(requests);
    }
    let mut history = History::default();
    recovery::replay(&daemon.directory.base(), raft, |entry| history.add(entry))?;
    let mut status = history.status();
    drop(history);
    if let Some(leading) = &mut *lock(&daemon.leading) {
        status.workers.iter_mut().for_each(|worker| worker.reason = leading.given_up.remove(&worker.host));
        leading.live = Some(status.clone());
    }
    // Only the leader that has committed the end runs this, so it runs at most once.
    if let Some((command, summary, in_use)) = on_finish {
        // A task of its own, because the leadership ends when the other replicas are removed.
        tokio::spawn(boxed(async move {
            let home = dirs::home_dir().unwrap_or_else(|| "/".into());
            if let Err(problem) = titan_engine::on_finish::run(&command, &home, &summary).await {
                tracing::warn!("{problem}");
            }
            drop(in_use);
        }));
    }
    sleep(RETENTION).await;
    daemon.remove_all().await.map(drop)
}

async fn manage(
    daemon: &Arc<Daemon>,
    leadership: &Leadership,
    Recovered { batch, directory, past }: Recovered,
    requests: mpsc::Receiver<Call>,
) -> io::Result<(Verdict, Tally)> {
    let transport = Arc::new(ThroughDaemons::new(daemon, leadership.clone(), &batch.cluster));
    let Counts { total, completed, failed, .. } = past.counts();
    // No other replica would fare better. Finishing lets the user download the results and resume the batch locally.
    let give_up = |error: Error| match error.kind {
        ErrorKind::Usage => {
            tracing::error!(%error, "the batch cannot run on its hosts");
            let cancelled = total.saturating_sub(completed + failed);
            let tally = Tally::new(batch.cluster.names().map(str::to_owned));
            Ok((Verdict { end: End::NoWorkers, completed, failed, cancelled }, tally))
        }
        _ => Err(io::Error::other(error)),
    };
    let ready = match Ready::new(&batch, &directory, past, Options { transport, ..Options::default() }) {
        Ok(ready) => ready,
        Err(error) => return give_up(error),
    };
    let mut tally = Tally::restored(&batch, ready.hosts(), ready.past());
    let elapsed = Duration::from_millis(now_ms().saturating_sub(ready.past().resumed_ms));
    tally.begun = tally.begun.checked_sub(elapsed).unwrap_or(tally.begun);
    let names = Names::of(&batch, ready.jobs());
    let checkpoints = &Replicator::new(daemon)?;
    let mut publisher =
        Publisher { daemon, work: directory.path(), checkpoints, tally, names, next_report: Instant::now() };
    let ended = tokio::select! {
        biased;
        ended = ready.lead(&mut publisher, requests) => ended,
        never = checkpoints.run(directory.path()) => match never {},
    };
    let ended = match ended {
        Ok(ended) => ended,
        Err(error) => return give_up(error),
    };
    match (ended.write_error, ended.verdict) {
        (Some(error), _) => Err(error),
        (None, Some(verdict)) => Ok((verdict, publisher.tally)),
        (None, None) => Err(io::Error::other("the manager stopped without a result")),
    }
}

/// Makes notifications and progress available to clients.
struct Publisher<'a> {
    daemon: &'a Daemon,
    work: &'a Path,
    checkpoints: &'a Replicator<'a>,
    tally: Tally,
    names: Names,
    next_report: Instant,
}

impl Observer for Publisher<'_> {
    fn note(&mut self, notification: &Notification) {
        self.tally.note(notification);
        match notification {
            Notification::CheckpointSaved { task } => self.checkpoints.save(self.work, *task),
            Notification::Manager(Report::Completed { task, .. }) => self.checkpoints.remove(*task),
            _ => {}
        }
        // Every host has been reached before, by the handover or by an earlier leader.
        if let Notification::Trouble { host, .. } = notification
            && let state @ HostState::Starting = &mut self.tally.hosts[host.0 as usize].state
        {
            *state = HostState::Away;
        }
        let encode = || codec::encode_long(notification).unwrap_or_default();
        let host_state = match notification {
            Notification::Joined { host, .. } => Some((*host, "connected to an agent", None)),
            Notification::Lost { host, reason } => Some((*host, "lost an agent", Some(reason.as_str()))),
            Notification::Down { host, error } => Some((*host, "gave up on a host", Some(error.reason.as_str()))),
            _ => None,
        };
        if let Some((host, event, reason)) = host_state {
            tracing::info!(host = self.tally.name(host), reason, "{event}");
            if let Some(leading) = &mut *lock(&self.daemon.leading) {
                leading.host_states.insert(host, encode());
                if let Notification::Down { error, .. } = notification {
                    leading.given_up.insert(self.tally.name(host).to_owned(), error.reason.clone());
                }
            }
        }
        if self.daemon.notifications.receiver_count() > 0 {
            let _ = self.daemon.notifications.send(encode());
        }
    }

    fn wants_sessions(&self) -> bool {
        false
    }

    fn publish(&mut self, manager: &Manager) {
        self.next_report = Instant::now();
        self.tick(manager);
    }

    fn tick(&mut self, manager: &Manager) {
        if Instant::now() >= self.next_report {
            self.next_report = Instant::now() + REPORT_INTERVAL;
            self.tally.observe(manager.controls());
            let replicas: Vec<TaskId> = manager.replicas().iter().map(|replica| replica.task).collect();
            let report = Live {
                logs: logs::ends(self.work, &replicas),
                ..live(&self.tally, manager, |task| self.names.label(task))
            };
            if let Some(leading) = &mut *lock(&self.daemon.leading) {
                leading.live = Some(report);
            }
        }
    }
}
