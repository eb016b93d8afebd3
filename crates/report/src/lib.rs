//! The HTML report of a batch, and its Prometheus metrics.
//!
//! The report is one self-contained file that makes no network requests. [`page()`] renders it from the journal of a running or finished
//! batch. [`check`] and [`at_end`] implement `--report` and `--metrics`.
//!
//! # Layout
//! - [`story`] reads the attempts from the journal, with wait reasons and host outages in [`chronicle`] and the manager's runs in [`lives`].
//! - [`findings`] derives utilization, stragglers and groups of failures, and [`path`] the critical path.
//! - [`mod@page`] and [`tables`] are the HTML templates. [`data`] is the JSON from which `page.js` draws the timeline.
//! - [`metrics`] writes the metrics file, also while the batch runs.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod chronicle;
mod data;
mod findings;
mod lives;
pub mod metrics;
mod page;
mod path;
mod story;
mod tables;

use std::path::Path;
use std::time::Duration;

use titan_config::Error;
use titan_config::paths::folder_of;
use titan_engine::sinks::outputs::{self, is_stream, write_whole};
use titan_spec::batch::job::Target;
use titan_spec::batch::{Batch, Printing};
use titan_store::dir::BatchDir;
use titan_store::specification::refuse;
use titan_store::view::View;
use titan_store::{Store, Stored, now_ms};

use findings::Findings;
use metrics::Metrics;
use story::Story;

/// Time for which a batch that has ended waits for whoever reads its page from a pipe.
const READER_SPAN: Duration = Duration::from_secs(10);

/// Returns the report of a batch whose journal is in `directory`. Without `recorded`, it shows no commands.
pub fn page(batch: &Stored, recorded: Option<Batch>, directory: &Path, view: &View) -> Result<String, Error> {
    let is_early = batch.specification(&refuse).is_err();
    let story = Story::read(directory, recorded, view)?;
    let findings = Findings::of(&story, directory);
    Ok(page::render(batch, view, &story, &findings, is_early).into_string())
}

/// Checks before anything runs that the page and the figures can be written.
pub fn check(Printing { report, metrics, .. }: &Printing, folder: &Path) -> Result<(), Error> {
    for file in report.iter().chain(metrics) {
        let problem = match outputs::check(&Target::File(file.clone()), folder) {
            Ok(()) if metrics.as_ref() == Some(file) && is_stream(&folder.join(file)) => {
                format!(
                    "--metrics {}: cannot use a pipe because the file is rewritten periodically; use a regular file",
                    file.display()
                )
            }
            Ok(()) => continue,
            Err(error) => error.to_string(),
        };
        return Err(Error::local(problem));
    }
    Ok(())
}

/// Writes the page and the figures that a batch was asked for, when this titan has ended its work on it.
pub fn at_end(batch: &Batch, directory: &BatchDir, exit_code: u8) -> Result<(), Error> {
    let Printing { report, metrics, .. } = &batch.printing;
    if report.is_none() && metrics.is_none() {
        return Ok(());
    }
    let stored = Store::at(folder_of(directory.path())).named(directory.id().as_str())?;
    let view = View::at_end(&stored)?;
    // If one of them can't be written, the other one still is.
    let figures = metrics.as_ref().map_or(Ok(()), |file| {
        let end = metrics::End { exit_code, at_ms: now_ms() };
        let written = Metrics::of(&stored, batch.folder.join(file)).write(&view.live, Some(end));
        written.map_err(|error| Error::local(format!("cannot write {error}")))
    });
    if let Some(file) = report {
        // A batch in the legacy format was converted when it was opened.
        let recorded = stored.specification(&refuse).map_or_else(|_| batch.clone(), |recorded| recorded.batch);
        let page = page(&stored, Some(recorded), &stored.path, &view)?;
        write(&stored, &page, &batch.folder.join(file), READER_SPAN)?;
    }
    figures
}

/// Writes the page of a batch into a file, whole or not at all. The reader of a pipe has that long to take more of it.
pub fn write(batch: &Stored, page: &str, file: &Path, patience: Duration) -> Result<(), Error> {
    let written = write_whole(file, batch.id.as_str(), page.as_bytes(), patience);
    written.map_err(|error| Error::local(format!("cannot write {error}")))
}
