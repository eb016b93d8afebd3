//! Sends the outputs of a task that has succeeded, after what it has printed.

use std::io;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::files::{CACHE_REQUEST, Content, Entry, EntryKind, OutputPattern, is_in_repository, parents};

use super::attempt::Attempt;
use super::directory::TaskDirectory;
use crate::files::changes::{Role, is_disposable};
use crate::files::collect::{self, Found, OutputError};
use crate::files::place::path;
use crate::files::workspace::Workspace;
use crate::files::{archive, caches};

/// Reason why outputs were not sent.
pub(super) enum Unsent {
    /// An output is missing or unreadable.
    Failed(OutputError),
    /// The attempt was stopped.
    Stopped,
}

/// `is_stopped` is asked whenever the connection has no room.
pub(super) fn send(
    attempt: &mut Attempt,
    directory: &mut TaskDirectory,
    is_stopped: impl Fn() -> bool,
) -> Result<(), Unsent> {
    let outputs = &attempt.command.outputs;
    let is_synced = attempt.job.spec.project.is_some();
    if outputs.is_empty() {
        return Ok(());
    }
    let (workspace, changes) = directory.scanned();
    let is_undeclared = is_synced && *outputs == [OutputPattern::everything()];
    let Found { places, skipped } = if is_undeclared {
        let results = changes.written.iter().filter(|change| change.role == Role::Result);
        Found::of(&workspace.path, results.map(|change| change.place.clone()).collect())
    } else {
        collect::find(&workspace.path, outputs).map_err(Unsent::Failed)?
    };
    skipped.into_iter().for_each(|warning| attempt.warn(warning.to_string()));
    let caches = match attempt.staged.own.iter().any(|input| input.place == CACHE_REQUEST) {
        true => caches::select(&workspace.path, changes, &attempt.host.sent_cache_bytes, |text| attempt.warn(text)),
        false => SortedMap::new(),
    };

    let mut restricted_parents = restricted_parents(attempt, workspace, places.iter());
    let mut was_stopped = false;
    let mut sent = SortedSet::new();
    let mut records = |channel, bytes: &[u8]| {
        attempt.sink.take_waiting(channel, bytes, &is_stopped).inspect_err(|_| was_stopped = true)
    };
    let is_output = |place: &[u8]| match is_undeclared {
        true => changes.caches.containing(place).is_none(),
        false => !is_in_repository(place) && outputs.iter().any(|output| output.covers(place)),
    };
    let wants_disposable = outputs.iter().any(|output| is_disposable(&output.text));
    let mut pack = || -> io::Result<()> {
        let is_restricted =
            |input: &Entry| input.kind == EntryKind::Folder && restricted_parents.contains(&input.place[..]);
        for input in changes.removed.iter().filter(|input| is_output(&input.place) || is_restricted(input)) {
            archive::pack_annotation(&input.clone().into_removal(), &mut records)?;
        }
        for place in &places {
            let change = changes.at(place).or_else(|| changes.at(&workspace.resolve(place)));
            let is_from_cache = change.is_none() && workspace.is_from_cache(place);
            let is_new = change.is_some() || is_from_cache;
            if !is_synced
                || is_from_cache
                || change.is_some_and(|change| wants_disposable || change.role != Role::Disposable)
            {
                let content = if is_new { Content::Follows } else { Content::FollowsUnchanged };
                // A symlink shows that it is unchanged by replacing itself.
                if let Some(link) = workspace.symlink_input(place).filter(|_| !is_new) {
                    archive::pack_annotation(&link.clone().into_removal(), &mut records)?;
                }
                for parent in parents(place).filter(|parent| restricted_parents.remove(parent)) {
                    archive::pack(&workspace.path, parent, Content::Follows, workspace.input(parent), &mut records)?;
                }
                let given = workspace.input(place).filter(|_| is_new || !workspace.is_implied(place));
                archive::pack(&workspace.path, place, content, given, &mut records)?;
                sent.insert(change.map_or(place, |change| &change.place).clone());
            }
        }
        caches.iter().try_for_each(|(cache, changes)| changes.pack(&workspace.path, cache, &mut records))
    };
    pack().map_err(|error| if was_stopped { Unsent::Stopped } else { Unsent::Failed(error.into()) })?;
    directory.sent = sent;
    Ok(())
}

/// Returns the undeclared directories above the outputs from which the task has removed permissions. A host cannot add
/// permissions to those, so that gives a warning.
fn restricted_parents<'p>(
    attempt: &Attempt,
    workspace: &Workspace,
    places: impl Iterator<Item = &'p Vec<u8>>,
) -> SortedSet<&'p [u8]> {
    let mut directories = SortedSet::new();
    directories.extend(places.flat_map(|place| parents(place)));
    directories.retain(|directory| !attempt.command.outputs.iter().any(|output| output.covers(directory)));
    directories.retain(|directory| {
        let (removed, added) = workspace.changed_permissions(directory);
        if added != 0 {
            attempt.warn(format!(
                "the permissions that a task added to directory {} are not applied, because it is not a declared output",
                path(directory).display()
            ));
        }
        removed != 0
    });
    directories
}
