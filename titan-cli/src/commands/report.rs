//! `titan report`: generates an HTML report for a batch.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::frontend;
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::stdio;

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
    storage: StorageOptions,
}

const REPORT_EXAMPLES: &str = "\
Examples:
  titan report                      Write a report for the most recent batch to titan-ID.html
  titan report k3f9 -o night.html   Write a report for batch k3f9, even while it is running
  titan report k3f9 -o - | ssh web 'cat > report.html'";

pub(super) fn run(args: &ReportArgs) -> Result<u8, CliError> {
    let handle = frontend::find_batch(&args.storage, args.batch.as_deref())?;
    let html = handle.html_report()?;
    let batch = handle.stored;
    if args.output.as_ref().is_some_and(|output| output.as_os_str() == "-") {
        return stdio::print(html);
    }
    let path = args.output.clone().unwrap_or_else(|| PathBuf::from(format!("titan-{}.html", batch.id)));
    // No write timeout is needed, because the user can interrupt the command.
    titan_report::write_html(&batch, &html, &path, Duration::MAX)?;
    stdio::print_stderr(&format!("titan: {}", path.display()));
    Ok(exit::SUCCESS)
}
