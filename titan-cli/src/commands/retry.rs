//! `titan retry`: runs failed tasks again while the rest of their batch runs.

use clap::Args;
use titan_config::text::path_list;
use titan_store::request::Action;

use super::control::Target;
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
    let batch = args.target.find()?;
    // The retry may finish the batch, which deletes its snapshot.
    let changed = batch.changed_inputs().unwrap_or_default();
    batch.send("retry tasks of", Action::Retry(args.tasks.clone()))?;
    let code = args.target.confirm(&batch, "retry", "retrying failed tasks")?;
    if !changed.is_empty() {
        tell::to_stderr(&format!(
            "titan: changed since the batch started: {}; the retried tasks get the old version\n  \
             hint: if they fail again, wait for the batch to finish and run: {}",
            path_list(&changed),
            batch.stored.way_on(" --retry-failed"),
        ));
    }
    Ok(code)
}
