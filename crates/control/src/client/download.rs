//! Downloads the replicated log of a detached batch, and reconnects whenever the connection is lost.
//!
//! The log holds journal entries and chunks of task results. The chunks are assembled in the local [`Spool`], the
//! on-disk storage for results that await delivery to the user.

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};
use std::io;
use std::pin::Pin;
use std::time::Duration;

use fs_err as fs;
use titan_config::Error;
use titan_engine::driver::follower::{DownloadCursor, DownloadEvent};
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{BatchDisposition, BatchObserver, RunReport};
use titan_engine::run::PreparedBatch;
use titan_engine::sinks::ResultReporter;
use titan_fs::sync;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_manager::{AcceptedResult, ManagerRecord};
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::ResultSummary;
use titan_store::detached::DetachRecord;
use titan_store::shutdown::ShutdownReceiver;
use titan_store::spool::Spool;
use titan_store::spool::writer::SpoolWriter;
use titan_store::{checkpoints, service_logs};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::BatchClient;
use super::raft_group::RaftGroup;
use super::replicas::{FollowEvent, ReplicaGroupError};
use super::snapshot::query_error;
use crate::protocol::FollowStart;
use crate::record::{RecordHeader, finished_attempt, referenced_result};
use crate::selection::{FileLists, LogSelection, ResultPart};

/// Capacity of the channel between the connection and the spool writer.
pub(super) const MAX_QUEUED_EVENTS: usize = 32;
/// Maximum number of log records from the one that reports a failed attempt to the one that finishes the attempt's
/// task, if the task is not retried.
const MAX_RECORDS_PER_FAILURE: u32 = 8;
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
const SERVICE_LOGS_TIMEOUT: Duration = Duration::from_secs(30);

impl BatchClient {
    /// Downloads and delivers the results of a detached batch, until the batch finishes or a signal arrives.
    pub async fn download(
        &self,
        detach_record: &DetachRecord,
        mut prepared_batch: PreparedBatch<'_>,
        observer: &mut dyn BatchObserver,
        reporter: Box<dyn ResultReporter>,
        shutdown: &mut ShutdownReceiver,
    ) -> Result<RunReport, Error> {
        let replicas = self.replica_group(detach_record)?;
        let spool = prepared_batch.directory().spool();
        spool.create_dir()?;
        // Before the first download, the partial results are those of the local manager. The replicated log has all of
        // their bytes, and shows which are still needed.
        if prepared_batch.recovered().download_positions == (0, 0) {
            spool.remove_unassigned_files();
        }
        let mut assembler = ResultAssembler::new(&spool, prepared_batch.recovered());
        assembler.stored_result_bytes = spool.take_over_large_partial_results();
        assembler.has_live_output = prepared_batch.batch().output.mode.is_live();
        // A recovery has no second chance to download them.
        if !self.is_recovering {
            let jobs = prepared_batch.skip_temporary_outputs();
            assembler.selection.results_by_job = jobs.iter().map(|job| (*job, ResultPart::Output)).collect();
            assembler.describes_stored_part = true;
        }
        let fetch_results =
            |jobs, spool| Box::pin(download_results(&replicas, jobs, spool)) as Pin<Box<dyn Future<Output = _>>>;
        // The capacity is 1 because the results of each queued event, which may be large, take up space in the spool.
        let (sender, receiver) = mpsc::channel(1);
        let has_checkpoints = prepared_batch.batch().has_checkpoints();
        let has_services = prepared_batch.batch().jobs.iter().any(|job| job.service.is_some());
        let fetch = async {
            let Err(error) = self.fetch_log(&replicas, assembler, &sender).await;
            let _ = sender.send(DownloadEvent::WriteFailed(error)).await;
            std::future::pending().await
        };
        let report = tokio::select! {
            report = prepared_batch.download(observer, reporter, receiver, &fetch_results, shutdown) => report?,
            never = fetch => never,
        };
        let is_finished = report.completion.is_some() && report.shutdown_reason.is_none();
        if has_checkpoints && is_finished {
            match self.replace_checkpoints(&replicas).await {
                // The checkpoints matter only if some tasks did not complete. Returning an error keeps the batch on its
                // hosts, so that another download can retry.
                Err(error)
                    if report.disposition != BatchDisposition::Lost
                        && report.completion.is_some_and(|completion| completion.failed + completion.cancelled > 0) =>
                {
                    return Err(Error::hosts(format!(
                        "cannot download the checkpoints of the unfinished tasks: {error}"
                    )));
                }
                _ => {}
            }
        }
        if has_services && is_finished && report.disposition != BatchDisposition::Lost {
            // The logs are not replicated. If the leader is gone then so are they, and the results are still complete.
            if let Ok(Ok(progress)) = timeout(SERVICE_LOGS_TIMEOUT, replicas.status()).await {
                service_logs::append_tails(&self.batch.path, &progress.logs)?;
            }
        }
        Ok(report)
    }

