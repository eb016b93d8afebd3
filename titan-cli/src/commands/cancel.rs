//! `titan cancel`: permanently cancels a batch, whether or not it is running, or cancels individual tasks of a running
//! batch.

use clap::Args;
use serde_json::json;
use titan_lifecycle::{CancelOutcome, OpenBatch, RecoveryGoal};
use titan_manager::BatchCompletion;
use titan_store::request::ControlAction;

use super::control::TargetBatchArgs;
use crate::exit::{self, CliError};
use crate::stdio::{print_json, print_stderr};

/// Cancel a batch, or some of its tasks; a cancelled batch cannot be resumed
#[derive(Debug, Args)]
#[command(after_help = CANCEL_EXAMPLES)]
pub(crate) struct CancelArgs {
    #[command(flatten)]
    target: TargetBatchArgs,
    /// Tasks to cancel, such as 17 or JOB:17, while the others keep running [default: the whole batch]
    #[arg(value_name = "TASK", conflicts_with = "recover")]
    tasks: Vec<String>,
    #[command(flatten)]
    recovery: super::resume::RecoveryOptions,
}

const CANCEL_EXAMPLES: &str = "\
Examples:
  titan cancel k3f9         Cancel the batch and stop its running tasks
  titan cancel k3f9 17 23   Cancel two of its tasks";

pub(super) fn run(CancelArgs { target, tasks, recovery }: &CancelArgs) -> Result<u8, CliError> {
    let (handle, tasks) = target.find_batch_and_tasks("cancel", tasks)?;
    if !tasks.is_empty() {
        handle.send("cancel tasks of", ControlAction::CancelTasks(tasks))?;
        return target.print_confirmation(
            &handle,
            "cancel",
            "cancelled the named tasks, unless they had already finished",
        );
    }
    // Cancelling calls this closure if a manager has to run once more to collect the outputs of services.
    let run_batch = |mut open_batch: OpenBatch| {
        if target.json {
            // With `--json`, stdout must contain only JSON.
            open_batch.batch.output.mode.store_instead();
        }
        crate::batch::run(open_batch).map(drop)
    };
    if recovery.recover {
        handle.recover(&recovery.dead, RecoveryGoal::Cancel, &run_batch)?;
    }
    let CancelOutcome { end_marker, has_remote_results } = handle.cancel(&run_batch)?;
    if target.json {
        let BatchCompletion { completed, failed, cancelled, .. } = end_marker.completion;
        let task_counts = json!({ "completed": completed, "failed": failed, "cancelled": cancelled });
        return print_json(
            "cancel",
            json!({ "batch": handle.stored.id.as_str(), "state": end_marker.state.as_str(), "tasks": task_counts }),
        );
    }
    print_stderr(&format!("titan: {}", handle.describe_outcome(&end_marker)));
    if has_remote_results {
        print_stderr(&format!(
            "  its results are still on the hosts; download them with: {}\n  or discard them with: {}",
            handle.stored.command("attach"),
            handle.stored.command("clean --discard")
        ));
    } else {
        for message in &handle.describe_retained_files() {
            print_stderr(&format!("titan: {message}"));
        }
    }
    Ok(exit::SUCCESS)
}
