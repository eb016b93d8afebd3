//! Downloads the replicated log of a detached batch, and reconnects whenever the connection is lost.
//!
//! The log holds journal entries and chunks of task results. The chunks are assembled in the local [`Spool`], the
//! on-disk storage for results that await delivery to the user.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use fs_err as fs;
use titan_config::Error;
use titan_engine::driver::follower::{DownloadCursor, DownloadEvent};
use titan_engine::driver::notification::Notification;
use titan_engine::driver::{BatchDisposition, BatchObserver, RunReport};
use titan_engine::run::PreparedBatch;
use titan_engine::sinks::ResultReporter;
use titan_fs::sync;
use titan_manager::ManagerRecord;
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_proto::id::AttemptId;
use titan_store::checkpoints;
use titan_store::detached::DetachRecord;
use titan_store::shutdown::ShutdownReceiver;
use titan_store::spool::Spool;
use titan_store::spool::writer::SpoolWriter;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::BatchClient;
use super::replicas::{FollowEvent, ReplicaGroup, ReplicaGroupError};
use crate::record::{RecordHeader, finished_attempt, referenced_result};

/// Capacity of the channel between the connection and the spool writer.
pub(super) const MAX_QUEUED_EVENTS: usize = 32;
/// Maximum number of log records from the one that reports a failed attempt to the one that finishes the attempt's
/// task, if the task is not retried.
const MAX_RECORDS_PER_FAILURE: u32 = 8;
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

impl BatchClient {
    /// Downloads and delivers the results of a detached batch, until the batch finishes or a signal arrives.
    pub async fn download(
        &self,
        detach_record: &DetachRecord,
        prepared_batch: PreparedBatch<'_>,
        observer: &mut dyn BatchObserver,
        reporter: Box<dyn ResultReporter>,
        shutdown: &mut ShutdownReceiver,
    ) -> Result<RunReport, Error> {
        let replicas = self.replica_group(detach_record)?;
        let spool = prepared_batch.directory().spool();
        spool.create_dir()?;
        // Delete the partial results from the spool. The replicated log has all of their bytes, including those that
        // this machine received before the batch was detached.
        spool.remove_unassigned_files();
        let assembler = ResultAssembler {
            has_live_output: prepared_batch.batch().output.mode.is_live(),
            ..ResultAssembler::new(&spool, prepared_batch.recovered())
        };
        // The capacity is 1 because the results of each queued event, which may be large, take up space in the spool.
        let (sender, receiver) = mpsc::channel(1);
        let has_checkpoints = prepared_batch.batch().has_checkpoints();
        let fetch = async {
            let Err(error) = self.fetch_log(&*replicas, assembler, &sender).await;
            let _ = sender.send(DownloadEvent::WriteFailed(error)).await;
            std::future::pending().await
        };
        let report = tokio::select! {
            report = prepared_batch.download(observer, reporter, receiver, shutdown) => report?,
            never = fetch => never,
        };
        if has_checkpoints && report.completion.is_some() && report.shutdown_reason.is_none() {
            match self.replace_checkpoints(&*replicas).await {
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
        Ok(report)
    }

    /// Replaces the local task checkpoints, which date from when the batch was detached, with the current ones from the
    /// hosts.
    async fn replace_checkpoints(&self, replicas: &dyn ReplicaGroup) -> Result<(), ReplicaGroupError> {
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
        replicas: &dyn ReplicaGroup,
        mut assembler: ResultAssembler,
        download_events: &mpsc::Sender<DownloadEvent>,
    ) -> io::Result<Infallible> {
        let mut backoff = MIN_BACKOFF;
        loop {
            let (sender, follow_events) = mpsc::channel(MAX_QUEUED_EVENTS);
            let follow_started_at = Instant::now();
            let follow_log = replicas.follow(assembler.next_position, sender);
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
                    progress
                        .blocked_reason
                        .map(|reason| DownloadEvent::Notification(Notification::Blocked { reason: reason.to_string() }))
                }
            };
            if let Some(message) = download_event {
                let _ = download_events.send(message).await;
            }
        }
        Ok(())
    }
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
    /// The log position of the next record.
    pub(super) next_position: u64,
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
            next_position,
        }
    }

    /// Completes or discards the result of the attempt that `entry` finishes, if any.
    ///
    /// `is_new` is `false` if an earlier download has already applied the entry. The checksum is then not verified,
    /// because this download may have resumed in the middle of the result.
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
        match expected_summary.filter(|_| is_new && self.writer.received_bytes(attempt) > 0) {
            Some(summary) if !self.writer.finish(attempt, summary)? => {
                return Err(io::Error::other(format!(
                    "the result of attempt {attempt} in the replicated log is corrupt"
                )));
            }
            None if referenced_result(entry).is_some() => drop(self.writer.finish_unchecked(attempt)?),
            _ => {}
        }
        self.discard(attempt);
        Ok(())
    }

    /// Writes the partial results to the spool, where other code can read them.
    pub(super) fn flush(&mut self) {
        self.writer.flush();
    }

    fn discard(&mut self, attempt: AttemptId) {
        self.unfinished_result_positions.remove(&attempt);
        self.writer.abandon(attempt);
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
                self.unfinished_result_positions.entry(attempt).or_insert(position);
                self.writer.append_at(attempt, offset, body)?;
                if self.has_live_output {
                    self.writer.flush();
                }
                return Ok(None);
            }
        };
        for entry in &entries {
            self.finish_result(entry, position >= self.first_unapplied_position)?;
        }
        self.failed_attempts.iter_mut().for_each(|(_, remaining_records)| *remaining_records -= 1);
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
mod tests {
    use titan_manager::{AcceptedResult, HostId};
    use titan_proto::id::{Epoch, JobId, TaskId};
    use titan_proto::message::ResultSummary;
    use titan_store::spool::batch_spool;

