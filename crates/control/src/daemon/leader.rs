//! Runs the batch whenever this replica is the leader.
//!
//! When the replica loses its leadership, the manager is dropped without notifying the agents, so that the next leader
//! can take over their running tasks.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_config::paths::MIRRORED_FILES_DIR;
use titan_config::{Error, ErrorKind};
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{BatchObserver, BatchTotals, ManagerView};
use titan_engine::outcome::BatchOutcome;
use titan_engine::run::{EngineOptions, PreparedBatch};
use titan_engine::summary::RunSummary;
use titan_engine::tally::BatchTally;
use titan_engine::tally::progress::batch_progress;
use titan_manager::journal::JournalEntry;
use titan_manager::{BatchCompletion, FinishReason, HostId, ManagerReport, TaskCounts};
use titan_platform::sync::lock;
use titan_proto::codec;
use titan_raft::{Leadership, Raft};
use titan_store::history::BatchHistory;
use titan_store::host_status::HostStatus;
use titan_store::journal::BatchJournal;
use titan_store::naming::TaskNaming;
use titan_store::progress::BatchProgress;
use titan_store::request::{BatchRequest, ControlAction, Refusal, RequestEnvelope, RequestSender};
use titan_store::service_logs;
use titan_system::{boxed, now_ms};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::checkpoints::CheckpointReplicator;
use super::recovery::{self, RecoveredBatch};
use super::replicated_log::ReplicatedLog;
use super::transport::DaemonTransport;
use super::{Daemon, added_daemons, restart, work_files};
use crate::protocol::RequestOutcome;
use crate::transfer;

/// Interval between updates of the progress report.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// The state that the leader shares with its client connections.
pub(super) struct LeaderContext {
    request_sender: RequestSender,
    /// The manager's working directory.
    work_dir: PathBuf,
    /// The latest progress report. `None` until the batch has been recovered.
    pub(super) progress: Option<BatchProgress>,
    /// The last encoded notification about each host's state, which is replayed to clients that connect later.
    pub(super) host_notifications: BTreeMap<HostId, Vec<u8>>,
    /// The reason why the manager gave up on each host that is down, by host name. The log does not record this.
    down_reasons: BTreeMap<String, String>,
}

/// Runs the batch during each term in which this replica is the leader. Waits forever if the daemon is not a replica.
pub(super) async fn run(daemon: &Arc<Daemon>) -> ! {
    let wait_result = daemon.raft.subscribe().wait_for(Option::is_some).await.map(|raft| raft.clone());
    let raft = wait_result.ok().flatten().expect("the daemon holds the sender");
    loop {
        let leadership = raft.wait_for_leadership().await;
        let _ = std::fs::remove_dir_all(daemon.directory.work_dir());
        // Use one directory per term, because the threads of an earlier term may still be writing to theirs.
        let work_dir = daemon.directory.work_dir().join(raft.status().borrow().term.to_string());
        let (request_sender, requests) = RequestSender::channel();
        *lock(&daemon.leader_context) = Some(LeaderContext {
            request_sender,
            work_dir: work_dir.clone(),
            progress: None,
            host_notifications: BTreeMap::new(),
            down_reasons: BTreeMap::new(),
        });
        tokio::select! {
            biased;
            reason = leadership.lost() => tracing::info!(%reason, "no longer the leader"),
            Err(error) = run_as_leader(daemon, &raft, &leadership, &work_dir, requests) => {
                tracing::warn!(%error, "the leader cannot run the batch");
                leadership.resign(error);
            }
            never = restart::run(daemon) => match never {},
        }
        *lock(&daemon.leader_context) = None;
        let _ = std::fs::remove_dir_all(daemon.directory.work_dir());
    }
}

/// Passes a client's request to the manager.
pub(super) async fn handle_request(daemon: &Daemon, request: BatchRequest) -> io::Result<RequestOutcome> {
    let has_end_marker =
        |context: &LeaderContext| context.progress.as_ref().is_some_and(|progress| progress.end_marker.is_some());
    let shared_state = lock(&daemon.leader_context)
        .as_ref()
        .map(|context| (context.request_sender.clone(), context.work_dir.clone(), has_end_marker(context)));
    let Some((request_sender, work_dir, is_finished)) = shared_state else { return Ok(RequestOutcome::NoLeader) };
    let uploaded_dir = daemon.directory.base_dir().join(MIRRORED_FILES_DIR);
    match request {
        BatchRequest::Cancel if is_finished => return Ok(RequestOutcome::Responded(Ok(()))),
        _ if is_finished => return Ok(RequestOutcome::Responded(Err(Refusal::new("the batch has finished")))),
        BatchRequest::UpdateServices(_) | BatchRequest::Control { action: ControlAction::AddValues(_), .. }
            if uploaded_dir.exists() =>
        {
            // The client may have uploaded new input files for this request, so make them available to the manager.
            transfer::link_tree(&uploaded_dir, &work_dir.join(MIRRORED_FILES_DIR))?;
        }
        BatchRequest::Control { action: ControlAction::AddHost { daemon: ref encoded_daemon, .. }, .. } => {
            // Refuse additions until recovery has finished, because recovery overwrites the membership.
            if lock(&daemon.leader_context).as_ref().is_none_or(|context| context.progress.is_none()) {
                return Ok(RequestOutcome::NoLeader);
            }
            let response =
                added_daemons::add_daemon(daemon, encoded_daemon, request_sender.call(request.clone())).await?;
            return Ok(response.map_or(RequestOutcome::NoLeader, RequestOutcome::Responded));
        }
        _ => {}
    }
    Ok(request_sender.call(request).await.map_or(RequestOutcome::NoLeader, RequestOutcome::Responded))
}

