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

/// The paths that differ from the batch's input snapshot. Outputs of the batch are included only if the user has edited
/// them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InputChanges {
    /// Files that were modified or deleted.
    pub modified: SortedSet<Vec<u8>>,
    pub added: SortedSet<Vec<u8>>,
    /// The subset of `modified` whose old content cannot be recovered on this machine. Hosts may still have it cached.
    pub unrecoverable: SortedSet<Vec<u8>>,
    /// The outputs that the user has edited, each as the task that wrote it and its path.
    outdated_versions: Vec<(TaskId, Vec<u8>)>,
}

impl InputChanges {
    /// Marks the stored copies of the edited outputs as outdated, so that dependent tasks (successors) receive the
    /// user's edits instead.
    pub fn accept_edited_outputs(&self, batch_dir: &Path) -> io::Result<()> {
        let store = VersionStore::new(batch_dir);
        self.outdated_versions.iter().try_for_each(|(task, path)| store.mark_outdated(*task, path))
    }

    fn add_edited_outputs(&mut self, batch: &Batch, store: &VersionStore, recovered: &RecoveredState) {
        let mut histories: SortedMap<&[u8], OutputHistory> = SortedMap::new();
        for (task, file) in
            recovered.committed_files().flat_map(|(task, files)| files.iter().map(move |file| (task, file)))
        {
            histories.entry(&file.path).or_default().versions.push((task, file.content));
        }
        for note in recovered.output_notes.values().flatten() {
            if let (OutputNoteKind::Attributes(attributes), Some(history)) =
                (&note.kind, histories.get_mut(&note.path[..]))
            {
                history.modes.push(attributes.mode);
            }
        }
        let jobs_with_successors = batch.jobs_with_consumed_outputs();
        for (path, history) in histories {
            let tasks = history.versions.iter().map(|(task, _)| *task);
            let mut tasks_with_successors = tasks
                .filter(|task| jobs_with_successors.contains(&task.job) && !store.is_outdated(*task, path))
                .peekable();
            if tasks_with_successors.peek().is_some()
                && (self.modified.contains(path)
                    || history.has_edit_hidden_from_successors(&batch.root.join(path_from_bytes(path)), store))
            {
                self.modified.insert(path.to_vec());
                self.outdated_versions.extend(tasks_with_successors.map(|task| (task, path.to_vec())));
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
    fn has_edit_hidden_from_successors(&self, path: &Path, store: &VersionStore) -> bool {
        let contents = || self.versions.iter().map(|(_, content)| *content);
        let is_stored = contents().filter_map(CommittedContent::blob).any(|blob| store.path(blob).exists());
        let was_directory = contents().any(CommittedContent::is_directory);
        let is_unknown_content = |blob: Option<BlobId>| contents().all(|content| content.blob() != blob);
        match path.metadata() {
            _ if path.is_symlink() && contents().any(CommittedContent::is_symlink) => {
                is_stored && content_at(path).is_ok_and(|content| is_unknown_content(content.blob()))
            }
            Ok(metadata) if metadata.is_file() && is_stored => {
                let is_unknown_mode =
                    !self.modes.is_empty() && !self.modes.contains(&listing::file_attributes(&metadata).mode);
                is_unknown_mode || hash_file(path).is_ok_and(|blob| is_unknown_content(Some(blob)))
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
        let output_paths_of_batch = output_paths(recovered);
        for set in &self.input_sets {
            let current_files = list_shared_inputs(batch, &batch.jobs[set.jobs[0].0 as usize], Some(batch_dir))?.files;
            let mut current_files: SortedMap<Vec<u8>, InputFile> =
                current_files.into_iter().map(|input| (input.task_path.clone(), input)).collect();
            for snapshot_entry in
                set.files.iter().filter(|snapshot_entry| snapshot_entry.kind != SnapshotEntryKind::ImpliedDirectory)
            {
                if current_files
                    .remove(&snapshot_entry.task_path)
                    .is_some_and(|input| is_unchanged(snapshot_entry, &input))
                {
                    continue;
                }
                if matches!(snapshot_entry.kind, SnapshotEntryKind::File { location: ContentLocation::Original(_), .. })
                {
                    changes.unrecoverable.insert(snapshot_entry.task_path.clone());
                }
                changes.modified.extend(
                    (!output_paths_of_batch.contains(&snapshot_entry.task_path[..]))
                        .then(|| snapshot_entry.task_path.clone()),
                );
            }
            // Report a new directory only if it is empty. Otherwise, its files are reported.
            current_files.retain(|_, input| {
                input.kind != InputFileKind::Directory
                    || input.local_path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
            });
            changes
                .added
                .extend(current_files.into_keys().filter(|task_path| !output_paths_of_batch.contains(&task_path[..])));
        }
        changes.unrecoverable.retain(|task_path| changes.modified.contains(task_path));
        changes.add_edited_outputs(batch, &VersionStore::new(batch_dir), recovered);
        // Report changed Python dependencies by the name of their main file, unless other changes are already reported.
        if let (Some(key), Ok(current_dependencies)) = (self.venv_key, PythonDependencies::read(&batch.root))
            && !current_dependencies.matches_key(key)
            && changes.modified.is_empty()
        {
            changes.modified.insert(current_dependencies.main_file().into());
        }
        changes.modified.extend(changed_packages(batch_dir));
        Ok(changes)
    }
}

fn is_unchanged(snapshot_entry: &SnapshotEntry, input: &InputFile) -> bool {
    match (&snapshot_entry.kind, &input.kind) {
        (SnapshotEntryKind::File { blob, stamp, .. }, InputFileKind::File { stamp: current_stamp }) => {
            (stamp == current_stamp && !timestamps::can_miss_writes(&input.local_path))
                || (snapshot_entry.mode == input.mode && hash_file(&input.local_path).is_ok_and(|hash| hash == *blob))
        }
        (SnapshotEntryKind::Symlink { target }, InputFileKind::Symlink { target: current_target }) => {
            target == current_target
        }
        (SnapshotEntryKind::Directory, InputFileKind::Directory) => snapshot_entry.mode == input.mode,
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
    let input_without_placeholders = |input: &InputSpec| match input {
        InputSpec::Path(path) if !path.has_placeholders() => {
            DeclaredInput::new(&path.expand_path(&[], 1), path.has_glob()).ok()
        }
        _ => None,
    };
    let inputs = batch
        .jobs
        .iter()
        .filter(|job| job.service.is_none())
        .flat_map(|job| &job.inputs)
        .filter_map(input_without_placeholders);
    let files = inputs.flat_map(|input| listing::list(&batch.root, &[input]).unwrap_or_default());
    let output_paths_of_batch = output_paths(recovered);
    let started_ns = recovered.started_at_ms.cast_signed().saturating_add(1).saturating_mul(1_000_000);
    let is_modified =
        |input: &InputFile| matches!(input.kind, InputFileKind::File { stamp } if stamp.ctime_ns > started_ns);
    // A start time of 0 means that the batch has never started.
    files
        .filter(|input| {
            recovered.started_at_ms > 0 && is_modified(input) && !output_paths_of_batch.contains(&input.task_path[..])
        })
        .map(|input| input.task_path)
        .collect()
}
