//! `titan retry`: retries failed tasks while the batch is still running.

use clap::Args;
use titan_config::text::format_path_list;
use titan_store::request::ControlAction;

use super::control::TargetBatchArgs;
use crate::exit::CliError;
use crate::stdio;

/// Retry failed tasks while the rest of the batch is running
#[derive(Debug, Args)]
#[command(after_help = RETRY_EXAMPLES)]
pub(crate) struct RetryArgs {
    #[command(flatten)]
    target: TargetBatchArgs,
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

pub(super) fn run(args: &RetryArgs) -> Result<u8, CliError> {
    let (handle, tasks) = args.target.find_batch_and_tasks("retry", &args.tasks)?;
    // Check for changed input files first. The retry may finish the batch, which deletes the saved copy of the inputs
    // that the check compares against.
    let changed_inputs = handle.changed_inputs().unwrap_or_default();
    handle.send("retry tasks of", ControlAction::Retry(tasks))?;
    let code = args.target.print_confirmation(&handle, "retry", "retrying failed tasks")?;
    if !changed_inputs.is_empty() {
        stdio::print_stderr(&format!(
            "titan: changed since the batch started: {}; the retried tasks get the old version\n  \
             hint: if they fail again, wait for the batch to finish and run: {}",
            format_path_list(&changed_inputs),
            handle.stored.resume_command(" --retry-failed"),
        ));
    }
    Ok(code)
}
