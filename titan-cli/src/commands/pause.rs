//! `titan pause` and `titan unpause`: control whether a running batch starts new tasks.

use titan_store::request::ControlAction;

use super::control::TargetBatchArgs;
use crate::exit::CliError;

pub(super) const PAUSE_EXAMPLES: &str = "\
Examples:
  titan pause k3f9     Let the running tasks finish, and start no others
  titan unpause k3f9   Continue

Services keep running. The batch stays paused if it is resumed or detached.";

pub(super) fn pause(target: &TargetBatchArgs) -> Result<u8, CliError> {
    let handle = target.find_batch()?;
    handle.send("pause", ControlAction::Pause)?;
    let message = format!("paused; running tasks will finish; continue with: {}", handle.stored.command("unpause"));
    target.print_confirmation(&handle, "pause", &message)
}

pub(super) fn unpause(target: &TargetBatchArgs) -> Result<u8, CliError> {
    let handle = target.find_batch()?;
    handle.send("unpause", ControlAction::Unpause)?;
    target.print_confirmation(&handle, "unpause", "continuing")
}
