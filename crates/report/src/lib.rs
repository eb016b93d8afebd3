//! The HTML report of a batch, and its Prometheus metrics.
//!
//! A report file is self-contained and makes no network requests. [`ReportSource`] renders it from the history of a
//! running or finished batch, and also the fragments with which the live page updates itself. [`check_output_paths`]
//! and [`write_final_reports`] implement `--report` and `--metrics`.
//!
//! # Layout
//! - [`analysis`] derives utilization and unusually slow tasks.
//! - [`critical_path`] finds the chain of tasks that determined the duration of the batch.
//! - [`page`], [`tables`], [`task_table`] and [`live_status`] are the HTML templates. [`timeline_data`] builds the JSON
//!   that `page.js` draws, and [`commands`] the commands that the page shows.
//! - [`job_graph`] draws the jobs of a pipeline, in the places that [`graph_layout`] gives them.
//! - [`metrics`] writes the metrics file, both during and after a run.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod analysis;
mod commands;
mod critical_path;
mod graph_layout;
mod job_graph;
mod live_status;
pub mod metrics;
mod page;
mod tables;
mod task_table;
mod timeline_data;

use std::path::Path;
use std::time::Duration;

use maud::html;
use titan_config::Error;
use titan_fs::output::{is_stream, write_atomically};
use titan_fs::parent_dir;
use titan_proto::capture::CaptureChannel;
use titan_spec::batch::job::OutputTarget;
use titan_spec::batch::{Batch, OutputSettings};
use titan_spec::output_check::check_target;
use titan_store::dir::BatchDir;
use titan_store::end_marker::BatchLifecycle;
use titan_store::history::query::TaskQuery;
use titan_store::history::{AttemptRecord, BatchHistory, HistoryReader, OutputExtent};
use titan_store::progress::BatchProgress;
use titan_store::specification::reject_legacy;
use titan_store::spool::for_each_output_record;
use titan_store::view::BatchView;
use titan_store::{BatchStore, StoredBatch};
use titan_system::now_ms;

use analysis::BatchAnalysis;
use metrics::MetricsFile;
pub use page::{Fragment, STYLESHEET, TIMELINE_SCRIPT};
pub use tables::failure_outputs;
pub use task_table::task_outputs;

/// Maximum time to wait for a stalled reader when the final report is written to a pipe.
const PIPE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageKind {
    /// A self-contained file.
    File,
    /// A page that loads `page.css`, `page.js` and `live.js` from its server, and keeps itself current.
    Live,
}

/// The batch that a report describes.
pub struct ReportSource<'a> {
    pub stored: &'a StoredBatch,
    pub view: &'a BatchView,
    pub history: &'a BatchHistory,
    /// The directories that may hold the output of tasks.
    pub result_dirs: Vec<&'a Path>,
}

impl ReportSource<'_> {
    pub fn render_page(&self, kind: PageKind) -> String {
        page::render(self, kind).into_string()
    }

    /// Renders everything that changes on the live page, except for the tasks. Also returns the data of the timeline.
    pub fn overview_fragments(&self) -> ([Fragment; 6], serde_json::Value) {
        let analysis = BatchAnalysis::new(self.history);
        (page::overview_fragments(self, &analysis), timeline_data::build_timeline_data(self.history, &analysis))
    }

    /// Renders the page of the task table that has the matching task at `offset`.
    pub fn task_list_fragment(&self, query: &TaskQuery, offset: usize) -> Fragment {
        ("task-list", task_table::live_list(self.history, query, offset))
    }

    /// Renders the details of the task with this id.
    pub fn task_fragment(&self, id: &str) -> Fragment {
        let details = match self.history.select(id) {
            Ok(tasks) => task_table::task_details(self, &self.history.task(tasks[0])),
            Err(error) => html! { p { (error.problem) } },
        };
        ("task-details", details)
    }

    /// Returns the batch's progress with the counts of the history, from which the rest of the page is rendered. The
    /// counts that a running manager has published are from another moment.
    fn progress(&self) -> BatchProgress {
        let mut progress = self.view.progress.clone();
        if self.view.state != BatchLifecycle::Running {
            return progress;
        }
        let BatchProgress {
            total, scheduled, running, completed, failed, cancelled, reused, mut jobs, workers, ..
        } = self.history.progress();
        for job in &mut jobs.listed {
            if let Ok(index) = progress.jobs.listed.binary_search_by_key(&job.job, |published| published.job)
                && job.counts.pending() > 0
            {
                let published = &mut progress.jobs.listed[index];
                job.waits_for = std::mem::take(&mut published.waits_for);
                job.blocked = published.blocked.min(job.counts.pending());
            }
        }
        for logged in workers {
            if let Some(worker) = progress.workers.iter_mut().find(|worker| worker.host == logged.host) {
                worker.completed = logged.completed;
                worker.running = logged.running;
            }
        }
        let total = total.max(progress.total);
        BatchProgress { total, scheduled, running, completed, failed, cancelled, reused, jobs, ..progress }
    }

    /// Returns the end of an attempt's stdout and of its stderr.
    fn read_output_tails(&self, attempt: &AttemptRecord, extent: OutputExtent) -> [Vec<u8>; 2] {
        let max_bytes = extent.max_bytes();
        let mut tails = [Vec::new(), Vec::new()];
        let trim = |tail: &mut Vec<u8>, max_bytes| drop(tail.drain(..tail.len().saturating_sub(max_bytes)));
        if let Some(output) = self.history.open_output(attempt, &self.result_dirs) {
            // After a read error, show what has been read.
            let _ = for_each_output_record(output, |channel, bytes| {
                let index = usize::from(channel == CaptureChannel::Stderr);
                tails[index].extend_from_slice(bytes);
                if tails[index].len() / 2 > max_bytes[index] {
                    trim(&mut tails[index], max_bytes[index]);
                }
                Ok(true)
            });
        }
        for (tail, max_bytes) in tails.iter_mut().zip(max_bytes) {
            trim(tail, max_bytes);
        }
        tails
    }
}