    /// Replaces the local task checkpoints, which date from when the batch was detached, with the current ones from the
    /// hosts.
    async fn replace_checkpoints(&self, replicas: &RaftGroup) -> Result<(), ReplicaGroupError> {
        let checkpoints_dir = self.batch.path.join(checkpoints::CHECKPOINTS_DIR);
        let staging_dir = checkpoints_dir.with_added_extension("new");
        let _ = fs::remove_dir_all(&staging_dir);
        replicas.download_checkpoints(&staging_dir).await?;
        let _ = fs::remove_dir_all(&checkpoints_dir);
        sync::sync_files(fs::read_dir(&staging_dir)?.flatten().map(|file| file.path()).collect::<Vec<_>>().iter())?;
        Ok(fs::rename(&staging_dir, &checkpoints_dir)?)
    }

    /// Follows the replicated log indefinitely, and reconnects with backoff. Fails only if the spool cannot be written.
    async fn fetch_log(
        &self,
        replicas: &RaftGroup,
        mut assembler: ResultAssembler,
        download_events: &mpsc::Sender<DownloadEvent>,
    ) -> io::Result<!> {
        let mut backoff = MIN_BACKOFF;
        loop {
            let (sender, follow_events) = mpsc::channel(MAX_QUEUED_EVENTS);
            let follow_started_at = Instant::now();
            let follow_log = replicas.follow(assembler.follow_start(), assembler.selection.clone(), sender);
            let (follow_result, ()) = tokio::try_join!(
                async { Ok(follow_log.await) },
                self.store_events(follow_events, &mut assembler, download_events)
            )?;
            let _ = match follow_result {
                Ok(()) => Ok(()),
                Err(ReplicaGroupError::BatchRemoved) => download_events.send(DownloadEvent::BatchLost).await,
                Err(error) => {
                    let reason = format!("{error} ({})", self.recovery_hint());
                    download_events
                        .send(DownloadEvent::Notification(Notification::ManagersUnreachable { reason }))
                        .await
                }
            };
            // Reset the backoff if the connection stayed up for a while.
            backoff = if follow_started_at.elapsed() > MAX_BACKOFF / 2 {
                MIN_BACKOFF
            } else {
                (backoff * 2).min(MAX_BACKOFF)
            };
            sleep(backoff).await;
        }
    }

    /// Writes the results in `follow_events` to the spool, and forwards journal entries and notifications to
    /// `download_events`.
    async fn store_events(
        &self,
        mut follow_events: mpsc::Receiver<FollowEvent>,
        assembler: &mut ResultAssembler,
        download_events: &mpsc::Sender<DownloadEvent>,
    ) -> io::Result<()> {
        while let Some(event) = follow_events.recv().await {
            let download_event = match event {
                FollowEvent::Record(header, body) => assembler
                    .add_record(header, &body)?
                    .map(|(entries, cursor)| DownloadEvent::Entries { entries, cursor }),
                FollowEvent::Skipped(count) => {
                    assembler.skip_records(count);
                    None
                }
                FollowEvent::NoQuorum { reason } => {
                    let reason = format!("{reason}; {}", self.recovery_hint());
                    Some(DownloadEvent::Notification(Notification::Blocked { reason }))
                }
                FollowEvent::UpToDate if self.is_recovering => {
                    // The agents may still have the rest of the results.
                    assembler.writer.persist()?;
                    Some(DownloadEvent::BatchLost)
                }
                FollowEvent::Notification(notification) => Some(DownloadEvent::Notification(notification)),
                FollowEvent::UpToDate => Some(DownloadEvent::Notification(Notification::DownloadCaughtUp)),
                FollowEvent::Status(progress) => {
                    let progress = progress.with_completed_commands(&self.batch.path);
                    DetachRecord::cache_progress(&self.batch.path, &progress);
                    Some(DownloadEvent::Progress(Box::new(progress)))
                }
            };
            if let Some(message) = download_event {
                let _ = download_events.send(message).await;
            }
        }
        Ok(())
    }
}

/// Reads the log of a finished batch again, and stores the accepted results of `jobs` in `spool`.
async fn download_results(replicas: &RaftGroup, jobs: BTreeSet<JobId>, spool: Spool) -> Result<(), Error> {
    let mut assembler = ResultAssembler::new(&spool, &RecoveredState::default());
    assembler.selection = LogSelection::new(ResultPart::Nothing, FileLists::Omitted);
    assembler.selection.results_by_job = jobs.iter().map(|job| (*job, ResultPart::Whole)).collect();
    assembler
        .read_to_end(replicas, &mut |assembler, header, body| {
            for entry in assembler.add_record(header, body)?.into_iter().flat_map(|(entries, _)| entries) {
                if let JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), .. } = entry
                    && jobs.contains(&result.task.job)
                {
                    spool.remove(result.task);
                    spool.assign(result.attempt, result.task)?;
                }
            }
            Ok(())
        })
        .await
        .map_err(|error| {
            let problem =
                format!("cannot download the temporary outputs that unfinished tasks need: {}", error.problem);
            error.map_message(|_| problem).with_hint("attach again")
        })?;
    Ok(())
}

