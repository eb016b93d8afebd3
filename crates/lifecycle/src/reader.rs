//! Reads a batch's status, tasks and output, whether it is local or detached, and keeps them current.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use kernels::PreviewPatch;
use titan_config::Error;
use titan_control::client::{BatchClient, SnapshotUpdater};
use titan_control::selection::{FileLists, LogSelection, ResultPart};
use titan_fs::parent_dir;
use titan_manager::journal::ResultOrigin;
use titan_proto::id::AttemptId;
use titan_report::ReportSource;
use titan_spec::batch::Job;
use titan_store::detached::DetachRecord;
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::history::{AttemptRecord, BatchHistory, HistoryReader, OutputExtent};
use titan_store::spool::{StoredResult, retained_output};
use titan_store::view::BatchView;
use titan_store::{BatchStore, StoredBatch};

use crate::handle::BatchHandle;

const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(300);
const REMOTE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A read-only copy of everything that is known about a batch. It must stay in the Tokio runtime that created it.
///
/// The results of a detached batch stay on its hosts until [`Self::load_outputs`] or [`Self::load_previews`] asks.
pub struct BatchReader {
    pub stored: StoredBatch,
    pub view: BatchView,
    client: BatchClient,
    file_lists: FileLists,
    /// A temporary local copy of a detached batch.
    remote: Option<SnapshotUpdater>,
    journal: HistoryReader,
}

impl BatchHandle {
    /// Reads the batch. If it is detached, this downloads its journal into a temporary directory.
    pub async fn read(&self, file_lists: FileLists) -> Result<BatchReader, Error> {
        let mut reader = BatchReader {
            stored: self.stored.clone(),
            view: BatchView::default(),
            client: self.client(),
            file_lists,
            remote: None,
            journal: self.local_history(),
        };
        reader.refresh().await?;
        if let Some(damage) = &reader.journal.damage {
            self.frontend.warn(damage);
        }
        Ok(reader)
    }

    /// Returns a reader of the local journal, which has the values of a detached batch but not all of its outcomes.
    pub fn local_history(&self) -> HistoryReader {
        HistoryReader::new(&self.stored.path, self.specification().ok().map(|specification| specification.batch))
    }
}

impl BatchReader {
    /// Reads what has happened since the last call. Follows the batch if it is detached or downloaded meanwhile.
    pub async fn refresh(&mut self) -> Result<(), Error> {
        if let Some(remote) = &mut self.remote
            && !remote.update().await?
        {
            self.set_remote(None);
        }
        while self.remote.is_none() {
            let selection = LogSelection::new(ResultPart::Nothing, self.file_lists);
            if let Some(remote) = self.client.snapshot(selection).await? {
                self.set_remote(Some(remote));
                break;
            }
            self.view = BatchView::load_with_history(&self.stored, &mut self.journal)?;
            // A batch that was detached just now looks as if it had been interrupted.
            if DetachRecord::read(&self.stored.path).is_none() || EndMarker::read(&self.stored.path).is_some() {
                return Ok(());
            }
        }
        self.view = self.remote.as_ref().map(|remote| remote.view.clone()).unwrap_or_default();
        self.journal.catch_up()?;
        if self.is_running() {
            self.journal.history.observe_running(&self.view.progress, titan_system::now_ms());
        }
        Ok(())
    }

    /// Makes the output of attempts readable, as of the last refresh or later. If the batch has been downloaded
    /// meanwhile, this also advances the history to its end.
    pub async fn load_outputs(
        &mut self,
        select: impl for<'h> FnOnce(&'h BatchHistory) -> Vec<(&'h AttemptRecord, OutputExtent)>,
    ) -> Result<(), Error> {
        let Some(remote) = &mut self.remote else { return Ok(()) };
        let history = &self.journal.history;
        let mut attempts = select(history);
        // The result of a kernel's task is binary data.
        attempts.retain(|(attempt, _)| history.job(attempt.task.job).is_none_or(Job::is_command));
        if !remote.load_outputs(&attempts).await? {
            self.set_remote(None);
            self.view = BatchView::load_with_history(&self.stored, &mut self.journal)?;
        }
        Ok(())
    }

    /// Returns the preview patches of those of a kernel's tasks whose results are only on the hosts. Each task is given
    /// by its index and the attempt that completed it.
    pub async fn load_previews(
        &mut self,
        tasks: &[(u32, AttemptId)],
        max_size: (u32, u32),
    ) -> Result<BTreeMap<u32, Option<PreviewPatch>>, Error> {
        let Some(remote) = &mut self.remote else { return Ok(BTreeMap::new()) };
        remote.load_previews(tasks, max_size).await
    }

    /// Switches to another journal, which is then read from its start.
    fn set_remote(&mut self, remote: Option<SnapshotUpdater>) {
        let batch_dir = remote.as_ref().map_or(&self.stored.path, |remote| &remote.snapshot.path);
        self.journal = HistoryReader::new(batch_dir, self.journal.history.batch.take());
        self.remote = remote;
    }

    pub fn history(&self) -> &BatchHistory {
        &self.journal.history
    }

    pub fn is_running(&self) -> bool {
        self.view.state == BatchLifecycle::Running
    }

    pub fn is_detached(&self) -> bool {
        self.remote.is_some()
    }

    /// Returns a suitable interval between calls of [`Self::refresh`].
    pub fn poll_interval(&self) -> Duration {
        if self.is_detached() { REMOTE_POLL_INTERVAL } else { LOCAL_POLL_INTERVAL }
    }

    /// Returns the directory with the batch's current journal and service logs.
    pub fn journal_dir(&self) -> &Path {
        self.journal.batch_dir()
    }

    /// Returns the directories that hold results and output. A snapshot omits what was already downloaded.
    pub fn result_dirs(&self) -> Vec<&Path> {
        let mut dirs = self.remote.as_ref().map(SnapshotUpdater::result_dirs).unwrap_or_default();
        dirs.push(&self.stored.path);
        dirs
    }

    /// Opens the stdout and stderr of an attempt, if any were stored and, for a detached batch, loaded.
    pub fn open_output(&self, attempt: &AttemptRecord) -> Option<StoredResult> {
        self.history().open_output(attempt, &self.result_dirs())
    }

    /// Opens the stdout and stderr of the attempt that made a reused result, if its batch still has any.
    pub fn open_original_output(&self, origin: &ResultOrigin) -> Option<StoredResult> {
        let batch = BatchStore::new(parent_dir(&self.stored.path)).resolve(&origin.batch.id).ok()?;
        // A newer batch may have the same ID.
        if batch.key() != origin.batch {
            return None;
        }
        retained_output::open(&batch.path, Some(origin.attempt?), Some(origin.task))
    }

    pub fn report_source(&self) -> ReportSource<'_> {
        ReportSource {
            stored: &self.stored,
            view: &self.view,
            history: self.history(),
            result_dirs: self.result_dirs(),
        }
    }
}
