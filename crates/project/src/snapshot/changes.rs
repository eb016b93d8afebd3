//! Finds the inputs that were changed after a batch started.
//!
//! This includes the user's edits of a task's outputs, because those are inputs of the task's *successors*: the tasks
//! that depend on it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use titan_manager::journal::{CommittedContent, OutputNoteKind, RecoveredState};
use titan_platform::timestamps;
use titan_proto::files::BlobId;
use titan_proto::files::TaskPath;
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, InputSpec};
use titan_spec::paths::{DeclaredInput, path_from_bytes};
use titan_store::hash::hash_file;
use titan_store::versions::VersionStore;

use super::{ContentLocation, InputSnapshot, SnapshotEntry, SnapshotEntryKind, list_shared_inputs};
use crate::environment::JobEnvironments;
use crate::files::InputError;
use crate::files::contents::content_at;
use crate::files::listing::{self, InputFile, InputFileKind};

/// The paths that differ from the batch's input snapshot. Outputs of the batch are included only if the user has edited
/// them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InputChanges {
    /// Files that were modified or deleted.
    pub modified_paths: BTreeSet<Vec<u8>>,
    pub added_paths: BTreeSet<Vec<u8>>,
    /// The subset of `modified_paths` of which the snapshot has no copy, so that the old content is lost on this
    /// machine. Hosts may still have it cached.
    pub unrecoverable_paths: BTreeSet<Vec<u8>>,
    /// The outputs that the user has edited, each as the task that wrote it and its path.
    edited_outputs: Vec<(TaskId, Vec<u8>)>,
}

impl InputChanges {
    /// Marks the stored copies of the edited outputs as outdated, so that successors receive the user's edits instead.
    pub fn accept_edited_outputs(&self, batch_dir: &Path) -> io::Result<()> {
        let version_store = VersionStore::new(batch_dir);
        for (task, path) in &self.edited_outputs {
            version_store.mark_outdated(*task, path)?;
        }
        Ok(())
    }

