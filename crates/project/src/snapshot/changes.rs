//! Finds the inputs that have changed since a batch started.

use std::io;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_manager::journal::{NoteKind, Past, PlacedContent};
use titan_platform::timestamps;
use titan_proto::files::BlobId;
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, InputSpec};
use titan_spec::paths::{Input, path_of};
use titan_store::hash::hash_of;
use titan_store::versions::VersionStore;

use super::{File, Kind, Snapshot, Source, list_job};
use crate::files::InputError;
use crate::files::contents::content_at;
use crate::files::listing::{self, Local, LocalKind};
use crate::python::{Dependencies, changed_packages};

/// The paths that differ from the snapshot. Outputs of the batch count only if they were edited afterwards.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InputChanges {
    /// Files that were modified or deleted.
    pub modified: SortedSet<Vec<u8>>,
    pub added: SortedSet<Vec<u8>>,
    /// Those of `modified` whose old content only hosts may still have.
    pub unavailable: SortedSet<Vec<u8>>,
    /// The versions of the outputs that were edited.
    outdated: Vec<(TaskId, Vec<u8>)>,
}

impl InputChanges {
    /// Lets successors in the batch at `directory` get the edits of outputs.
    pub fn accept_edited_outputs(&self, directory: &Path) -> io::Result<()> {
        let store = VersionStore::of_batch(directory);
        self.outdated.iter().try_for_each(|(task, path)| store.mark_outdated(*task, path))
    }

    fn add_edited_outputs(&mut self, batch: &Batch, store: &VersionStore, past: &Past) {
        let mut outputs: SortedMap<&[u8], OutputHistory> = SortedMap::new();
        for (task, file) in past.placed().flat_map(|(task, files)| files.iter().map(move |file| (task, file))) {
            outputs.entry(&file.path).or_default().versions.push((task, file.content));
        }
        for note in past.output_notes.values().flatten() {
            if let (NoteKind::Attributes(left), Some(history)) = (&note.kind, outputs.get_mut(&note.path[..])) {
                history.modes.push(left.mode);
            }
        }
        let feeding = batch.jobs_feeding_others();
        for (path, history) in outputs {
            let tasks = history.versions.iter().map(|(task, _)| *task);
            let mut inherited =
                tasks.filter(|task| feeding.contains(&task.job) && !store.is_outdated(*task, path)).peekable();
            if inherited.peek().is_some()
                && (self.modified.contains(path) || history.is_edited(&batch.root.join(path_of(path)), store))
            {
                self.modified.insert(path.to_vec());
                self.outdated.extend(inherited.map(|task| (task, path.to_vec())));
            }
        }
    }
}

/// What tasks have left at one path.
#[derive(Default)]
struct OutputHistory {
    versions: Vec<(TaskId, PlacedContent)>,
    modes: Vec<u32>,
}

impl OutputHistory {
    /// Returns true if the local file is none of the versions, and successors would get one of those instead.
    fn is_edited(&self, file: &Path, store: &VersionStore) -> bool {
        let contents = || self.versions.iter().map(|(_, content)| *content);
        let is_stored = contents().filter_map(PlacedContent::blob).any(|blob| store.path(blob).exists());
        let was_directory = contents().any(PlacedContent::is_directory);
        let is_new = |now: Option<BlobId>| contents().all(|content| content.blob() != now);
        match file.metadata() {
            _ if file.is_symlink() && contents().any(PlacedContent::is_symlink) => {
                is_stored && content_at(file).is_ok_and(|now| is_new(now.blob()))
            }
            Ok(now) if now.is_file() && is_stored => {
                let is_new_mode = !self.modes.is_empty() && !self.modes.contains(&listing::attributes(&now).mode);
                is_new_mode || hash_of(file).is_ok_and(|now| is_new(Some(now)))
            }
            Ok(now) if now.is_dir() => is_stored && !was_directory,
            Ok(_) => contents().all(PlacedContent::is_directory),
            Err(_) => contents().all(|it| it != PlacedContent::Deleted) && (is_stored || was_directory),
        }
    }
}

impl Snapshot {
    /// Compares the snapshot with the files as they are now.
    pub fn changes(&self, batch: &Batch, directory: &Path, past: &Past) -> Result<InputChanges, InputError> {
        let mut changes = InputChanges::default();
        let outputs = outputs(past);
        for set in &self.sets {
            let current = list_job(batch, &batch.jobs[set.jobs[0].0 as usize], Some(directory))?.files;
            let mut current: SortedMap<Vec<u8>, Local> =
                current.into_iter().map(|local| (local.place.clone(), local)).collect();
            for file in set.files.iter().filter(|file| file.kind != Kind::ImpliedDirectory) {
                if current.remove(&file.place).is_some_and(|local| is_unchanged(file, &local)) {
                    continue;
                }
                if matches!(file.kind, Kind::File { source: Source::Original(_), .. }) {
                    changes.unavailable.insert(file.place.clone());
                }
                changes.modified.extend((!outputs.contains(&file.place[..])).then(|| file.place.clone()));
            }
            // A new directory counts only if it is empty; its files stand for any other.
            current.retain(|_, local| {
                local.kind != LocalKind::Folder || local.path.read_dir().is_ok_and(|mut it| it.next().is_none())
            });
            changes.added.extend(current.into_keys().filter(|place| !outputs.contains(&place[..])));
        }
        changes.unavailable.retain(|place| changes.modified.contains(place));
        changes.add_edited_outputs(batch, &VersionStore::of_batch(directory), past);
        if let (Some(key), Ok(current)) = (self.venv, Dependencies::read(&batch.root))
            && !current.matches(key)
            && changes.modified.is_empty()
        {
            changes.modified.insert(current.main_file().into());
        }
        changes.modified.extend(changed_packages(directory));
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
        (Kind::Directory, LocalKind::Folder) => file.mode == local.mode,
        _ => false,
    }
}

fn outputs(past: &Past) -> SortedSet<&[u8]> {
    past.placed()
        .flat_map(|(_, files)| files)
        .filter(|file| file.content != PlacedContent::Deleted)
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
    let outputs = outputs(past);
    let began_ns = past.began_ms.cast_signed().saturating_add(1).saturating_mul(1_000_000);
    let is_modified = |local: &Local| matches!(local.kind, LocalKind::File { stamp } if stamp.changed_ns > began_ns);
    files
        .filter(|local| past.began_ms > 0 && is_modified(local) && !outputs.contains(&local.place[..]))
        .map(|local| local.place)
        .collect()
}
