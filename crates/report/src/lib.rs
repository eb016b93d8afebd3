//! The HTML report of a batch, and its Prometheus metrics.
//!
//! The report is a single self-contained file that makes no network requests. [`render_html`] builds it from the
//! journal of a running or finished batch. [`check_output_paths`] and [`write_final_reports`] implement `--report` and
//! `--metrics`.
//!
//! # Layout
//! - [`history`] reads the attempts from the journal. [`annotations`] adds host outages and the reasons why tasks were
//!   waiting, and [`manager_runs`] tracks when a manager was running.
//! - [`analysis`] derives utilization, unusually slow tasks and groups of failures.
//! - [`critical_path`] finds the chain of tasks that determined the duration of the batch.
//! - [`page`] and [`tables`] are the HTML templates. [`timeline_data`] builds the JSON that `page.js` draws.
//! - [`metrics`] writes the metrics file, both during and after a run.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod analysis;
mod annotations;
mod critical_path;
mod history;
mod manager_runs;
pub mod metrics;
mod page;
mod tables;
mod timeline_data;

use std::path::Path;
use std::time::Duration;

use titan_config::Error;
use titan_config::paths::parent_dir;
use titan_engine::sinks::outputs::{self, is_stream, write_atomically};
use titan_spec::batch::job::OutputTarget;
use titan_spec::batch::{Batch, OutputSettings};
use titan_store::dir::BatchDir;
use titan_store::specification::reject_legacy;
use titan_store::view::BatchView;
use titan_store::{BatchStore, StoredBatch, now_ms};

use analysis::BatchAnalysis;
use history::BatchHistory;
use metrics::MetricsFile;

/// Maximum time to wait for a stalled reader when the final report is written to a pipe.
const PIPE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Renders the report of a batch whose journal is in `journal_dir`.
///
/// If `batch_spec` is `None`, the report omits the commands for rerunning failed tasks.
pub fn render_html(
    batch: &StoredBatch,
    batch_spec: Option<Batch>,
    journal_dir: &Path,
    view: &BatchView,
) -> Result<String, Error> {
    let is_legacy = batch.specification(&reject_legacy).is_err();
    let history = BatchHistory::read(journal_dir, batch_spec, view)?;
    let analysis = BatchAnalysis::new(&history, journal_dir);
    Ok(page::render(batch, view, &history, &analysis, is_legacy).into_string())
}

/// Checks before the batch starts that the report and the metrics file can be written.
pub fn check_output_paths(
    OutputSettings { report_path, metrics_path, .. }: &OutputSettings,
    working_dir: &Path,
) -> Result<(), Error> {
    for path in report_path.iter().chain(metrics_path) {
        let message = match outputs::check_target(&OutputTarget::File(path.clone()), working_dir) {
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
    let view = BatchView::load_after_exit(&stored)?;
    // Defer a metrics error, so that the report is still written.
    let metrics_result = metrics_path.as_ref().map_or(Ok(()), |path| {
        let exit = metrics::RunExit { exit_code, at_ms: now_ms() };
        let result = MetricsFile::new(&stored, batch.working_dir.join(path)).write(&view.progress, Some(exit));
        result.map_err(|error| Error::local(format!("cannot write {error}")))
    });
    if let Some(path) = report_path {
        // A specification that Titan 0.1.0 stored cannot be read here. Fall back to `batch`, which the front end
        // converted when it opened the batch.
        let batch_spec =
            stored.specification(&reject_legacy).map_or_else(|_| batch.clone(), |specification| specification.batch);
        let html = render_html(&stored, Some(batch_spec), &stored.path, &view)?;
        write_html(&stored, &html, &batch.working_dir.join(path), PIPE_WRITE_TIMEOUT)?;
    }
    metrics_result
}

/// Writes a report to `path` atomically. If `path` is a pipe, fails when its reader stalls for `pipe_timeout`.
pub fn write_html(batch: &StoredBatch, html: &str, path: &Path, pipe_timeout: Duration) -> Result<(), Error> {
    let result = write_atomically(path, batch.id.as_str(), html.as_bytes(), pipe_timeout);
    result.map_err(|error| Error::local(format!("cannot write {error}")))
}