    /// Records the outputs that successors may receive, and that the user has edited after they were committed.
    fn add_edited_outputs(&mut self, batch: &Batch, version_store: &VersionStore, recovered: &RecoveredState) {
        let mut histories: BTreeMap<&[u8], OutputHistory> = BTreeMap::new();
        for (task, file) in
            recovered.committed_files().flat_map(|(task, files)| files.iter().map(move |file| (task, file)))
        {
            if file.content != CommittedContent::Omitted {
                histories.entry(&file.path).or_default().versions.push((task, file.content));
            }
        }
        for note in recovered.output_notes.values().flatten() {
            if note.kind == OutputNoteKind::Absent {
                histories.remove(&note.path[..]);
            }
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
                .filter(|task| jobs_with_successors.contains(&task.job) && !version_store.is_outdated(*task, path))
                .peekable();
            if tasks_with_successors.peek().is_some()
                && (self.modified_paths.contains(path)
                    || history.has_edit_hidden_from_successors(&batch.root.join(path_from_bytes(path)), version_store))
            {
                self.modified_paths.insert(path.to_vec());
                self.edited_outputs.extend(tasks_with_successors.map(|task| (task, path.to_vec())));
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
    /// Returns `true` if the user has changed the local file at `path`, but successors would still receive the version
    /// that a task committed.
    fn has_edit_hidden_from_successors(&self, path: &Path, version_store: &VersionStore) -> bool {
        let contents = || self.versions.iter().map(|(_, content)| *content);
        let has_stored_version =
            contents().filter_map(CommittedContent::blob).any(|blob| version_store.path(blob).exists());
        let was_directory = contents().any(CommittedContent::is_directory);
        let is_new_content = |blob: Option<BlobId>| contents().all(|content| content.blob() != blob);
        match path.metadata() {
            _ if path.is_symlink() && contents().any(CommittedContent::is_symlink) => {
                // Still a symlink: check whether its target has changed.
                has_stored_version && content_at(path).is_ok_and(|content| is_new_content(content.blob()))
            }
            Ok(metadata) if metadata.is_file() && has_stored_version => {
                let is_new_mode =
                    !self.modes.is_empty() && !self.modes.contains(&listing::file_attributes(&metadata).mode);
                is_new_mode || hash_file(path).is_ok_and(|blob| is_new_content(Some(blob)))
            }
            // A directory has replaced a file.
            Ok(metadata) if metadata.is_dir() => has_stored_version && !was_directory,
            // A file has replaced a directory.
            Ok(_) => contents().all(CommittedContent::is_directory),
            // The user, rather than a task, has deleted the path.
            Err(_) => {
                contents().all(|content| content != CommittedContent::Deleted) && (has_stored_version || was_directory)
            }
        }
    }
}

impl InputSnapshot {
    /// Compares the snapshot with the current files.
    pub fn find_changes(
        &self,
        batch: &Batch,
        batch_dir: &Path,
        recovered: &RecoveredState,
    ) -> Result<InputChanges, InputError> {
        let mut changes = InputChanges::default();
        let output_paths = committed_output_paths(recovered);
        for set in &self.input_sets {
            let current_files = list_shared_inputs(batch, &batch.jobs[set.jobs[0].0 as usize], Some(batch_dir))?.files;
            let mut current_files: BTreeMap<TaskPath, InputFile> =
                current_files.into_iter().map(|file| (file.task_path.clone(), file)).collect();
            for snapshot_entry in
                set.entries.iter().filter(|snapshot_entry| snapshot_entry.kind != SnapshotEntryKind::ImpliedDirectory)
            {
                if current_files
                    .remove(&snapshot_entry.task_path)
                    .is_some_and(|file| is_unchanged(snapshot_entry, &file))
                {
                    continue;
                }
                if matches!(
                    snapshot_entry.kind,
                    SnapshotEntryKind::File { location: ContentLocation::InOriginalFile(_), .. }
                ) {
                    changes.unrecoverable_paths.insert(snapshot_entry.task_path.local_path().to_vec());
                }
                if !output_paths.contains(&snapshot_entry.task_path) {
                    changes.modified_paths.insert(snapshot_entry.task_path.local_path().to_vec());
                }
            }
            // Report a new directory only if it is empty. Otherwise, its files are reported.
            current_files.retain(|_, file| {
                file.kind != InputFileKind::Directory
                    || file.local_path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
            });
            let added_paths = current_files.keys().filter(|task_path| !output_paths.contains(*task_path));
            changes.added_paths.extend(added_paths.map(|task_path| task_path.local_path().to_vec()));
        }
        changes.unrecoverable_paths.retain(|path| changes.modified_paths.contains(path));
        changes.add_edited_outputs(batch, &VersionStore::new(batch_dir), recovered);
        if let Some(environments) = JobEnvironments::read(batch, batch_dir, self.legacy_venv_key) {
            environments.add_changed_files(batch, batch_dir, &mut changes.modified_paths);
        }
        Ok(changes)
    }
}

fn is_unchanged(snapshot_entry: &SnapshotEntry, current_file: &InputFile) -> bool {
    match (&snapshot_entry.kind, &current_file.kind) {
        (SnapshotEntryKind::File { blob, stamp, .. }, InputFileKind::File { stamp: current_stamp }) => {
            let is_confirmed_by_stamp =
                stamp == current_stamp && !timestamps::can_miss_writes(&current_file.local_path);
            let has_same_content = || hash_file(&current_file.local_path).is_ok_and(|hash| hash == *blob);
            is_confirmed_by_stamp || (snapshot_entry.mode == current_file.mode && has_same_content())
        }
        (SnapshotEntryKind::Symlink { target }, InputFileKind::Symlink { target: current_target }) => {
            target == current_target
        }
        (SnapshotEntryKind::Directory, InputFileKind::Directory) => snapshot_entry.mode == current_file.mode,
        _ => false,
    }
}

/// Returns the paths at which the batch's tasks have committed outputs. Deletions are not included.
fn committed_output_paths(recovered: &RecoveredState) -> BTreeSet<TaskPath> {
    recovered
        .committed_files()
        .flat_map(|(_, files)| files)
        .filter(|file| file.content.exists())
        .map(|file| file.path.task_path(file.prefix_len as usize))
        .collect()
}

/// Returns the per-task inputs that were modified after the batch started. Unlike the inputs that all tasks share, they
/// are not in the snapshot.
///
/// Only paths without placeholders are checked: `config.toml` is, but `data/{}.csv` is not.
pub fn modified_task_inputs(batch: &Batch, recovered: &RecoveredState) -> BTreeSet<Vec<u8>> {
    let parse_if_without_placeholders = |input: &InputSpec| match input {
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
        .filter_map(parse_if_without_placeholders);
    let files = inputs.flat_map(|input| listing::list(&batch.root, [&input]).unwrap_or_default());
    let output_paths = committed_output_paths(recovered);
    // The start time is truncated to milliseconds, so round it up.
    let started_ns = recovered.started_at_ms.cast_signed().saturating_add(1).saturating_mul(1_000_000);
    let is_modified =
        |file: &InputFile| matches!(file.kind, InputFileKind::File { stamp } if stamp.ctime_ns > started_ns);
    // A start time of 0 means that the batch has never started.
    files
        .filter(|file| recovered.started_at_ms > 0 && is_modified(file) && !output_paths.contains(&file.task_path[..]))
        .map(|file| file.task_path.into())
        .collect()
}
