//! Finds the inputs that have changed since a batch started.

use std::io;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_manager::journal::{CommittedContent, OutputNoteKind, RecoveredState};
use titan_platform::timestamps;
use titan_proto::files::BlobId;
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, InputSpec};
use titan_spec::paths::{DeclaredInput, path_from_bytes};
use titan_store::hash::hash_file;
use titan_store::versions::VersionStore;

use super::{ContentLocation, InputSnapshot, SnapshotEntry, SnapshotEntryKind, list_shared_inputs};
use crate::files::InputError;
use crate::files::contents::content_at;
use crate::files::listing::{self, InputFile, InputFileKind};
use crate::python::{PythonDependencies, changed_packages};

/// The paths that differ from the snapshot. Outputs of the batch are included only if the user has edited them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InputChanges {
    /// Files that were modified or deleted.
    pub modified: SortedSet<Vec<u8>>,
    pub added: SortedSet<Vec<u8>>,
    /// The subset of `modified` whose old content is not stored locally. Hosts may still have it cached.
    pub unavailable: SortedSet<Vec<u8>>,
    /// The task and path of each output version that the user has edited.
    outdated_versions: Vec<(TaskId, Vec<u8>)>,
}

impl InputChanges {
    /// Marks the edited outputs as outdated, so that successors receive the user's edits instead of the stored
    /// versions.
    pub fn accept_edited_outputs(&self, batch_dir: &Path) -> io::Result<()> {
        let store = VersionStore::new(batch_dir);
        self.outdated_versions.iter().try_for_each(|(task, path)| store.mark_outdated(*task, path))
    }

    fn add_edited_outputs(&mut self, batch: &Batch, store: &VersionStore, recovered: &RecoveredState) {
        let mut outputs: SortedMap<&[u8], OutputHistory> = SortedMap::new();
        for (task, file) in
            recovered.committed_files().flat_map(|(task, files)| files.iter().map(move |file| (task, file)))
        {
            outputs.entry(&file.path).or_default().versions.push((task, file.content));
        }
        for note in recovered.output_notes.values().flatten() {
            if let (OutputNoteKind::Attributes(attributes), Some(history)) =
                (&note.kind, outputs.get_mut(&note.path[..]))
            {
                history.modes.push(attributes.mode);
            }
        }
        let jobs_with_successors = batch.jobs_with_consumed_outputs();
        for (path, history) in outputs {
            let tasks = history.versions.iter().map(|(task, _)| *task);
            let mut writers = tasks
                .filter(|task| jobs_with_successors.contains(&task.job) && !store.is_outdated(*task, path))
                .peekable();
            if writers.peek().is_some()
                && (self.modified.contains(path) || history.is_edited(&batch.root.join(path_from_bytes(path)), store))
            {
                self.modified.insert(path.to_vec());
                self.outdated_versions.extend(writers.map(|task| (task, path.to_vec())));
            }
        }
    }
}

/// The versions and modes that tasks have committed at one path.
#[derive(Default)]
struct OutputHistory {
    versions: Vec<(TaskId, CommittedContent)>,
    modes: Vec<u32>,
}

impl OutputHistory {
    /// Returns `true` if the user has edited the local file, and successors would not see the edit because they receive
    /// a stored version.
    fn is_edited(&self, file: &Path, store: &VersionStore) -> bool {
        let contents = || self.versions.iter().map(|(_, content)| *content);
        let is_stored = contents().filter_map(CommittedContent::blob).any(|blob| store.path(blob).exists());
        let was_directory = contents().any(CommittedContent::is_directory);
        let is_new = |blob: Option<BlobId>| contents().all(|content| content.blob() != blob);
        match file.metadata() {
            _ if file.is_symlink() && contents().any(CommittedContent::is_symlink) => {
                is_stored && content_at(file).is_ok_and(|content| is_new(content.blob()))
            }
            Ok(metadata) if metadata.is_file() && is_stored => {
                let is_new_mode = !self.modes.is_empty() && !self.modes.contains(&listing::attributes(&metadata).mode);
                is_new_mode || hash_file(file).is_ok_and(|blob| is_new(Some(blob)))
            }
            Ok(metadata) if metadata.is_dir() => is_stored && !was_directory,
            Ok(_) => contents().all(CommittedContent::is_directory),
            Err(_) => contents().all(|content| content != CommittedContent::Deleted) && (is_stored || was_directory),
        }
    }
}

