//! Sends the outputs of a task that has succeeded, after what it has printed.

use std::io;

use titan_proto::files::{Content, OutputPattern, parents};

use super::Attempt;
use super::directory::TaskDirectory;
use crate::files::archive;
use crate::files::collect::{self, Found};

/// Reason why outputs were not sent.
pub(super) enum Unsent {
    /// An output is missing or unreadable.
    Failed(String),
    /// The attempt was stopped.
    Stopped,
}

/// `is_stopped` is asked whenever the connection has no room.
pub(super) fn send(
    attempt: &mut Attempt,
    directory: &mut TaskDirectory,
    is_stopped: impl Fn() -> bool,
) -> Result<(), Unsent> {
    let (root, is_synced) = (directory.path().to_owned(), attempt.job.spec.project.is_some());
    let Found { mut places, skipped } = match &attempt.command.outputs[..] {
        [] => return Ok(()),
        [only] if is_synced && *only == OutputPattern::everything() => {
            Found::of(&root, directory.written().iter().map(|change| change.place.clone()).collect())
        }
        outputs => collect::find(&root, outputs).map_err(Unsent::Failed)?,
    };
    if is_synced {
        // A cache counts as work if an output names it.
        let named = attempt.command.outputs.iter().map(|output| &output.text).filter(|place| directory.is_cache(place));
        let named: Vec<&Vec<u8>> = named.collect();
        let written = directory.written();
        places.retain(|place| {
            written.binary_search_by(|change| change.place.cmp(place)).is_ok()
                || parents(place).chain([&place[..]]).any(|above| named.iter().any(|cache| *cache == above))
        });
    }
    skipped.into_iter().for_each(|warning| attempt.warn(warning));
    let mut was_stopped = false;
    for place in &places {
        let content =
            if directory.workspace.is_unchanged(place) { Content::FollowsUnchanged } else { Content::Follows };
        let packed = archive::pack(&root, place, content, &mut |channel, bytes| {
            was_stopped = !attempt.sink.take_waiting(channel, bytes, &is_stopped);
            if was_stopped { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
        });
        packed
            .map_err(|error| if was_stopped { Unsent::Stopped } else { Unsent::Failed(format!("output {error}")) })?;
    }
    directory.sent = places;
    Ok(())
}
