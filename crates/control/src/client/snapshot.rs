//! Creates a temporary local copy of a detached batch, for commands that read its log and output without changing the
//! batch directory.
//!
//! The copy holds what its [`LogSelection`] names. Most commands select no results, and then add the few that they show
//! ([`results`]).

mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fs_err as fs;
use titan_config::Error;
use titan_manager::journal::{BootId, JournalEntry, RecoveredState};
use titan_manager::{ManagerRecord, TaskLifecycle, TaskOutcome};
use titan_proto::id::{AttemptId, TaskId};
use titan_store::detached::DetachRecord;
use titan_store::end_marker::EndMarker;
use titan_store::journal::{self, BatchJournal};
use titan_store::spool::{Spool, batch_spool};
use titan_store::view::BatchView;
use titan_system::{RealSystem, System};

use super::BatchClient;
use super::download::ResultAssembler;
use super::raft_group::RaftGroup;
use super::replicas::ReplicaGroupError;
use crate::record::{RecordHeader, referenced_result};
use crate::selection::LogSelection;
use results::LoadedResults;

/// A temporary batch directory with the selected contents of a detached batch. It is removed on drop.
#[derive(Debug)]
pub struct DetachedBatchSnapshot {
    pub path: PathBuf,
}

impl Drop for DetachedBatchSnapshot {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// A snapshot that can be brought up to date. It holds connections, so it must stay in one Tokio runtime.
pub struct SnapshotUpdater {
    /// The status of the batch, as of the start of the last update.
    pub view: BatchView,
    client: BatchClient,
    detach_record: DetachRecord,
    replicas: Arc<RaftGroup>,
    /// `None` if the local journal is complete.
    log_copy: Option<LogCopy>,
    results: LoadedResults,
    /// Declared last, because dropping a [`LogCopy`] still writes to the directory.
    pub snapshot: DetachedBatchSnapshot,
}

/// Copies the records of the replicated log that the local journal is missing into a snapshot.
struct LogCopy {
    assembler: ResultAssembler,
    entries: EntryCopy,
    /// Whether a daemon has left out a part of a result.
    has_skipped_results: bool,
}

/// Appends entries to the journal of a snapshot, and assigns their results to the tasks.
struct EntryCopy {
    spool: Spool,
    journal: BatchJournal,
    overlap: JournalOverlap,
    /// The position of the first record whose entries a download has not applied.
    first_unapplied_position: u64,
    /// The last attempt of each failed task, whose result a retry would replace.
    failed_attempts: BTreeMap<TaskId, AttemptId>,
}

impl BatchClient {
    /// Takes a snapshot of a detached batch. Returns `None` if the batch is not detached, in which case its own
    /// directory is up to date.
    pub async fn snapshot(&self, selection: LogSelection) -> Result<Option<SnapshotUpdater>, Error> {
        let Some(detach_record) = DetachRecord::read(&self.batch.path) else { return Ok(None) };
        self.unless_downloaded(self.take_snapshot(detach_record, selection).await)
    }

    /// Returns `None` instead of an error if a concurrent download has finished and removed the batch from its hosts.
    fn unless_downloaded<T>(&self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(_) if EndMarker::read(&self.batch.path).is_some() => Ok(None),
            result => result.map(Some),
        }
    }

    async fn take_snapshot(
        &self,
        detach_record: DetachRecord,
        selection: LogSelection,
    ) -> Result<SnapshotUpdater, Error> {
        let replicas = self.replica_group(&detach_record)?;
        let progress = self.with_slow_response_notice(replicas.status()).await.map_err(|error| query_error(&error))?;
        let snapshot = DetachedBatchSnapshot { path: self.batch.path.join(format!("snapshot-{}", std::process::id())) };
        let log_copy = LogCopy::start(&self.batch.path, &snapshot.path, selection)?;
        let results = LoadedResults::new(&snapshot.path);
        let view = BatchView::from_remote(&self.batch, &detach_record, progress);
        let mut updater =
            SnapshotUpdater { view, client: self.clone(), detach_record, replicas, log_copy, results, snapshot };
        updater.copy_new_records().await?;
        Ok(updater)
    }
}

impl SnapshotUpdater {
    /// Downloads what is new. Returns `false` if the batch is no longer on these hosts, which ends the snapshot.
    pub async fn update(&mut self) -> Result<bool, Error> {
        let current_record = DetachRecord::read(&self.client.batch.path);
        if current_record.is_none_or(|record| record.secret != self.detach_record.secret) {
            return Ok(false);
        }
        let result = async {
            let progress = self.replicas.status().await.map_err(|error| query_error(&error))?;
            self.view = BatchView::from_remote(&self.client.batch, &self.detach_record, progress);
            self.copy_new_records().await
        };
        let result = result.await;
        Ok(self.client.unless_downloaded(result)?.is_some())
    }

