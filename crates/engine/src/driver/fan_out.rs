//! Reads the rows of the jobs that fan out, when the manager asks for them, and journals them before any of their tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use titan_manager::ManagerEvent;
use titan_manager::journal::{JournalEntry, RowChunk};
use titan_proto::id::JobId;
use titan_system::boxed;
use tokio::sync::mpsc;

use super::BatchDriver;
use super::notification::Notification;
use crate::tasks::feed::FeedEvent;
use crate::tasks::rows::{self, FanOutError, NewRows};

/// The reads that are in progress.
pub(crate) struct RowReads {
    jobs: BTreeSet<JobId>,
    results: mpsc::Sender<FeedEvent>,
}

impl RowReads {
    pub(crate) fn new(results: mpsc::Sender<FeedEvent>) -> Self {
        Self { jobs: BTreeSet::new(), results }
    }
}

impl BatchDriver<'_> {
    pub(super) fn start_reading_rows(&mut self, job: JobId) {
        if !self.core.manager.needs_rows(job) {
            return;
        }
        if self.core.sinks.has_uncommitted_failures() {
            return self.staging.held.fan_outs.push(job);
        }
        let is_first_read = self.inputs.row_reads.jobs.insert(job);
        if !is_first_read {
            return;
        }
        let read = self.staging.read_rows(Arc::clone(&self.job_tasks[job.0 as usize]));
        let results = self.inputs.row_reads.results.clone();
        tokio::spawn(boxed(async move {
            // Either step fails only if the batch is ending.
            if let Ok(rows) = read.await {
                let _ = results.send(FeedEvent::RowsRead { job, rows }).await;
            }
        }));
    }

    pub(super) fn on_rows_read(&mut self, job: JobId, rows: Result<NewRows, FanOutError>) {
        self.inputs.row_reads.jobs.remove(&job);
        // The job may have been cancelled in the meantime.
        if !self.core.manager.needs_rows(job) {
            return;
        }
        let event = rows.and_then(|NewRows { rows, warnings }| {
            for text in warnings {
                self.notify(&Notification::RowsWarning { text });
            }
            let chunks = RowChunk::split(job, &rows);
            let event = rows::install(job, rows, &*self.job_tasks[job.0 as usize], self.staging.versions())?;
            for chunk in chunks {
                self.core.append_entry(JournalEntry::RowsRead(chunk), None);
            }
            Ok(event)
        });
        self.handle_event(event.unwrap_or_else(|error| ManagerEvent::RowsInvalid { job, reason: error.to_string() }));
    }
}
