//! Finds the inputs that have changed since a batch started.

use std::io;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_manager::journal::{NoteKind, Past};
use titan_platform::timestamps;
use titan_proto::files::BlobId;

use super::{File, Kind, Snapshot, Source, list_job};
use crate::batch::{Batch, InputSpec};
use crate::files::contents::hash_of;
use crate::files::listing::{self, Local, LocalKind};
use crate::files::store::VersionStore;
use crate::files::{Input, path_of};
use crate::python::Dependencies;

/// The paths that differ from the snapshot. Outputs of the batch count only if they were edited afterwards.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InputChanges {
    /// Files that were modified or deleted.
    pub modified: SortedSet<Vec<u8>>,
    pub added: SortedSet<Vec<u8>>,
    /// Those of `modified` whose old content only hosts may still have.
    pub unavailable: SortedSet<Vec<u8>>,
    /// The stored versions of the outputs that were edited.
    outdated: Vec<(Vec<u8>, BlobId)>,
}

impl InputChanges {
    /// Lets successors in the batch at `directory` get the edits of outputs.
    pub fn accept_edited_outputs(&self, directory: &Path) -> io::Result<()> {
        let store = VersionStore::of_batch(directory);
        self.outdated.iter().try_for_each(|(path, blob)| store.mark_outdated(path, *blob))
    }

    fn add_edited_outputs(&mut self, root: &Path, store: &VersionStore, past: &Past) {
        let mut versions: SortedMap<&[u8], (Vec<BlobId>, Vec<u32>)> = SortedMap::new();
        for file in past.placed().flat_map(|(_, files)| files).filter(|file| !file.content.is_symlink()) {
            versions.entry(&file.path).or_default().0.extend(file.content.blob());
        }
        for note in past.output_notes.values().flatten() {
            if let (NoteKind::Attributes(left), Some((_, modes))) = (&note.kind, versions.get_mut(&note.path[..])) {
                modes.push(left.mode);
            }
        }
        for (path, (blobs, modes)) in versions {
            let file = root.join(path_of(path));
            let is_new_mode = |mode: u32| !modes.is_empty() && !modes.contains(&mode);
            let is_edited = || {
                file.metadata().is_ok_and(|now| is_new_mode(listing::attributes(&now).mode))
                    || hash_of(&file).is_ok_and(|now| !blobs.contains(&now))
            };
            if blobs.iter().any(|blob| store.find(path, *blob).is_some()) && is_edited() {
                self.modified.insert(path.to_vec());
                self.outdated.extend(blobs.into_iter().map(|blob| (path.to_vec(), blob)));
            }
        }
    }
}

impl Snapshot {
    /// Compares the snapshot with the files as they are now. The error says which input cannot be read.
    pub fn changes(&self, batch: &Batch, directory: &Path, past: &Past) -> Result<InputChanges, String> {
        let (mut changes, outputs) = (InputChanges::default(), outputs(past));
        for set in &self.sets {
            let current = list_job(batch, &batch.jobs[set.jobs[0].0 as usize], Some(directory))?.files;
            let current = current.into_iter().filter(|local| local.kind != LocalKind::Folder);
            let mut current: SortedMap<Vec<u8>, Local> = current.map(|local| (local.place.clone(), local)).collect();
            for file in set.files.iter().filter(|file| file.kind != Kind::Directory) {
                if current.remove(&file.place).is_some_and(|local| is_unchanged(file, &local)) {
                    continue;
                }
                if matches!(file.kind, Kind::File { source: Source::Original(_), .. }) {
                    changes.unavailable.insert(file.place.clone());
                }
                changes.modified.extend((!outputs.contains(&file.place[..])).then(|| file.place.clone()));
            }
            changes.added.extend(current.into_keys().filter(|place| !outputs.contains(&place[..])));
        }
        changes.unavailable.retain(|place| changes.modified.contains(place));
        changes.add_edited_outputs(&batch.root, &VersionStore::of_batch(directory), past);
        if let (Some(key), Ok(current)) = (self.venv, Dependencies::read(&batch.root))
            && !current.matches(key)
            && changes.modified.is_empty()
        {
            changes.modified.insert(current.main_file().into());
        }
        Ok(changes)
    }
}

fn is_unchanged(file: &File, local: &Local) -> bool {
    match (&file.kind, &local.kind) {
        (Kind::File { blob, stamp, .. }, LocalKind::File { stamp: now }) => {
            (stamp == now && !timestamps::can_miss_writes(&local.path))
                || (file.mode == local.mode && hash_of(&local.path).is_ok_and(|hash| hash == *blob))
        }
        (Kind::Link { target }, LocalKind::Link { target: now }) => target == now,
        _ => false,
    }
}

fn outputs(past: &Past) -> SortedSet<&[u8]> {
    past.placed()
        .flat_map(|(_, files)| files)
        .filter(|file| file.content.blob().is_some())
        .map(|file| &file.path[..])
        .collect()
}

/// Returns the per-task inputs without placeholders that were modified after the batch started. They are not in the snapshot.
pub fn modified_task_inputs(batch: &Batch, past: &Past) -> SortedSet<Vec<u8>> {
    let fixed = |input: &InputSpec| match input {
        InputSpec::Path(path) if !path.has_holes() => Input::new(&path.path(&[], 1), path.has_glob()).ok(),
        _ => None,
    };
    let inputs = batch.jobs.iter().filter(|job| job.service.is_none()).flat_map(|job| &job.inputs).filter_map(fixed);
    let files = inputs.flat_map(|input| listing::list(&batch.root, &[input]).unwrap_or_default());
    let (outputs, began_ns) = (outputs(past), past.began_ms.cast_signed().saturating_add(1).saturating_mul(1_000_000));
    let is_modified = |local: &Local| matches!(local.kind, LocalKind::File { stamp } if stamp.changed_ns > began_ns);
    files
        .filter(|local| past.began_ms > 0 && is_modified(local) && !outputs.contains(&local.place[..]))
        .map(|local| local.place)
        .collect()
}
