//! `titan report`: makes a page that tells how a batch went.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use titan_spec::batch::Batch;
use titan_store::live::Live;
use titan_store::view::View;
use titan_store::{Store, Stored};

use super::legacy_format;
use crate::exit::{self, Failure};
use crate::options::StateArgs;
use crate::snapshot::{seen_in, snapshot_of};
use crate::tell;

/// Generate an HTML report for a batch
#[derive(Debug, Args)]
#[command(after_help = REPORT_EXAMPLES)]
pub(crate) struct ReportArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Output file, or - for stdout [default: titan-ID.html]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    state: StateArgs,
}

const REPORT_EXAMPLES: &str = "\
Examples:
  titan report                      Write a report for the most recent batch to titan-ID.html
  titan report k3f9 -o night.html   Write a report for batch k3f9, even while it is running
  titan report k3f9 -o - | ssh web 'cat > report.html'";

pub(super) fn run(args: &ReportArgs) -> Result<u8, Failure> {
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let batch = match &args.batch {
        Some(word) => store.named(word)?,
        None => store.list().into_iter().next().ok_or_else(|| Failure::plain(exit::USAGE, "no batches found"))?,
    };
    let recorded = batch.specification(&legacy_format::convert).ok().map(|specification| specification.batch);
    let page = page(&batch, recorded)?;
    if args.output.as_ref().is_some_and(|output| output.as_os_str() == "-") {
        return tell::print(page);
    }
    let file = args.output.clone().unwrap_or_else(|| PathBuf::from(format!("titan-{}.html", batch.id)));
    // Whoever has typed this can end it.
    titan_report::write(&batch, &page, &file, Duration::MAX)?;
    tell::to_stderr(&format!("titan: {}", file.display()));
    Ok(exit::SUCCESS)
}

/// Makes the page of a batch. If hosts run the batch, they are asked. Without `recorded`, the page shows no commands.
fn page(batch: &Stored, recorded: Option<Batch>) -> Result<String, Failure> {
    let snapshot = snapshot_of(batch)?;
    let seen = seen_in(batch.clone(), snapshot.as_ref());
    let mut view = View::of(batch)?;
    if let Some(live) = snapshot.as_ref().and_then(|snapshot| Live::read(&snapshot.path)) {
        view.live = live;
    }
    Ok(titan_report::page(batch, recorded, &seen.path, &view)?)
}
