//! The report that the driver returns at the end of a run.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use kernels::SinkReport;
use titan_manager::{BatchCompletion, HostId};
use titan_project::report::OutputReport;
use titan_spec::batch::JobDurations;
use titan_store::shutdown::ShutdownReason;

use super::totals::BatchTotals;

/// The state of a batch after a run, independent of the outcomes of its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchDisposition {
    /// The batch is on the local machine, and can be resumed unless it has finished.
    Local,
    /// The batch was cancelled permanently.
    Cancelled,
    /// The batch continues on its hosts, because it was detached or its download was interrupted.
    Detached,
    /// A download found that no host has the batch anymore.
    Lost,
}

/// Describes how and why a run ended. [`BatchOutcome`](crate::outcome::BatchOutcome) classifies the report.
#[derive(Debug)]
pub struct RunReport {
    /// The manager's final result, or `None` if the batch did not finish.
    pub completion: Option<BatchCompletion>,
    /// When a detached batch finished on its hosts, in milliseconds since the Unix epoch. `None` for a local run.
    pub finished_at_ms: Option<u64>,
    /// The signal or internal event that stopped the batch.
    pub shutdown_reason: Option<ShutdownReason>,
    pub disposition: BatchDisposition,
    /// A local write error that stopped the batch, or that deferred a result until the batch is resumed.
    pub write_error: Option<io::Error>,
    /// A local write error that failed a task.
    pub task_write_error: Option<io::Error>,
    /// Whether printing stopped partway through a task's output. A resume prints the rest.
    pub is_output_partial: bool,
    /// The reports of the sinks, which deliver the results. `None` if the sinks did not finish.
    pub sink_reports: Option<Vec<SinkReport>>,
    /// How long the sinks and their output files took to finish after the last task.
    pub output_finish_time: Duration,
    /// The error from reading the input values, which prevented more tasks from being created.
    pub feed_error: Option<String>,
    /// Whether a job could still have received more tasks, so that the total is unknown.
    pub has_open_jobs: bool,
    /// Whether any host has reported that it retains files that tasks wrote and that were not downloaded.
    pub has_retained_files: bool,
    /// Whether a task that may have side effects has run again after its attempt was lost.
    pub has_repeated_tasks: bool,
    /// The hosts that have not confirmed the end of their tasks, each with the time for which these may still run.
    pub unconfirmed_hosts: BTreeMap<HostId, Duration>,
    /// What the remaining tasks need, if the batch has stopped because no reachable host has it.
    pub unmet_requirements: Option<String>,
    /// The most memory that a task could request, if that is known.
    pub max_host_memory_bytes: Option<u64>,
    /// IDs of the Slurm jobs and Kubernetes pods whose cancellation was not confirmed.
    pub unreleased_allocations: Vec<String>,
    pub totals: BatchTotals,
    pub job_durations_us: JobDurations,
    pub output_report: OutputReport,
    /// The first report of a host that it has lost results of completed tasks.
    pub lost_results: Option<(HostId, String)>,
    /// Whether the results differ from those of a local run. Set once the run has ended.
    pub has_wrong_results: bool,
    /// The output files that were committed (moved to their destinations) if the batch succeeded, or the error from
    /// committing them.
    pub output_files: io::Result<Vec<PathBuf>>,
}

impl RunReport {
    /// Returns the local write error that stopped the batch or prevented its outputs from being committed.
    pub(crate) fn local_error(&self) -> Option<&io::Error> {
        self.write_error.as_ref().or(self.output_files.as_ref().err())
    }

    pub fn take_local_error(&mut self) -> Option<io::Error> {
        if self.write_error.is_some() || self.output_files.is_ok() {
            return self.write_error.take();
        }
        std::mem::replace(&mut self.output_files, Ok(Vec::new())).err()
    }

    /// Returns true if the user or the embedding program has cancelled the batch, so that it cannot be resumed.
    pub fn is_cancelled(&self) -> bool {
        self.disposition == BatchDisposition::Cancelled || self.shutdown_reason == Some(ShutdownReason::Dropped)
    }
}

impl Default for RunReport {
    fn default() -> Self {
        Self {
            completion: None,
            finished_at_ms: None,
            shutdown_reason: None,
            disposition: BatchDisposition::Local,
            write_error: None,
            task_write_error: None,
            is_output_partial: false,
            sink_reports: None,
            output_finish_time: Duration::ZERO,
            feed_error: None,
            has_open_jobs: false,
            has_retained_files: false,
            has_repeated_tasks: false,
            unconfirmed_hosts: BTreeMap::new(),
            unmet_requirements: None,
            max_host_memory_bytes: None,
            unreleased_allocations: Vec::new(),
            totals: BatchTotals::default(),
            job_durations_us: JobDurations::new(),
            output_report: OutputReport::default(),
            lost_results: None,
            has_wrong_results: false,
            output_files: Ok(Vec::new()),
        }
    }
}
