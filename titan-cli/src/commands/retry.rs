//! `titan retry`: runs failed tasks again while the rest of their batch runs.

use clap::Args;
use titan_engine::request::Action;

use super::control::{Target, Wording};
use crate::exit::Failure;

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
    args.target.send(Action::Retry(args.tasks.clone()), &wording)
}
