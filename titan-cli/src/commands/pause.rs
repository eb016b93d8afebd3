//! `titan pause` and `titan unpause`: stop and continue the starting of tasks.

use titan_store::request::Action;

use super::control::Target;
use crate::exit::Failure;

pub(super) const PAUSE_EXAMPLES: &str = "\
Examples:
  titan pause k3f9     Let the running tasks finish, and start no others
  titan unpause k3f9   Continue

Services keep running. The batch stays paused if it is resumed or detached.";

pub(super) fn pause(target: &Target) -> Result<u8, Failure> {
    let batch = target.find()?;
    batch.send("pause", Action::Pause)?;
    let message = format!("paused; running tasks will finish; continue with: {}", batch.stored.command("unpause"));
    target.confirm(&batch, "pause", &message)
}

pub(super) fn unpause(target: &Target) -> Result<u8, Failure> {
    let batch = target.find()?;
    batch.send("unpause", Action::Unpause)?;
    target.confirm(&batch, "unpause", "continuing")
}