/// Checks before the batch starts that the report and the metrics file can be written.
pub fn check_output_paths(
    OutputSettings { report_path, metrics_path, .. }: &OutputSettings,
    working_dir: &Path,
) -> Result<(), Error> {
    for path in report_path.iter().chain(metrics_path) {
        let message = match check_target(&OutputTarget::File(path.clone()), working_dir) {
            Ok(()) if metrics_path.as_ref() == Some(path) && is_stream(&working_dir.join(path)) => {
                format!(
                    "--metrics {}: cannot use a pipe because the file is rewritten periodically; use a regular file",
                    path.display()
                )
            }
            Ok(()) => continue,
            Err(error) => error.to_string(),
        };
        return Err(Error::local(message));
    }
    Ok(())
}

/// Writes the report and the metrics file at the end of a run, if the batch requests them.
pub fn write_final_reports(batch: &Batch, directory: &BatchDir, exit_code: u8) -> Result<(), Error> {
    let OutputSettings { report_path, metrics_path, .. } = &batch.output;
    if report_path.is_none() && metrics_path.is_none() {
        return Ok(());
    }
    let stored = BatchStore::new(parent_dir(directory.path())).resolve(directory.id().as_str())?;
    // A specification that Titan 0.1.0 stored cannot be read here. Fall back to `batch`, which the front end converted
    // when it opened the batch.
    let batch_spec =
        stored.specification(&reject_legacy).map_or_else(|_| batch.clone(), |specification| specification.batch);
    let history = HistoryReader::read_stopped(&stored.path, Some(batch_spec))?;
    let view = BatchView::from_history(&stored, None, &history);
    // Defer a metrics error, so that the report is still written.
    let metrics_result = metrics_path.as_ref().map_or(Ok(()), |path| {
        let exit = metrics::RunExit { exit_code, at_ms: now_ms() };
        let result = MetricsFile::new(&stored, batch.working_dir.join(path)).write(&view.progress, Some(exit));
        result.map_err(|error| Error::local(format!("cannot write {error}")))
    });
    if let Some(path) = report_path {
        let source = ReportSource { stored: &stored, view: &view, history: &history, result_dirs: vec![&stored.path] };
        let html = source.render_page(PageKind::File);
        write_html(&stored, &html, &batch.working_dir.join(path), PIPE_WRITE_TIMEOUT)?;
    }
    metrics_result
}

/// Writes a report to `path` atomically. If `path` is a pipe, fails when its reader stalls for `pipe_timeout`.
pub fn write_html(batch: &StoredBatch, html: &str, path: &Path, pipe_timeout: Duration) -> Result<(), Error> {
    let result = write_atomically(path, batch.id.as_str(), html.as_bytes(), pipe_timeout);
    result.map_err(|error| Error::local(format!("cannot write {error}")))
}
