//! `titan retry`: runs failed tasks again while the rest of their batch runs.

use clap::Args;
use titan_config::text::path_list;
use titan_manager::journal::Past;
use titan_project::snapshot::Snapshot;
use titan_store::request::Action;
use titan_store::{Stored, view};

use super::control::{Target, Wording};
use super::legacy_format;
use crate::exit::Failure;
use crate::tell;

/// Retry failed tasks while the rest of the batch is running
#[derive(Debug, Args)]
#[command(after_help = RETRY_EXAMPLES)]
pub(crate) struct RetryArgs {
    #[command(flatten)]
    target: Target,
    /// Tasks to retry, such as 17 or JOB:17 [default: all failed tasks]
    #[arg(value_name = "TASK")]
    tasks: Vec<String>,
}

const RETRY_EXAMPLES: &str = "\
Examples:
  titan retry k3f9         Retry all tasks that have failed so far
  titan retry k3f9 17 23   Retry two of them

Tasks that were cancelled because of these failures run too.
If the batch is not running, use 'titan resume --retry-failed'.";

pub(super) fn run(args: &RetryArgs) -> Result<u8, Failure> {
    let wording = Wording { action: "retry", attempt: "retry tasks of", done: "retrying failed tasks" };
    let stored = args.target.find()?;
    // The retry may finish the batch, which deletes its snapshot.
    let changed = changed_inputs(&stored).unwrap_or_default();
    let code = args.target.send(Action::Retry(args.tasks.clone()), &wording)?;
    if !changed.is_empty() {
        tell::to_stderr(&format!(
            "titan: changed since the batch started: {}; the retried tasks get the old version\n  \
             hint: if they fail again, wait for the batch to finish and run: {}",
            path_list(&changed),
            stored.way_on(" --retry-failed"),
        ));
    }
    Ok(code)
}

/// Returns the paths that differ from the batch's snapshot, or `None` if this machine cannot tell.
fn changed_inputs(stored: &Stored) -> Option<Vec<Vec<u8>>> {
    let snapshot = Snapshot::read(&stored.path)?;
    let batch = stored.specification(&legacy_format::convert_hosts).ok()?.batch;
    let mut past = Past::default();
    view::read(&stored.path, |entry| past.add(entry, true)).ok()?;
    let changes = snapshot.changes(&batch, &stored.path, &past).ok()?;
    Some(changes.modified.into_iter().chain(changes.added).collect())
}
