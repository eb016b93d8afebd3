//! A read-only view of a batch's status, for other processes. The status comes from the progress snapshot if the batch
//! is running, and from its [`BatchHistory`] otherwise.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_fs::error_with_path;
use titan_manager::journal::recovered::ManagerExit;
use titan_manager::journal::{self, JournalEntry, RecoveredState};

use super::StoredBatch;
use super::detached::DetachRecord;
use super::end_marker::{BatchLifecycle, EndMarker};
use super::history::{BatchHistory, HistoryReader};
use super::host_status::HostStatus;
use super::journal::JOURNAL_FILE;
use super::lock::LockHolder;
use super::owner::BatchOwner;
use super::progress::BatchProgress;
use super::specification::reject_legacy;
use super::task_count;
use super::transfer_progress::HandoverUploadFile;

/// The state and progress of a batch.
#[derive(Debug, Clone, Default)]
pub struct BatchView {
    pub state: BatchLifecycle,
    /// The local process that is running the batch.
    pub holder: Option<LockHolder>,
    /// The hosts that run the manager replicas and store the results, if the batch is detached.
    pub manager_hosts: Vec<String>,
    /// How the batch's last manager exited.
    pub last_exit: Option<ManagerExit>,
    pub progress: BatchProgress,
    /// Why the progress may be incomplete, with a hint. Set by [`Self::load`] if the journal is damaged.
    pub damage: Option<String>,
}

/// A batch's state and task counts, without further details.
#[derive(Debug)]
pub struct BatchOverview {
    pub state: BatchLifecycle,
    pub completed: u64,
    pub failed: u64,
    pub total: u64,
    /// Whether more tasks may still be added, so that `total` is not final.
    pub is_growing: bool,
    /// See [`BatchProgress::final_total`].
    pub final_total: Option<u64>,
    pub exit_code: Option<u8>,
}

impl BatchView {
    /// Loads the view from local files only. For a detached batch, this uses the progress that its hosts last reported.
    pub fn load(batch: &StoredBatch) -> Result<Self, Error> {
        let owner = BatchOwner::detect(&batch.path);
        if let BatchOwner::Hosts(record) = &owner {
            let progress = match DetachRecord::cached_progress(&batch.path) {
                Some(progress) => progress,
                None => BatchProgress { workers: Vec::new(), ..Self::from_journal(batch, None)?.progress },
            };
            return Ok(Self::from_remote(batch, record, progress));
        }
        let holder = owner.process().cloned();
        Self::from_snapshot(batch, holder.as_ref()).map_or_else(|| Self::from_journal(batch, holder), Ok)
    }

    /// Like [`Self::load`] for a batch that is not detached, but also brings `reader` up to date.
    pub fn load_with_history(batch: &StoredBatch, reader: &mut HistoryReader) -> Result<Self, Error> {
        // Find the owner first, so that the history of a batch that appears to have stopped is complete.
        let holder = BatchOwner::detect(&batch.path).process().cloned();
        let snapshot_view = Self::from_snapshot(batch, holder.as_ref());
        catch_up(reader, holder.as_ref())?;
        let view = snapshot_view.unwrap_or_else(|| Self::from_history(batch, holder, &reader.history));
        if view.state == BatchLifecycle::Running {
            reader.history.observe_running(&view.progress, titan_system::now_ms());
        }
        Ok(view)
    }

    /// Builds the view of a detached batch from the progress that its hosts reported.
    pub fn from_remote(batch: &StoredBatch, record: &DetachRecord, mut progress: BatchProgress) -> Self {
        // The leader's transfers do not cross this machine's link, but those of a download in progress do.
        let download_progress = super::lock::batch_holder(&batch.path).and_then(|_| BatchProgress::read(&batch.path));
        (progress.upload, progress.download) = (None, download_progress.and_then(|progress| progress.download));
        let state = progress.end_marker.as_ref().map_or(BatchLifecycle::Running, |end_marker| end_marker.state);
        let last_exit = progress.end_marker.as_ref().map(EndMarker::exit);
        Self { state, holder: None, manager_hosts: record.replica_names(), last_exit, progress, damage: None }
    }

    /// Loads the view of a batch that this process has just stopped running. Ignores the lock, which this process may
    /// still hold.
    pub fn load_after_exit(batch: &StoredBatch) -> Result<Self, Error> {
        Self::from_journal(batch, None)
    }

