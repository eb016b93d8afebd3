//! Reads a batch's status, tasks and output, whether it is local or detached, and keeps them current.

use std::path::Path;
use std::time::Duration;

use titan_config::Error;
use titan_control::client::{BatchClient, SnapshotUpdater};
use titan_report::ReportSource;
use titan_store::StoredBatch;
use titan_store::detached::DetachRecord;
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::history::{AttemptRecord, BatchHistory, HistoryReader};
use titan_store::spool::StoredResult;
use titan_store::view::BatchView;

use crate::handle::BatchHandle;

const LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(300);
const REMOTE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A read-only copy of everything that is known about a batch. It must stay in the Tokio runtime that created it.
pub struct BatchReader {
    pub stored: StoredBatch,
    pub view: BatchView,
    client: BatchClient,
    /// A temporary local copy of a detached batch.
    remote: Option<SnapshotUpdater>,
    journal: HistoryReader,
}

impl BatchHandle {
    /// Reads the batch. If it is detached, this downloads its log into a temporary directory.
    pub async fn read(&self) -> Result<BatchReader, Error> {
        let mut reader = BatchReader {
            stored: self.stored.clone(),
            view: BatchView::default(),
            client: self.client(),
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
            if let Some(remote) = self.client.snapshot().await? {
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
        let snapshot_dir = self.remote.as_ref().map(|remote| remote.snapshot.path.as_path());
        snapshot_dir.into_iter().chain([self.stored.path.as_path()]).collect()
    }

    /// Opens the stdout and stderr of an attempt, if any were stored.
    pub fn open_output(&self, attempt: &AttemptRecord) -> Option<StoredResult> {
        self.history().open_output(attempt, &self.result_dirs())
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