impl InputSnapshot {
    /// Compares the snapshot with the current files.
    pub fn changes(
        &self,
        batch: &Batch,
        batch_dir: &Path,
        recovered: &RecoveredState,
    ) -> Result<InputChanges, InputError> {
        let mut changes = InputChanges::default();
        let outputs = output_paths(recovered);
        for set in &self.sets {
            let current = list_shared_inputs(batch, &batch.jobs[set.jobs[0].0 as usize], Some(batch_dir))?.files;
            let mut current: SortedMap<Vec<u8>, InputFile> =
                current.into_iter().map(|input| (input.task_path.clone(), input)).collect();
            for file in set.files.iter().filter(|file| file.kind != SnapshotEntryKind::ImpliedDirectory) {
                if current.remove(&file.task_path).is_some_and(|input| is_unchanged(file, &input)) {
                    continue;
                }
                if matches!(file.kind, SnapshotEntryKind::File { source: ContentLocation::Original(_), .. }) {
                    changes.unavailable.insert(file.task_path.clone());
                }
                changes.modified.extend((!outputs.contains(&file.task_path[..])).then(|| file.task_path.clone()));
            }
            // Report a new directory only if it is empty. Otherwise, its files are reported.
            current.retain(|_, input| {
                input.kind != InputFileKind::Directory
                    || input.local_path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
            });
            changes.added.extend(current.into_keys().filter(|task_path| !outputs.contains(&task_path[..])));
        }
        changes.unavailable.retain(|task_path| changes.modified.contains(task_path));
        changes.add_edited_outputs(batch, &VersionStore::new(batch_dir), recovered);
        if let (Some(key), Ok(current)) = (self.venv_key, PythonDependencies::read(&batch.root))
            && !current.matches(key)
            && changes.modified.is_empty()
        {
            changes.modified.insert(current.main_file().into());
        }
        changes.modified.extend(changed_packages(batch_dir));
        Ok(changes)
    }
}

fn is_unchanged(file: &SnapshotEntry, input: &InputFile) -> bool {
    match (&file.kind, &input.kind) {
        (SnapshotEntryKind::File { blob, stamp, .. }, InputFileKind::File { stamp: current_stamp }) => {
            (stamp == current_stamp && !timestamps::can_miss_writes(&input.local_path))
                || (file.mode == input.mode && hash_file(&input.local_path).is_ok_and(|hash| hash == *blob))
        }
        (SnapshotEntryKind::Symlink { target }, InputFileKind::Symlink { target: current_target }) => {
            target == current_target
        }
        (SnapshotEntryKind::Directory, InputFileKind::Directory) => file.mode == input.mode,
        _ => false,
    }
}

fn output_paths(recovered: &RecoveredState) -> SortedSet<&[u8]> {
    recovered
        .committed_files()
        .flat_map(|(_, files)| files)
        .filter(|file| file.content != CommittedContent::Deleted)
        .map(|file| &file.path[..])
        .collect()
}

/// Returns the per-task inputs that were modified after the batch started. Such inputs are not in the snapshot.
///
/// Only inputs without placeholders are checked.
pub fn modified_task_inputs(batch: &Batch, recovered: &RecoveredState) -> SortedSet<Vec<u8>> {
    let fixed_input = |input: &InputSpec| match input {
        InputSpec::Path(path) if !path.has_placeholders() => {
            DeclaredInput::new(&path.expand_path(&[], 1), path.has_glob()).ok()
        }
        _ => None,
    };
    let inputs =
        batch.jobs.iter().filter(|job| job.service.is_none()).flat_map(|job| &job.inputs).filter_map(fixed_input);
    let files = inputs.flat_map(|input| listing::list(&batch.root, &[input]).unwrap_or_default());
    let outputs = output_paths(recovered);
    let started_ns = recovered.started_ms.cast_signed().saturating_add(1).saturating_mul(1_000_000);
    let is_modified =
        |input: &InputFile| matches!(input.kind, InputFileKind::File { stamp } if stamp.changed_ns > started_ns);
    files
        .filter(|input| recovered.started_ms > 0 && is_modified(input) && !outputs.contains(&input.task_path[..]))
        .map(|input| input.task_path)
        .collect()
}