    /// Returns the view that the process in `holder` has published, if it has.
    fn from_snapshot(batch: &StoredBatch, holder: Option<&LockHolder>) -> Option<Self> {
        let holder = Some(holder?.clone());
        let mut progress = BatchProgress::read(&batch.path)?;
        progress.upload = HandoverUploadFile::read(&batch.path).or(progress.upload);
        Some(Self {
            state: BatchLifecycle::Running,
            holder,
            manager_hosts: Vec::new(),
            last_exit: None,
            progress,
            damage: None,
        })
    }

    fn from_journal(batch: &StoredBatch, holder: Option<LockHolder>) -> Result<Self, Error> {
        // Only the ids of running tasks depend on the specification.
        let specification = holder.as_ref().and_then(|_| batch.specification(&reject_legacy).ok());
        let mut reader = HistoryReader::new(&batch.path, specification.map(|specification| specification.batch));
        catch_up(&mut reader, holder.as_ref())?;
        let view = Self::from_history(batch, holder, &reader.history);
        Ok(Self { damage: reader.damage, ..view })
    }

    /// Builds the view of a local batch. `holder` is the process that runs it, if any.
    pub fn from_history(batch: &StoredBatch, holder: Option<LockHolder>, history: &BatchHistory) -> Self {
        let mut progress = history.progress();
        progress.expected_total =
            if progress.is_growing { task_count::read(&batch.path, progress.total) } else { None };
        progress.upload = HandoverUploadFile::read(&batch.path);
        let outcome = progress.end_marker.take();
        let state = match (&holder, EndMarker::read(&batch.path).or(outcome)) {
            (Some(_), _) => BatchLifecycle::Running,
            (None, outcome) => outcome.map_or(BatchLifecycle::Interrupted, |outcome| outcome.state),
        };
        if holder.is_some() && history.exit.is_none() {
            // The process has not written its first progress snapshot yet.
            for worker in &mut progress.workers {
                worker.state = HostStatus::Starting;
            }
        }
        let last_exit = if holder.is_none() { history.exit } else { None };
        Self { state, holder, manager_hosts: Vec::new(), last_exit, progress, damage: None }
    }
}

/// Reads the new entries of a journal that only `holder` can be writing.
fn catch_up(reader: &mut HistoryReader, holder: Option<&LockHolder>) -> Result<(), Error> {
    // A process that has only just started may not have created the journal yet.
    if holder.is_none() || reader.batch_dir().join(JOURNAL_FILE).exists() {
        reader.catch_up()?;
    }
    if holder.is_none() {
        reader.mark_stopped();
    }
    Ok(())
}

impl BatchOverview {
    /// Returns `None` if the batch cannot be read.
    pub fn load(batch: &StoredBatch) -> Option<Self> {
        let owner = BatchOwner::detect(&batch.path);
        if let (BatchOwner::Unowned, Some(end_marker)) = (&owner, EndMarker::read(&batch.path)) {
            return Some(Self {
                state: end_marker.state,
                completed: end_marker.completion.completed,
                failed: end_marker.completion.failed,
                total: end_marker.created_count(),
                is_growing: false,
                final_total: Some(end_marker.final_total(&batch.path)),
                exit_code: Some(end_marker.exit_code),
            });
        }
        let BatchView { state, last_exit, progress, .. } = BatchView::load(batch).ok()?;
        let BatchProgress { completed, failed, total, is_growing, .. } = progress;
        let exit_code = last_exit.map(|exit| exit.exit_code);
        Some(Self { state, completed, failed, total, is_growing, final_total: progress.final_total(), exit_code })
    }
}

/// Calls `visit` with each entry of a batch's journal. Another process may still be appending to the journal.
pub fn read_journal(batch_dir: &Path, mut visit: impl FnMut(JournalEntry)) -> Result<(), Error> {
    let path = batch_dir.join(JOURNAL_FILE);
    let bytes = fs::read(&path).map_err(|error| read_error(&error_with_path(&path, &error)))?;
    let result = journal::read(&bytes, |entry, _| visit(entry));
    let hint = || crate::journal::damage::recovery_hint(batch_dir);
    result.map(drop).map_err(|error| read_error(&format!("{}: {error}", path.display())).with_hint(hint()))
}

/// Replays a batch's journal and returns the state from which a manager would resume.
pub fn recover_state(batch_dir: &Path) -> Result<RecoveredState, Error> {
    let mut recovered = RecoveredState::default();
    read_journal(batch_dir, |entry| recovered.apply(entry, true)).map(|()| recovered)
}

fn read_error(cause: &dyn std::fmt::Display) -> Error {
    Error::local(format!("cannot read the batch state: {cause}"))
}
