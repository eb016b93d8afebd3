//! `titan batches`: lists all batches, newest first.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use titan_config::text::{printable, truncate_chars};
use titan_config::units::{human_duration, human_size};
use titan_store::json::format_timestamp;
use titan_store::owner::BatchOwner;
use titan_store::removal;
use titan_store::view::BatchOverview;
use titan_store::{BatchStore, StoredBatch};
use titan_system::now_ms;

use super::frontend::working_dir;
use super::hosts::align_columns;
use super::status::refresh_detached_statuses;
use crate::exit::CliError;
use crate::options::StorageOptions;

/// List running, interrupted and finished batches
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  titan batches\n  titan batches --json | jq '.batches[] | select(.state == \"INTERRUPTED\") | .batch'"
)]
pub(crate) struct BatchesArgs {
    #[command(flatten)]
    storage: StorageOptions,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

/// Maximum width of the COMMAND column.
const MAX_COMMAND_CHARS: usize = 60;
/// Index of the WAITING column, which is shown only if a batch has such data.
const WAITING_COLUMN: usize = 5;

pub(super) fn run(args: &BatchesArgs) -> Result<u8, CliError> {
    let store = BatchStore::locate_existing(args.storage.batch_dir.as_deref())?;
    let batches = store.list();
    refresh_detached_statuses(&batches)?;
    let with_overview = |batch: StoredBatch| {
        let overview = BatchOverview::load(&batch);
        (batch, overview)
    };
    let batches: Vec<(StoredBatch, Option<BatchOverview>)> = batches.into_iter().map(with_overview).collect();
    if args.json {
        let objects: Vec<_> = batches.iter().map(|(batch, overview)| batch_json(batch, overview.as_ref())).collect();
        return crate::stdio::print_json("batches", json!({ "batches": objects }));
    }
    if batches.is_empty() {
        crate::stdio::print_stderr("titan: no batches found");
        return Ok(crate::exit::SUCCESS);
    }
    crate::stdio::print(format_table(&batches))
}

fn batch_json(batch: &StoredBatch, overview: Option<&BatchOverview>) -> serde_json::Value {
    let header = batch.header.clone().unwrap_or_default();
    json!({
        "batch": batch.id.as_str(),
        "name": header.name,
        "command": header.command_line,
        "state": overview.map(|overview| overview.state.as_str()),
        "started": format_timestamp(header.started_at_ms),
        "exit_code": overview.and_then(|overview| overview.exit_code),
        "tasks": overview.map(|overview| json!({
            "total": overview.total, "growing": overview.is_growing, "final_total": overview.final_total,
            "completed": overview.completed, "failed": overview.failed,
        })),
        "waiting_bytes": waiting_bytes(batch),
        "directory": batch.path.display().to_string(),
        "working_directory": working_dir(batch).map(|dir| dir.display().to_string()),
    })
}

fn format_table(batches: &[(StoredBatch, Option<BatchOverview>)]) -> String {
    let format_done_cell = |overview: &Option<BatchOverview>| match overview {
        Some(BatchOverview { completed, final_total: None, .. }) => format!("{completed}/?"),
        Some(BatchOverview { completed, final_total: Some(total), .. }) => format!("{completed}/{total}"),
        None => "?".to_owned(),
    };
    let done_width =
        batches.iter().map(|(_, overview)| format_done_cell(overview).len()).max().unwrap_or(0).max("DONE".len());
    let format_row = |id: String, name: String, state: &str, done: &str, age: &str, dir: String, command: String| {
        vec![id, name, format!("{state:11}"), format!("{done:>done_width$}"), format!("{age:>8}"), dir, command]
    };
    let mut rows =
        vec![format_row("ID".into(), "NAME".into(), "STATE", "DONE", "AGE", "DIRECTORY".into(), "COMMAND".into())];
    for (batch, overview) in batches {
        let header = batch.header.clone().unwrap_or_default();
        let name = batch.header.as_ref().map_or("?".to_owned(), |header| printable(&header.name));
        let age = human_duration(Duration::from_millis(now_ms().saturating_sub(header.started_at_ms)));
        let state = overview.as_ref().map_or("?", |overview| overview.state.as_str());
        let command = truncate_chars(&printable(&header.command_line), MAX_COMMAND_CHARS);
        let dir = working_dir(batch).map_or("?".to_owned(), |dir| format_directory(&dir));
        rows.push(format_row(batch.id.to_string(), name, state, &format_done_cell(overview), &age, dir, command));
    }
    let sizes: Vec<u64> = batches.iter().map(|(batch, _)| waiting_bytes(batch).unwrap_or(0)).collect();
    if sizes.iter().any(|size| *size > 0) {
        let cells = sizes.into_iter().map(|size| if size > 0 { human_size(size) } else { "-".to_owned() });
        for (row, cell) in rows.iter_mut().zip(std::iter::once("WAITING".to_owned()).chain(cells)) {
            row.insert(WAITING_COLUMN, cell);
        }
    }
    align_columns(&rows)
}

/// Returns the size of the results that only the user removes, or `None` while the batch is running or on its hosts.
fn waiting_bytes(batch: &StoredBatch) -> Option<u64> {
    matches!(BatchOwner::detect(&batch.path), BatchOwner::Unowned).then(|| removal::waiting_bytes(&batch.path))
}

/// Abbreviates the home directory as `~`.
fn format_directory(dir: &Path) -> String {
    let abbreviated = std::env::home_dir().and_then(|home| Some(Path::new("~").join(dir.strip_prefix(home).ok()?)));
    printable(&abbreviated.as_deref().unwrap_or(dir).to_string_lossy())
}
