//! `titan pause` and `titan unpause`: stop and continue the starting of tasks.

use titan_store::request::Action;

use super::control::{Target, Wording};
use crate::exit::Failure;

pub(super) const PAUSE_EXAMPLES: &str = "\
Examples:
  titan pause k3f9     Let the running tasks finish, and start no others
  titan unpause k3f9   Continue

Services keep running. The batch stays paused if it is resumed or detached.";

pub(super) fn pause(target: &Target) -> Result<u8, Failure> {
    let done = format!("paused; running tasks will finish; continue with: {}", target.find()?.command("unpause"));
    target.send(Action::Pause, &Wording { action: "pause", attempt: "pause", done: &done })
}

pub(super) fn unpause(target: &Target) -> Result<u8, Failure> {
    target.send(Action::Unpause, &Wording { action: "unpause", attempt: "unpause", done: "continuing" })
}