    use super::*;

    const LOG_START: DownloadCursor = DownloadCursor { results_position: 0, entries_position: 0 };
    /// The `is_synced` argument of `RecoveredState::apply`.
    const IS_SYNCED: bool = true;

    fn attempt(attempt_number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number: attempt_number }
    }

    fn chunk_record(attempt_number: u32, offset: u64, body: &str) -> (RecordHeader, &str) {
        (RecordHeader::ResultChunk { attempt: attempt(attempt_number), offset }, body)
    }

    /// Returns the entry that accepts an attempt's result, which must be "one" for attempt 1 and "two" otherwise.
    fn result_accepted(attempt_number: u32) -> JournalEntry {
        let task = TaskId { job: JobId(0), index: attempt_number };
        let content = if attempt_number == 1 { b"one" } else { b"two" };
        let summary = ResultSummary { size_bytes: 3, crc: crc32fast::hash(content), run_time_us: 0 };
        let accepted =
            AcceptedResult { task, attempt: attempt(attempt_number), host: HostId(0), process: None, summary };
        JournalEntry::Manager { record: ManagerRecord::ResultAccepted(accepted), at_ms: 0 }
    }

    fn entries_record(entries: &[JournalEntry]) -> (RecordHeader, &'static str) {
        (RecordHeader::Entries(entries.to_vec()), "")
    }

    type EntriesAndCursor = (Vec<JournalEntry>, DownloadCursor);

    /// Downloads `log`, resuming from `cursor`. Returns the entries and the new cursor for each record that has
    /// entries, and the results of attempts 1 and 2.
    fn download(log: &[(RecordHeader, &str)], cursor: DownloadCursor) -> (Vec<EntriesAndCursor>, [Option<String>; 2]) {
        let DownloadCursor { results_position, entries_position } = cursor;
        let directory = tempfile::tempdir().unwrap();
        let mut recovered = RecoveredState::default();
        let spool = batch_spool(directory.path());
        spool.create_dir().unwrap();
        recovered.apply(JournalEntry::Downloaded { results_position, entries_position }, IS_SYNCED);
        let mut assembler = ResultAssembler::new(&spool, &recovered);
        let remaining_log = log[assembler.next_position as usize..].iter().cloned();
        let entries_and_cursors =
            remaining_log.filter_map(|(header, body)| assembler.add_record(header, body.as_bytes()).unwrap()).collect();
        let read_result = |attempt_number| {
            spool.open_attempt_result(attempt(attempt_number)).unwrap().map(|file| io::read_to_string(file).unwrap())
        };
        (entries_and_cursors, [1, 2].map(read_result))
    }

    /// Returns a log in which the result of attempt 1 is accepted between two chunks of the result of attempt 2.
    fn interleaved_log() -> [(RecordHeader, &'static str); 6] {
        let first_entries = entries_record(&[JournalEntry::CancelRequested, result_accepted(1)]);
        let second_entries = entries_record(&[result_accepted(2)]);
        [
            (RecordHeader::Empty, ""),
            chunk_record(1, 0, "one"),
            chunk_record(2, 0, "tw"),
            first_entries,
            chunk_record(2, 2, "o"),
            second_entries,
        ]
    }

    #[test]
    fn cursor_stays_at_start_of_unfinished_result() {
        let (entries_and_cursors, results) = download(&interleaved_log(), LOG_START);
        let expected_first = (
            vec![JournalEntry::CancelRequested, result_accepted(1)],
            DownloadCursor { results_position: 2, entries_position: 4 },
        );
        assert_eq!(
            entries_and_cursors,
            [expected_first, (vec![result_accepted(2)], DownloadCursor { results_position: 6, entries_position: 6 })]
        );
        assert_eq!(results, [Some("one".to_owned()), Some("two".to_owned())]);
    }

    #[test]
    fn resumed_download_completes_results_and_replays_only_result_entries() {
        let (entries_and_cursors, [_, second_result]) =
            download(&interleaved_log(), DownloadCursor { results_position: 2, entries_position: 4 });
        assert_eq!(
            entries_and_cursors[0],
            (vec![result_accepted(1)], DownloadCursor { results_position: 2, entries_position: 4 })
        );
        assert_eq!(second_result.unwrap(), "two");
    }

    #[test]
    fn resumed_download_skips_retried_results() {
        let directory = tempfile::tempdir().unwrap();
        let mut recovered = RecoveredState::default();
        recovered.apply(JournalEntry::Downloaded { results_position: 0, entries_position: 1 }, IS_SYNCED);
        recovered.retried_attempts.insert(attempt(1));
        let mut assembler = ResultAssembler::new(&batch_spool(directory.path()), &recovered);
        assert_eq!(
            assembler.add_record(entries_record(&[result_accepted(1), result_accepted(2)]).0, b"").unwrap().unwrap().0,
            [result_accepted(2)]
        );
    }

    #[test]
    fn overlapping_chunks_from_two_leaders_are_stored_once() {
        let log = [
            chunk_record(1, 0, "on"),
            (RecordHeader::Empty, ""),
            chunk_record(1, 1, "ne"),
            entries_record(&[result_accepted(1)]),
        ];
        assert_eq!(download(&log, LOG_START).1[0].as_deref(), Some("one"));
    }

    #[test]
    fn result_with_wrong_checksum_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let mut assembler = ResultAssembler::new(&batch_spool(directory.path()), &RecoveredState::default());
        assembler.add_record(chunk_record(1, 0, "").0, b"eno").unwrap();
        assert!(
            assembler
                .add_record(entries_record(&[result_accepted(1)]).0, b"")
                .unwrap_err()
                .to_string()
                .contains("corrupt")
        );
    }

    #[test]
    fn failed_attempt_output_is_retained_until_task_finishes() {
        let task = TaskId { job: JobId(0), index: 1 };
        let host = HostId(0);
        let reason = String::new();
        let record = ManagerRecord::AttemptFailed {
            task,
            attempt: attempt(1),
            host,
            reason: reason.into(),
            is_task_fault: true,
        };
        let log = [
            chunk_record(1, 0, "one"),
            entries_record(&[JournalEntry::Manager { record, at_ms: 0 }]),
            entries_record(&[result_accepted(1)]),
        ];
        assert_eq!(download(&log, LOG_START).1[0].as_deref(), Some("one"));
    }

    #[test]
    fn dropped_attempt_discards_output_and_advances_cursor() {
        let dropped = JournalEntry::Manager { record: ManagerRecord::AttemptDropped { attempt: attempt(1) }, at_ms: 0 };
        let (entries_and_cursors, results) =
            download(&[chunk_record(1, 0, "on"), entries_record(&[dropped])], LOG_START);
        assert_eq!(
            (entries_and_cursors[0].1, results),
            (DownloadCursor { results_position: 2, entries_position: 2 }, [None, None])
        );
    }
}