    async fn copy_new_records(&mut self) -> Result<(), Error> {
        self.view.progress.write(&self.snapshot.path)?;
        let Some(log_copy) = &mut self.log_copy else { return Ok(()) };
        log_copy.catch_up(&self.replicas).await
    }
}

impl LogCopy {
    /// Copies the local journal into the snapshot. Returns `None` if that journal is complete.
    fn start(batch_dir: &Path, snapshot_dir: &Path, selection: LogSelection) -> Result<Option<Self>, Error> {
        let spool = batch_spool(snapshot_dir);
        spool.create_dir()?;
        spool.enable_output_retention();
        fs::copy(batch_dir.join(journal::JOURNAL_FILE), snapshot_dir.join(journal::JOURNAL_FILE))?;
        let system: Arc<dyn System> = Arc::new(RealSystem);
        let mut recovered = RecoveredState::default();
        let mut overlap = JournalOverlap::default();
        let journal = BatchJournal::open(&system, snapshot_dir, |entry, is_synced| {
            overlap.observe(&entry);
            recovered.apply(entry, is_synced);
        })
        .map_err(Error::local)?;
        if recovered.exit.is_some_and(|exit| exit.is_final) {
            return Ok(None);
        }
        // `download_positions` is the download cursor. Its first element is the log position from which to read, and
        // its second is the position of the first record whose entries have not been applied.
        recovered.download_positions.0 = overlap.start_position();
        let mut assembler = ResultAssembler::new(&spool, &recovered);
        assembler.selection = selection;
        let first_unapplied_position = recovered.download_positions.1;
        Ok(Some(Self {
            assembler,
            entries: EntryCopy { spool, journal, overlap, first_unapplied_position, failed_attempts: BTreeMap::new() },
            has_skipped_results: false,
        }))
    }

    /// Copies the records that have been committed since the last call.
    async fn catch_up(&mut self, replicas: &RaftGroup) -> Result<(), Error> {
        let Self { assembler, entries, .. } = self;
        self.has_skipped_results |= assembler
            .read_to_end(replicas, &mut |assembler, header, body| entries.add_record(assembler, header, body))
            .await?;
        Ok(self.entries.journal.sync()?)
    }
}

impl EntryCopy {
    fn add_record(&mut self, assembler: &mut ResultAssembler, header: RecordHeader, body: &[u8]) -> io::Result<()> {
        let Some((entries, _)) = assembler.add_record(header, body)? else { return Ok(()) };
        let is_after_cursor = assembler.next_position > self.first_unapplied_position;
        // Skip results before the cursor: this machine already has them, and they may have been downloaded again only
        // in part.
        let new_entries = if is_after_cursor { &entries[..] } else { &[] };
        for entry in new_entries {
            let Some((task, attempt)) = referenced_result(entry) else { continue };
            if let Some(earlier_attempt) = self.failed_attempts.remove(&task).filter(|earlier| *earlier != attempt) {
                self.spool.remove_superseded(task, Some(earlier_attempt));
            }
            self.spool.assign(attempt, task)?;
            if let JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } = entry
                && outcome.state == TaskLifecycle::Failed
            {
                self.failed_attempts.insert(task, attempt);
            }
        }
        self.journal.append(self.overlap.retain_missing(entries, is_after_cursor), None);
        Ok(())
    }
}

pub(super) fn query_error(error: &ReplicaGroupError) -> Error {
    Error::hosts(format!("cannot query the batch's manager replicas: {error}"))
}

/// Tracks how the local journal overlaps the replicated log, so that a snapshot neither repeats nor omits entries.
///
/// The download cursor, which is the position in the replicated log at which a download resumes, is not enough, for two
/// reasons:
///
/// - A download journals the entries of a record before it advances the cursor, so the journal can be ahead of the
///   cursor.
/// - For a task with output files, a download journals `TaskFinished` only once it has committed the files to their
///   local paths. This may happen before or after it reads the leader's `TaskFinished`, so the journal can be either
///   ahead or behind.
#[derive(Default)]
struct JournalOverlap {
    /// The position from which the download would resume.
    cursor_position: u64,
    /// The entries journaled after the cursor last advanced. `None` until a download starts.
    entries_after_cursor: Option<Vec<JournalEntry>>,
    /// The attempts whose output files are not committed yet, each with the cursor position before its result.
    uncommitted_attempts: BTreeMap<AttemptId, u64>,
    /// The attempts whose output files have been committed, so that the local journal has their `TaskFinished` entry.
    committed_attempts: BTreeSet<AttemptId>,
}