/// Assembles results from log records, and tracks the position from which a later download must resume.
pub(super) struct ResultAssembler {
    writer: SpoolWriter,
    /// The position of the first record of each unfinished result.
    unfinished_result_positions: BTreeMap<AttemptId, u64>,
    /// Failed attempts whose result is still needed if their task finishes without a retry. Each has a countdown of the
    /// records with journal entries after which the result is discarded.
    failed_attempts: VecDeque<(AttemptId, u32)>,
    /// Entries before this position were applied by an earlier download.
    first_unapplied_position: u64,
    /// Failed attempts whose tasks the user has chosen to run again. Those tasks must not receive the results of these
    /// old attempts.
    retried_attempts: BTreeSet<AttemptId>,
    /// Whether output is printed while tasks run, in which case even small partial results must be flushed to the
    /// spool.
    has_live_output: bool,
    /// The length of each partial result that an interrupted download has left, until its attempt finishes.
    stored_result_bytes: BTreeMap<AttemptId, u64>,
    spool: Spool,
    /// Whether the entries get the length and checksum of what is stored, if that is only a part of their result.
    describes_stored_part: bool,
    /// What is read of the log. By default, that is everything.
    pub(super) selection: LogSelection,
    /// The log position of the next record.
    pub(super) next_position: u64,
}

impl Drop for ResultAssembler {
    fn drop(&mut self) {
        // Leave the partial results for the next download, which fetches whatever is missing from them.
        let _ = self.writer.persist();
    }
}

impl ResultAssembler {
    pub(super) fn new(spool: &Spool, recovered: &RecoveredState) -> Self {
        let (next_position, first_unapplied_position) = recovered.download_positions;
        Self {
            writer: spool.writer(u64::MAX, usize::MAX),
            unfinished_result_positions: BTreeMap::new(),
            retried_attempts: recovered.retried_attempts.clone(),
            failed_attempts: VecDeque::new(),
            first_unapplied_position,
            has_live_output: false,
            stored_result_bytes: BTreeMap::new(),
            spool: spool.clone(),
            describes_stored_part: false,
            selection: LogSelection::EVERYTHING,
            next_position,
        }
    }

    pub(super) fn follow_start(&self) -> FollowStart {
        FollowStart { position: self.next_position, stored_result_bytes: self.stored_result_bytes.clone() }
    }

    /// Completes or discards the result of the attempt that `entry` finishes, if any.
    ///
    /// `is_new` is `false` if an earlier download has already applied the entry. The checksum is then not verified,
    /// because this download may have resumed in the middle of the result. Stored bytes are always verified.
    fn finish_result(&mut self, entry: &JournalEntry, is_new: bool) -> io::Result<()> {
        let (JournalEntry::Manager { record, .. }, Some(attempt)) = (entry, finished_attempt(entry)) else {
            return Ok(());
        };
        let expected_summary = match record {
            ManagerRecord::AttemptFailed { .. } => {
                self.failed_attempts.push_back((attempt, MAX_RECORDS_PER_FAILURE));
                return Ok(());
            }
            ManagerRecord::ResultAccepted(result) => Some(result.summary),
            ManagerRecord::TaskFinished { summary, .. } => *summary,
            _ => None,
        };
        let is_resumed = self.stored_result_bytes.contains_key(&attempt);
        // The checksum covers the whole result.
        let is_partly_selected =
            referenced_result(entry).is_some_and(|(task, _)| self.selection.part_of(task.job) != ResultPart::Whole);
        let can_verify = (is_new || is_resumed) && !is_partly_selected && self.writer.received_bytes(attempt) > 0;
        if can_verify && let Some(summary) = expected_summary {
            let is_intact = self.writer.finish(attempt, summary)?;
            if !is_intact {
                self.spool.discard(attempt);
                return Err(io::Error::other(if is_resumed {
                    format!("the partial download of attempt {attempt} was damaged; attach again to repeat it")
                } else {
                    format!("the result of attempt {attempt} in the replicated log is corrupt")
                }));
            }
        } else if referenced_result(entry).is_some() {
            self.writer.finish_unchecked(attempt)?;
        }
        self.discard(attempt);
        Ok(())
    }

