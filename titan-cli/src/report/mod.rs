//! A page that tells how a batch went: one file, which opens anywhere and asks nobody for anything.
//!
//! # Layout
//! - this file: from a stored batch to the page.
//! - [`story`]: what the journal tells of hosts, jobs and times. [`chronicle`]: why tasks waited, and when hosts were away.
//!   [`lives`]: when titans worked on the batch.
//! - [`findings`]: what is worth a sentence or a row. [`path`]: the tasks that decided how long it took.
//! - [`mod@page`]: the page itself, with its style and its script beside it. [`tables`]: its tables; [`data`]: what its script draws.
//! - [`metrics`]: figures for a monitoring system, which are written while the batch runs too.

mod chronicle;
mod data;
mod findings;
mod lives;
pub(crate) mod metrics;
mod page;
mod path;
mod story;
mod tables;

use std::path::Path;
use std::time::Duration;

use titan_config::paths::folder_of;
use titan_engine::batch::job::Target;
use titan_engine::batch::{Batch, Printing};
use titan_engine::sinks::outputs::{self, is_stream, write_whole};
use titan_engine::state::dir::BatchDir;
use titan_engine::state::live::Live;
use titan_engine::state::specification::refuse;
use titan_engine::state::view::View;
use titan_engine::state::{Store, Stored, now_ms};

use crate::exit::{self, Failure};
use crate::snapshot::{seen_in, snapshot_of};
use crate::tell;
use findings::Findings;
use metrics::Metrics;
use story::Story;

/// Time for which a batch that has ended waits for whoever reads its page from a pipe.
const READER_SPAN: Duration = Duration::from_secs(10);

/// Makes the page of a batch. If hosts run the batch, they are asked. Without `recorded`, the page shows no commands.
pub(crate) fn page(batch: &Stored, recorded: Option<Batch>) -> Result<String, Failure> {
    let snapshot = snapshot_of(batch)?;
    let seen = seen_in(batch.clone(), snapshot.as_ref());
    let mut view = View::of(batch)?;
    if let Some(live) = snapshot.as_ref().and_then(|snapshot| Live::read(&snapshot.path)) {
        view.live = live;
    }
    page_of(batch, recorded, &seen.path, &view)
}

/// Makes the page of a batch, of which `directory` tells.
fn page_of(batch: &Stored, recorded: Option<Batch>, directory: &Path, view: &View) -> Result<String, Failure> {
    let is_early = batch.specification(&refuse).is_err();
    let story = Story::read(directory, recorded, view)?;
    let findings = Findings::of(&story, directory);
    Ok(page::write(batch, view, &story, &findings, is_early))
}

/// Checks before anything runs that the page and the figures can be written.
pub(crate) fn check(Printing { report, metrics, .. }: &Printing, folder: &Path) -> Result<(), Failure> {
    for file in report.iter().chain(metrics) {
        let problem = match outputs::check(&Target::File(file.clone()), folder) {
            Ok(()) if metrics.as_ref() == Some(file) && is_stream(&folder.join(file)) => {
                format!(
                    "--metrics {}: cannot use a pipe because the file is rewritten periodically; use a regular file",
                    file.display()
                )
            }
            Ok(()) => continue,
            Err(problem) => problem,
        };
        return Err(Failure::plain(exit::CANNOT_WRITE, problem));
    }
    Ok(())
}

/// Writes the page and the figures that a batch was asked for, when this titan has ended its work on it.
pub(crate) fn at_end(batch: &Batch, directory: &BatchDir, exit_code: u8) -> Result<(), Failure> {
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
        written.map_err(|error| tell::failure(&error))
    });
    if let Some(file) = report {
        // A batch in the legacy format was converted when it was opened.
        let recorded = stored.specification(&refuse).map_or_else(|_| batch.clone(), |recorded| recorded.batch);
        let page = page_of(&stored, Some(recorded), &stored.path, &view)?;
        write(&stored, &page, &batch.folder.join(file), READER_SPAN)?;
    }
    figures
}

/// Writes the page of a batch into a file, whole or not at all. The reader of a pipe has that long to take more of it.
pub(crate) fn write(batch: &Stored, page: &str, file: &Path, patience: Duration) -> Result<(), Failure> {
    let written = write_whole(file, batch.id.as_str(), page.as_bytes(), patience);
    written.map_err(|error| Failure::plain(exit::CANNOT_WRITE, format!("cannot write {error}")))
}
