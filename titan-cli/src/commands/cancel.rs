//! `titan cancel`: ends a batch for good, whether or not a titan process is running it, or cancels some tasks of a running one.

use clap::Args;
use serde_json::json;
use titan_lifecycle::{Cancellation, OpenBatch};
use titan_manager::Verdict;
use titan_store::request::Action;

use super::control::Target;
use crate::exit::{self, Failure};
use crate::tell::{print_json, to_stderr};

/// Cancel a batch, or some of its tasks; a cancelled batch cannot be resumed
#[derive(Debug, Args)]
#[command(after_help = CANCEL_EXAMPLES)]
pub(crate) struct CancelArgs {
    #[command(flatten)]
    target: Target,
    /// Tasks to cancel, such as 17 or JOB:17, while the others keep running [default: the whole batch]
    #[arg(value_name = "TASK")]
    tasks: Vec<String>,
}

const CANCEL_EXAMPLES: &str = "\
Examples:
  titan cancel k3f9         Cancel the batch and stop its running tasks
  titan cancel k3f9 17 23   Cancel two of its tasks";

pub(super) fn run(CancelArgs { target, tasks }: &CancelArgs) -> Result<u8, Failure> {
    let batch = target.find()?;
    if !tasks.is_empty() {
        batch.send("cancel tasks of", Action::CancelTasks(tasks.clone()))?;
        return target.confirm(&batch, "cancel", "cancelled those of the named tasks that had not finished");
    }
    let execute = |mut open: OpenBatch| {
        if target.json {
            open.batch.printing.tasks.mute();
        }
        crate::batch::run(open, &target.state).map(drop)
    };
    let Cancellation { end, has_remote_results } = batch.cancel(&execute)?;
    if target.json {
        let Verdict { completed, failed, cancelled, .. } = end.verdict;
        let tasks = json!({ "completed": completed, "failed": failed, "cancelled": cancelled });
        return print_json(
            "cancel",
            json!({ "batch": batch.stored.id.as_str(), "state": end.state.word(), "tasks": tasks }),
        );
    }
    to_stderr(&format!("titan: {}", batch.describe_end(&end)));
    if has_remote_results {
        to_stderr(&format!(
            "  its results are still on the hosts; download them with: {}",
            batch.stored.command("attach")
        ));
    } else {
        batch.describe_kept_files().iter().for_each(|message| to_stderr(&format!("titan: {message}")));
    }
    Ok(exit::SUCCESS)
}
