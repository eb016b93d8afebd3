//! `titan batches`: lists all batches, the newest first.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use titan_config::text::{cut, printable};
use titan_config::units::human_duration;
use titan_store::view::Brief;
use titan_store::{Store, Stored, now_ms};

use super::hosts::aligned;
use super::status::{ask_all, time};
use crate::exit::Failure;
use crate::options::StateArgs;

/// List running, interrupted and finished batches
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  titan batches\n  titan batches --json | jq '.batches[] | select(.state == \"INTERRUPTED\") | .batch'"
)]
pub(crate) struct BatchesArgs {
    #[command(flatten)]
    state: StateArgs,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    json: bool,
}

/// Most characters of a batch's command that are shown in its line.
const MAX_COMMAND_CHARS: usize = 60;

pub(super) fn run(args: &BatchesArgs) -> Result<u8, Failure> {
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let batches = store.list();
    ask_all(&batches)?;
    let batches: Vec<(Stored, Option<Brief>)> =
        batches.into_iter().map(|batch| (Brief::of(&batch), batch)).map(|(brief, batch)| (batch, brief)).collect();
    if args.json {
        let objects: Vec<_> = batches.iter().map(|(batch, brief)| object(batch, brief.as_ref())).collect();
        return crate::tell::print_json("batches", json!({ "batches": objects }));
    }
    if batches.is_empty() {
        crate::tell::to_stderr("titan: no batches found");
        return Ok(crate::exit::SUCCESS);
    }
    crate::tell::print(table(&batches))
}

fn object(batch: &Stored, brief: Option<&Brief>) -> serde_json::Value {
    let heading = batch.heading.clone().unwrap_or_default();
    json!({
        "batch": batch.id.as_str(),
        "name": heading.name,
        "command": heading.shown,
        "state": brief.map(|brief| brief.state.word()),
        "started": time(heading.began_ms),
        "began": time(heading.began_ms),
        "exit_code": brief.and_then(|brief| brief.exit_code),
        "tasks": brief.map(|brief| json!({
            "total": brief.total, "growing": brief.is_growing, "completed": brief.completed, "failed": brief.failed,
        })),
        "directory": batch.path.display().to_string(),
    })
}

fn table(batches: &[(Stored, Option<Brief>)]) -> String {
    let done = |brief: &Option<Brief>| match brief {
        Some(Brief { completed, is_growing: true, .. }) => format!("{completed}/?"),
        Some(Brief { completed, total, .. }) => format!("{completed}/{total}"),
        None => "?".to_owned(),
    };
    let width = batches.iter().map(|(_, brief)| done(brief).len()).max().unwrap_or(0).max("DONE".len());
    let line = |id: String, name: String, state: &str, done: &str, age: &str, command: String| {
        vec![id, name, format!("{state:11}"), format!("{done:>width$}"), format!("{age:>8}"), command]
    };
    let mut rows = vec![line("ID".into(), "NAME".into(), "STATE", "DONE", "AGE", "COMMAND".into())];
    for (batch, brief) in batches {
        let heading = batch.heading.clone().unwrap_or_default();
        let name = batch.heading.as_ref().map_or("?".to_owned(), |heading| printable(&heading.name));
        let age = human_duration(Duration::from_millis(now_ms().saturating_sub(heading.began_ms)));
        let state = brief.as_ref().map_or("?", |brief| brief.state.word());
        let command = cut(&printable(&heading.shown), MAX_COMMAND_CHARS);
        rows.push(line(batch.id.to_string(), name, state, &done(brief), &age, command));
    }
    aligned(&rows)
}
