//! `titan export`: prints the tasks of a batch and their outcomes as CSV or JSON.

use clap::Args;
use titan_engine::runtime::block_on;
use titan_lifecycle::FileLists;
use titan_listing::csv::FormulaHandling;
use titan_listing::export::{CsvTable, JsonLines};
use titan_listing::{RowFormat, write_rows};
use titan_store::history::query::TaskQuery;

use super::frontend;
use crate::exit::CliError;
use crate::options::StorageOptions;
use crate::stdio::print_buffered;

/// Export the tasks of a batch and their outcomes as CSV or JSON
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  titan export > tasks.csv\n  titan export k3f9 --json | jq .state")]
pub(crate) struct ExportArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print CSV (RFC 4180) with a header row; this is the default
    #[arg(long, help_heading = "Output", conflicts_with = "json")]
    csv: bool,
    /// Do not put an apostrophe before CSV cells that a spreadsheet would evaluate as formulas
    #[arg(long, help_heading = "Output")]
    raw: bool,
    /// Print one JSON object per task
    #[arg(long, help_heading = "Output")]
    json: bool,
}

pub(super) fn run(args: &ExportArgs) -> Result<u8, CliError> {
    let handle = frontend::find_batch(&args.storage, args.batch.as_deref())?;
    let formulas = if args.raw { FormulaHandling::Keep } else { FormulaHandling::Neutralize };
    block_on(async {
        let reader = handle.read(FileLists::Included).await?;
        let history = reader.history();
        let format: &dyn RowFormat = if args.json { &JsonLines(history) } else { &CsvTable::new(history, formulas) };
        let tasks = TaskQuery::default().run(history);
        print_buffered(&mut |output| write_rows(history, &tasks, format, output))
    })
}
