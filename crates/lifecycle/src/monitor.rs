//! Tracks the progress of a run, and publishes its status for other processes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use titan_engine::driver::ManagerView;
use titan_engine::run::PreparedBatch;
use titan_engine::tally::BatchTally;
use titan_engine::tally::names::TaskNames;
use titan_engine::tally::progress::batch_progress;
use titan_report::metrics::MetricsFile;

/// Time until the first write of the status file. The interval between writes then doubles, up to [`STATUS_INTERVAL`].
const FIRST_STATUS_DELAY: Duration = Duration::from_millis(50);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// In this time at the start of a run, hosts are expected to be connecting. Only the status file describes that.
const STARTUP_TIME: Duration = Duration::from_secs(1);

/// Tracks the progress of a run, and periodically writes the status file and the metrics file.
pub struct BatchMonitor {
    pub tally: BatchTally,
    pub task_names: TaskNames,
    /// The directory in which the batch is stored.
    pub batch_dir: PathBuf,
    /// `false` for an ephemeral batch, which other processes cannot find, so that it needs no status file.
    is_persistent: bool,
    metrics_file: Option<MetricsFile>,
    next_status_at: Instant,
}

impl BatchMonitor {
    pub(crate) fn new(prepared: &PreparedBatch<'_>, is_persistent: bool) -> Self {
        let batch = prepared.batch();
        let metrics_file = batch.output.metrics_path.as_ref().map(|path| {
            let stored = prepared.directory().to_stored();
            MetricsFile::new(&stored, batch.working_dir.join(path)).with_previous_progress(&stored)
        });
        Self {
            tally: BatchTally::for_batch(batch, prepared.host_names()),
            task_names: TaskNames::new(prepared),
            batch_dir: prepared.directory().path().to_owned(),
            is_persistent,
            metrics_file,
            next_status_at: Instant::now() + FIRST_STATUS_DELAY,
        }
    }

    /// Forces the next [`Self::tick`] to write the status.
    pub fn make_status_due(&mut self) {
        self.next_status_at = Instant::now();
    }

    /// Writes the status file if it is due.
    ///
    /// Returns the reason why the batch is blocked, if it is. Always returns `None` if no write was due.
    pub fn tick(&mut self, view: ManagerView<'_>) -> Option<String> {
        self.tally.refresh(view);
        if !self.is_persistent || Instant::now() < self.next_status_at {
            return None;
        }
        let age = self.tally.started_at.elapsed();
        self.next_status_at = Instant::now() + age.min(STATUS_INTERVAL);
        let status =
            batch_progress(&self.tally, view, &self.task_names.naming).with_completed_commands(&self.batch_dir);
        // If this fails, other processes read the previous status.
        let _ = status.write(&self.batch_dir);
        if age < STARTUP_TIME {
            return None;
        }
        if let Some(metrics) = &mut self.metrics_file {
            metrics.tick(&status);
        }
        status.blocked_reason.map(|reason| reason.text)
    }
}
