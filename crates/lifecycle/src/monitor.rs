//! Counts what happens in a run, and publishes its status for other processes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use titan_engine::run::Ready;
use titan_engine::tally::Tally;
use titan_engine::tally::live::live;
use titan_engine::tally::names::Names;
use titan_manager::Manager;
use titan_report::metrics::Metrics;

/// Time between two writes of the status.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

pub struct Monitor {
    pub tally: Tally,
    pub names: Names,
    /// `None` if no other process can find the batch.
    directory: Option<PathBuf>,
    metrics: Option<Metrics>,
    next_status: Instant,
}

impl Monitor {
    pub(crate) fn new(ready: &Ready<'_>, is_stored: bool) -> Self {
        let batch = ready.batch();
        let metrics = batch.printing.metrics.as_ref().map(|file| {
            let stored = ready.directory().stored();
            Metrics::of(&stored, batch.folder.join(file)).going_on(&stored)
        });
        Self {
            tally: Tally::restored(batch, ready.hosts(), ready.past()),
            names: Names::of(batch, ready.jobs()),
            directory: is_stored.then(|| ready.directory().path().to_owned()),
            metrics,
            next_status: Instant::now() + STATUS_INTERVAL,
        }
    }

    /// Makes the next [`Self::tick`] write the status.
    pub fn expire_status(&mut self) {
        self.next_status = Instant::now();
    }

    /// Writes the status if it is due. Then returns why the batch is blocked, if it is.
    pub fn tick(&mut self, manager: &Manager) -> Option<String> {
        self.tally.observe(manager.controls());
        let directory = self.directory.as_ref().filter(|_| Instant::now() >= self.next_status)?;
        self.next_status = Instant::now() + STATUS_INTERVAL;
        let status = live(&self.tally, manager, |task| self.names.label(task));
        // If this fails, other processes read the previous status.
        let _ = status.write(directory);
        self.metrics.iter_mut().for_each(|metrics| metrics.tick(&status));
        status.blocked
    }
}