/// Runs the batch to completion, and then serves its final status.
async fn run_as_leader(
    daemon: &Arc<Daemon>,
    raft: &Raft,
    leadership: &Leadership,
    work_dir: &Path,
    requests: mpsc::Receiver<RequestEnvelope>,
) -> io::Result<()> {
    tracing::info!("elected leader; recovering the batch");
    super::missed_uploads::catch_up(daemon).await;
    let journal = BatchJournal::new(Arc::new(ReplicatedLog::new(leadership.clone())));
    let mut on_finish = None;
    if let Some(mut recovered) = recovery::recover(daemon, raft, &journal, work_dir).await? {
        // A downloading client removes the batch from its hosts as soon as the batch finishes. Count the user's
        // `on_finish` command as an active download, so that the removal waits for the command.
        let command_and_guard =
            recovered.batch.output.on_finish.take().map(|command| (command, daemon.active_downloads.subscribe()));
        let batch_name = recovered.batch.name.clone();
        let FinishedRun { completion, has_lost_results, totals, tally, naming } =
            run_manager(daemon, leadership, recovered, requests).await?;
        // A client asks for the logs as soon as it sees the batch finish, so publish their last lines before that.
        if let Some(context) = &mut *lock(&daemon.leader_context) {
            context.progress.get_or_insert_default().logs = service_logs::read_tails(work_dir);
        }
        let outcome = match BatchOutcome::from_completion(completion) {
            BatchOutcome::Completed if has_lost_results => BatchOutcome::WrongResults,
            outcome => outcome,
        };
        if let Some((command, download_guard)) = command_and_guard {
            let summary = RunSummary {
                batch_id: &daemon.membership()?.batch_id,
                batch_name: &batch_name,
                outcome,
                completion: Some(completion),
                totals: &totals,
                tally: &tally,
                naming: &naming,
                ended_at: std::time::Instant::now(),
                delivery: None,
            };
            on_finish = Some((command, summary.to_json(), download_guard));
        }
        let exit_code = outcome.exit_code();
        journal.append([JournalEntry::ManagerExited { completion, exit_code, is_final: true, at_ms: now_ms() }], None);
        journal.commit().await?;
        let BatchCompletion { completed, failed, cancelled, .. } = completion;
        tracing::info!(completed, failed, cancelled, "the batch has finished");
    } else {
        // An earlier leader has finished the batch, so there is no manager to receive requests.
        drop(requests);
    }
    let mut history = BatchHistory::default();
    recovery::replay(&daemon.directory.base_dir(), raft, |entry| history.apply(entry))?;
    let mut progress = BatchProgress { logs: service_logs::read_tails(work_dir), ..history.progress() };
    drop(history);
    if let Some(context) = &mut *lock(&daemon.leader_context) {
        for worker in &mut progress.workers {
            worker.reason = context.down_reasons.remove(&worker.host);
        }
        context.progress = Some(progress.clone());
    }
    // The batch may now wait for months, and a download reads only the log.
    let _ = std::fs::remove_dir_all(work_dir);
    // `on_finish` is set only on the leader that committed the batch's completion, so the command runs at most once.
    if let Some((command, summary, download_guard)) = on_finish {
        // Spawn a separate task, because this future is dropped when the other replicas are removed and the leadership
        // ends.
        tokio::spawn(boxed(async move {
            let home = dirs::home_dir().unwrap_or_else(|| "/".into());
            if let Err(error) = titan_engine::on_finish::run(&command, &home, &summary).await {
                tracing::warn!("{error}");
            }
            drop(download_guard);
        }));
    }
    // The hosts have the only copy of the results, so only a client removes the batch.
    std::future::pending().await
}

/// What the summary of a finished batch is made from.
struct FinishedRun {
    completion: BatchCompletion,
    has_lost_results: bool,
    totals: BatchTotals,
    tally: BatchTally,
    naming: Arc<TaskNaming>,
}