    fn describe_stored_part(&self, entry: &mut JournalEntry) {
        let Some((task, attempt)) = referenced_result(entry) else { return };
        if self.selection.part_of(task.job) != ResultPart::Whole
            && let JournalEntry::Manager { record, .. } = entry
            && let ManagerRecord::ResultAccepted(AcceptedResult { summary, .. })
            | ManagerRecord::TaskFinished { summary: Some(summary), .. } = record
        {
            *summary = ResultSummary { run_time_us: summary.run_time_us, ..self.writer.received_summary(attempt) };
        }
    }

    /// Passes the records that have been committed so far to `on_record`, which must add them. Returns `true` if a
    /// daemon has left out a part of a result.
    pub(super) async fn read_to_end(
        &mut self,
        replicas: &RaftGroup,
        on_record: &mut impl FnMut(&mut Self, RecordHeader, &[u8]) -> io::Result<()>,
    ) -> Result<bool, Error> {
        let mut has_skipped_results = false;
        loop {
            let (sender, mut events) = mpsc::channel(MAX_QUEUED_EVENTS);
            let follow_log = replicas.follow(self.follow_start(), self.selection.clone(), sender);
            let store_records = async {
                while let Some(event) = events.recv().await {
                    match event {
                        FollowEvent::Record(header, body) => on_record(self, header, &body)?,
                        FollowEvent::Skipped(count) => {
                            self.skip_records(count);
                            has_skipped_results = true;
                        }
                        FollowEvent::UpToDate => return Ok(true),
                        FollowEvent::NoQuorum { .. } | FollowEvent::Notification(_) | FollowEvent::Status(_) => {}
                    }
                }
                Ok::<_, Error>(false)
            };
            // The stream drops its sender when it fails, so its error must be seen first.
            tokio::select! {
                biased;
                Err(error) = follow_log => return Err(query_error(&error)),
                is_up_to_date = store_records => if is_up_to_date? { break },
            }
        }
        self.flush();
        Ok(has_skipped_results)
    }

    /// Writes the partial results to the spool, where other code can read them.
    pub(super) fn flush(&mut self) {
        self.writer.flush();
    }

    fn discard(&mut self, attempt: AttemptId) {
        self.unfinished_result_positions.remove(&attempt);
        self.stored_result_bytes.remove(&attempt);
        self.writer.abandon(attempt);
    }

    pub(super) fn skip_records(&mut self, count: u64) {
        self.next_position = self.next_position.saturating_add(count);
    }

    /// Processes the next record. A chunk of a result is written to the spool, and yields `None`. For a record with
    /// journal entries, completes the results that they refer to, and returns the entries with the cursor from which to
    /// resume after them.
    pub(super) fn add_record(
        &mut self,
        header: RecordHeader,
        body: &[u8],
    ) -> io::Result<Option<(Vec<JournalEntry>, DownloadCursor)>> {
        let position = self.next_position;
        self.next_position += 1;
        let mut entries = match header {
            RecordHeader::Empty => return Ok(None),
            RecordHeader::Entries(entries) => entries,
            RecordHeader::ResultChunk { attempt, offset } => {
                if let btree_map::Entry::Vacant(entry) = self.unfinished_result_positions.entry(attempt) {
                    entry.insert(position);
                    if let Some(stored_bytes) = self.stored_result_bytes.get(&attempt) {
                        self.writer.adopt(attempt, *stored_bytes, |_| {})?;
                    }
                }
                self.writer.append_at(attempt, offset, body)?;
                if self.has_live_output {
                    self.writer.flush();
                }
                return Ok(None);
            }
        };
        for entry in &mut entries {
            if self.describes_stored_part {
                self.describe_stored_part(entry);
            }
            self.finish_result(entry, position >= self.first_unapplied_position)?;
        }
        for (_, remaining_records) in &mut self.failed_attempts {
            *remaining_records -= 1;
        }
        while let Some((attempt, _)) =
            self.failed_attempts.pop_front_if(|(_, remaining_records)| *remaining_records == 0)
        {
            self.discard(attempt);
        }
        if position < self.first_unapplied_position {
            // An earlier download applied these entries. Replay only those that finish a task with a result. Replaying
            // has no effect unless the local copy of the result was lost, in which case the task is waiting for the
            // result again.
            entries.retain(|entry| {
                referenced_result(entry).is_some()
                    && finished_attempt(entry).is_some_and(|attempt| !self.retried_attempts.contains(&attempt))
            });
        }
        let results_position = self.unfinished_result_positions.values().copied().min().unwrap_or(self.next_position);
        Ok(Some((
            entries,
            DownloadCursor {
                results_position,
                entries_position: self.next_position.max(self.first_unapplied_position),
            },
        )))
    }
}

#[cfg(test)]
mod tests;