impl JournalOverlap {
    /// Processes the next entry of the local journal.
    fn observe(&mut self, entry: &JournalEntry) {
        match entry {
            // The cursor is reset when the batch resumes locally, because detaching again starts a new replicated log.
            JournalEntry::Downloaded { entries_position: 0, .. } => *self = Self::default(),
            JournalEntry::Downloaded { results_position, .. } => {
                (self.cursor_position, self.entries_after_cursor) = (*results_position, Some(Vec::new()));
            }
            JournalEntry::ManagerStarted { boot: BootId::Replicated, .. } => {
                self.entries_after_cursor.get_or_insert_default();
            }
            JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), .. } => {
                self.uncommitted_attempts.insert(result.attempt, self.cursor_position);
            }
            _ => {
                if let Some(attempt) = final_attempt(entry) {
                    let was_uncommitted = self.uncommitted_attempts.remove(&attempt).is_some();
                    if was_uncommitted {
                        self.committed_attempts.insert(attempt);
                    }
                }
            }
        }
        if let Some(entries) = &mut self.entries_after_cursor {
            entries.push(entry.clone());
        }
    }

    /// Returns the position from which the replicated log must be read to get every entry that the local journal is
    /// missing.
    fn start_position(&self) -> u64 {
        self.uncommitted_attempts.values().copied().fold(self.cursor_position, u64::min)
    }

    /// Filters the entries of the next replicated record down to those that the local journal is missing.
    fn retain_missing(&mut self, mut entries: Vec<JournalEntry>, is_after_cursor: bool) -> Vec<JournalEntry> {
        // The local journal is ahead by at most one record.
        let local_entries =
            if is_after_cursor { self.entries_after_cursor.take().unwrap_or_default() } else { Vec::new() };
        entries.retain(|entry| match final_attempt(entry) {
            Some(attempt) if self.uncommitted_attempts.contains_key(&attempt) => true,
            Some(attempt) if self.committed_attempts.contains(&attempt) => false,
            // Drop the leader's `TaskReported` entries, because only the local machine knows which results were
            // delivered to the user.
            _ => {
                is_after_cursor && !matches!(entry, JournalEntry::TaskReported { .. }) && !local_entries.contains(entry)
            }
        });
        entries
    }
}

/// Returns the last attempt of the task that `entry` finishes, if any.
fn final_attempt(entry: &JournalEntry) -> Option<AttemptId> {
    if let JournalEntry::Manager {
        record: ManagerRecord::TaskFinished { outcome: TaskOutcome { attempt, .. }, .. },
        ..
    } = entry
    {
        *attempt
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::{AcceptedResult, HostId};
    use titan_proto::id::{Epoch, JobId};
    use titan_proto::message::ResultSummary;

    use super::*;

    const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
    const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };
    // Values for the `is_after_cursor` argument of `retain_missing`.
    const AFTER_CURSOR: bool = true;
    const BEFORE_CURSOR: bool = false;

    fn cursor_entry(position: u64) -> JournalEntry {
        JournalEntry::Downloaded { results_position: position, entries_position: position }
    }

    fn result_accepted() -> JournalEntry {
        let summary = ResultSummary { size_bytes: 0, crc: 0, run_time_us: 0 };
        let result = AcceptedResult { task: TASK, attempt: ATTEMPT, host: HostId(0), process: None, summary };
        JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), at_ms: 0 }
    }

    fn task_finished(at_ms: u64) -> JournalEntry {
        let outcome = TaskOutcome {
            task: TASK,
            state: TaskLifecycle::Completed,
            attempt: Some(ATTEMPT),
            attempt_count: 1,
            has_result: true,
            host: None,
            reason: None,
            process: None,
        };
        JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, summary: None }, at_ms }
    }

    fn overlap_with(local_journal: &[JournalEntry]) -> JournalOverlap {
        let mut overlap = JournalOverlap::default();
        for entry in local_journal {
            overlap.observe(entry);
        }
        overlap
    }

    #[test]
    fn partially_logged_record_is_completed() {
        let mut overlap = overlap_with(&[cursor_entry(1), task_finished(0)]);
        assert_eq!(
            overlap.retain_missing(vec![task_finished(0), JournalEntry::CancelRequested], AFTER_CURSOR),
            [JournalEntry::CancelRequested]
        );
    }

    #[test]
    fn task_finish_is_fetched_while_files_are_uncommitted() {
        let mut overlap = overlap_with(&[cursor_entry(1), result_accepted(), cursor_entry(5)]);
        assert_eq!(overlap.start_position(), 1);
        assert_eq!(
            overlap.retain_missing(vec![result_accepted(), task_finished(0)], BEFORE_CURSOR),
            [task_finished(0)]
        );
    }

    #[test]
    fn task_finish_is_not_repeated_after_files_are_committed() {
        let mut overlap = overlap_with(&[cursor_entry(1), result_accepted(), task_finished(0), cursor_entry(5)]);
        assert_eq!(overlap.start_position(), 5);
        assert_eq!(overlap.retain_missing(vec![task_finished(7)], AFTER_CURSOR), []);
    }
}