async fn run_manager(
    daemon: &Arc<Daemon>,
    leadership: &Leadership,
    RecoveredBatch { batch, directory, state }: RecoveredBatch,
    requests: mpsc::Receiver<RequestEnvelope>,
) -> io::Result<FinishedRun> {
    let transport = Arc::new(DaemonTransport::new(daemon, leadership.clone(), &batch.cluster));
    let TaskCounts { total, completed, failed, .. } = state.counts();
    let had_lost_results = state.warnings.lost_results.is_some();
    // A usage error would recur on every replica, so finish the batch instead of resigning. The user can then download
    // the results and resume the batch locally.
    let handle_error = |error: Error| match error.kind {
        ErrorKind::Usage => {
            tracing::error!(%error, "the batch cannot run on its hosts");
            let cancelled = total.saturating_sub(completed + failed);
            Ok(FinishedRun {
                completion: BatchCompletion { reason: FinishReason::NoWorkers, completed, failed, cancelled },
                has_lost_results: false,
                totals: BatchTotals::default(),
                tally: BatchTally::new(batch.cluster.names().map(str::to_owned)),
                naming: Arc::default(),
            })
        }
        _ => Err(io::Error::other(error)),
    };
    let input_hashes = lock(&daemon.uploaded_hashes).current();
    let options = EngineOptions { transport, input_hashes, ..EngineOptions::default() };
    let prepared = match PreparedBatch::new(&batch, &directory, state, options) {
        Ok(prepared) => prepared,
        Err(error) => return handle_error(error),
    };
    let mut tally = BatchTally::for_batch(&batch, prepared.host_names());
    // Backdate the start time, so that the elapsed time includes the terms of earlier leaders.
    let elapsed = Duration::from_millis(now_ms().saturating_sub(prepared.recovered().resumed_at_ms));
    tally.started_at = tally.started_at.checked_sub(elapsed).unwrap_or(tally.started_at);
    let naming = Arc::clone(prepared.naming());
    let checkpoints = &CheckpointReplicator::new(daemon)?;
    let mut publisher = StatusPublisher {
        daemon,
        work_dir: directory.path(),
        checkpoints,
        tally,
        naming,
        next_report_at: Instant::now(),
    };
    let result = tokio::select! {
        biased;
        result = prepared.run_as_leader(&mut publisher, requests) => result,
        never = checkpoints.run(directory.path()) => match never {},
        never = work_files::remove_spent_files(daemon, &batch) => match never {},
    };
    let report = match result {
        Ok(report) => report,
        Err(error) => return handle_error(error),
    };
    match (report.write_error, report.completion) {
        (Some(error), _) => Err(error),
        (None, Some(completion)) => Ok(FinishedRun {
            completion,
            has_lost_results: had_lost_results || report.lost_results.is_some(),
            totals: report.totals,
            tally: publisher.tally,
            naming: publisher.naming,
        }),
        (None, None) => Err(io::Error::other("the manager stopped without a result")),
    }
}

/// Publishes the manager's notifications and progress to clients, and queues new checkpoints for replication.
struct StatusPublisher<'a> {
    daemon: &'a Daemon,
    work_dir: &'a Path,
    checkpoints: &'a CheckpointReplicator<'a>,
    tally: BatchTally,
    naming: Arc<TaskNaming>,
    next_report_at: Instant,
}

impl BatchObserver for StatusPublisher<'_> {
    fn on_notification(&mut self, notification: &Notification) {
        self.tally.on_notification(notification);
        match notification {
            Notification::CheckpointSaved { task } => self.checkpoints.save(self.work_dir, *task),
            Notification::Manager(ManagerReport::Completed { task, .. }) => {
                self.checkpoints.replace_with_tombstone(*task);
            }
            _ => {}
        }
        // Every host was already reached when the batch was detached, or by an earlier leader. A host that fails to
        // connect therefore counts as disconnected rather than starting.
        if let Notification::LaunchFailed { host, .. } = notification
            && let state @ HostStatus::Starting = &mut self.tally.hosts[host.0 as usize].state
        {
            *state = HostStatus::Disconnected;
        }
        let encode = || codec::encode_large(notification).unwrap_or_default();
        let host_event = match notification {
            Notification::HostJoined { host, .. } => Some((*host, "connected to an agent", None)),
            Notification::SessionLost { host, reason } => Some((*host, "lost an agent", Some(reason.as_str()))),
            Notification::HostDown { host, error } => Some((*host, "gave up on a host", Some(error.reason.as_str()))),
            _ => None,
        };
        if let Some((host, description, reason)) = host_event {
            tracing::info!(host = self.tally.host_name(host), reason, "{description}");
            if let Some(context) = &mut *lock(&self.daemon.leader_context) {
                context.host_notifications.insert(host, encode());
                if let Notification::HostDown { error, .. } = notification {
                    context.down_reasons.insert(self.tally.host_name(host).to_owned(), error.reason.clone());
                }
            }
        }
        if self.daemon.notification_sender.receiver_count() > 0 {
            let _ = self.daemon.notification_sender.send(encode());
        }
    }

    fn traces_messages(&self) -> bool {
        false
    }

    fn publish_status(&mut self, view: ManagerView<'_>) {
        self.next_report_at = Instant::now();
        self.on_refresh(view);
    }

    fn on_refresh(&mut self, view: ManagerView<'_>) {
        if Instant::now() >= self.next_report_at {
            self.next_report_at = Instant::now() + REPORT_INTERVAL;
            self.tally.refresh(view);
            let progress = BatchProgress {
                logs: service_logs::read_tails(self.work_dir),
                ..batch_progress(&self.tally, view, &self.naming)
            };
            if let Some(context) = &mut *lock(&self.daemon.leader_context) {
                context.progress = Some(progress);
            }
        }
    }
}
