//! Sends the outputs of a task that has succeeded, after what it has printed.

use std::io;

use titan_collections::SortedSet;
use titan_proto::capture::Channel;
use titan_proto::files::{Content, Entry, OutputPattern, encode_entry, is_in_repository};

use super::Attempt;
use super::directory::TaskDirectory;
use crate::files::archive::{self, Records};
use crate::files::changes::{Role, is_disposable};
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
    let (outputs, is_synced) = (&attempt.command.outputs, attempt.job.spec.project.is_some());
    if outputs.is_empty() {
        return Ok(());
    }
    let (workspace, changes) = directory.scanned();
    let Found { places, skipped } = if is_synced && *outputs == [OutputPattern::everything()] {
        let results = changes.written.iter().filter(|change| change.role == Role::Result);
        Found::of(&workspace.path, results.map(|change| change.place.clone()).collect())
    } else {
        collect::find(&workspace.path, outputs).map_err(Unsent::Failed)?
    };
    skipped.into_iter().for_each(|warning| attempt.warn(warning));

    let (mut was_stopped, mut sent) = (false, SortedSet::new());
    let mut records = |channel, bytes: &[u8]| {
        was_stopped = !attempt.sink.take_waiting(channel, bytes, &is_stopped);
        if was_stopped { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    };
    let is_output = |place: &[u8]| !is_in_repository(place) && outputs.iter().any(|output| output.covers(place));
    let wants_disposable = outputs.iter().any(|output| is_disposable(&output.text));
    let mut pack = || -> io::Result<()> {
        for input in changes.removed.iter().filter(|input| is_output(&input.place)) {
            send_removal(input, &mut records)?;
        }
        for place in &places {
            let change = changes.at(place).or_else(|| changes.at(&workspace.resolve(place)));
            if !is_synced || change.is_some_and(|change| wants_disposable || change.role != Role::Disposable) {
                let content = if change.is_some() { Content::Follows } else { Content::FollowsUnchanged };
                // A symlink shows that it is unchanged by replacing itself.
                if let Some(link) = workspace.symlink_input(place).filter(|_| change.is_none()) {
                    send_removal(link, &mut records)?;
                }
                archive::pack(&workspace.path, place, content, &mut records)?;
                sent.insert(change.map_or(place, |change| &change.place).clone());
            }
        }
        Ok(())
    };
    pack().map_err(|error| if was_stopped { Unsent::Stopped } else { Unsent::Failed(format!("output {error}")) })?;
    directory.sent = sent;
    Ok(())
}

fn send_removal(input: &Entry, records: Records<'_>) -> io::Result<()> {
    encode_entry(&input.clone().into_removal()).map_or(Ok(()), |removal| records(Channel::Entry, &removal))
}
