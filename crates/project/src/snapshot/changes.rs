//! Finds the inputs that were changed after a batch started.
//!
//! This includes the user's edits of a task's outputs, because those are inputs of the task's *successors*: the tasks
//! that depend on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_manager::journal::{CommittedContent, FileAttributes, InputVersion, OutputNoteKind, RecoveredState};
use titan_platform::timestamps;
use titan_proto::files::{BlobId, LocalPath, TaskPath};
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, InputSpec};
use titan_spec::paths::DeclaredInput;
use titan_store::hash::hash_file;
use titan_store::versions::VersionStore;

use super::{ContentLocation, InputSnapshot, SnapshotEntry, SnapshotEntryKind, list_shared_inputs};
use crate::environment::JobEnvironments;
use crate::files::InputError;
use crate::files::contents::{content_at, is_version};
use crate::files::listing::{self, InputFile, InputFileKind};

/// The paths that differ from the batch's input snapshot. Outputs of the batch are not included.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct InputChanges {
    /// Files that were modified or deleted.
    pub modified_paths: BTreeSet<Vec<u8>>,
    pub added_paths: BTreeSet<Vec<u8>>,
    /// The subset of `modified_paths` of which the snapshot has no copy, so that the old content is lost on this
    /// machine. Hosts may still have it cached.
    pub unrecoverable_paths: BTreeSet<Vec<u8>>,
}

/// Returns the outputs that successors may receive, and that have been edited since they were committed. Each is the
/// task that wrote it, and its path.
pub fn edited_outputs(batch: &Batch, batch_dir: &Path, recovered: &RecoveredState) -> Vec<(TaskId, LocalPath)> {
    let mut histories: BTreeMap<&LocalPath, OutputHistory> = BTreeMap::new();
    for (task, files) in recovered.committed_files() {
        for file in files.iter().filter(|file| file.content != CommittedContent::Omitted) {
            histories.entry(&file.path).or_default().versions.push((task, file.content));
        }
    }
    for note in recovered.output_notes.values().flatten() {
        match (&note.kind, histories.get_mut(&note.path)) {
            (OutputNoteKind::Attributes(attributes), Some(history)) => history.attributes.push(*attributes),
            (OutputNoteKind::DeletedInput(version), Some(history)) => history.deleted_input = Some(*version),
            _ => {}
        }
    }
    let (jobs_with_successors, version_store) = (batch.jobs_with_consumed_outputs(), VersionStore::new(batch_dir));
    let mut edits = Vec::new();
    for (path, history) in histories {
        let mut tasks: Vec<TaskId> = history.versions.iter().map(|(task, _)| *task).collect();
        tasks.retain(|task| jobs_with_successors.contains(&task.job) && !version_store.is_outdated(*task, path));
        if !tasks.is_empty() && history.is_edited(&batch.root.join(path)) {
            edits.extend(tasks.into_iter().map(|task| (task, path.clone())));
        }
    }
    edits
}

/// The versions and modes that tasks have committed at one path.
#[derive(Default)]
struct OutputHistory {
    versions: Vec<(TaskId, CommittedContent)>,
    attributes: Vec<FileAttributes>,
    /// The version that a task has deleted. It stays in the project until the batch ends.
    deleted_input: Option<InputVersion>,
}

impl OutputHistory {
    /// Returns `true` if the local file at `path` is none of the versions. A missing file is written again instead.
    fn is_edited(&self, path: &Path) -> bool {
        let Ok(link_metadata) = path.symlink_metadata() else { return false };
        let contents = || self.versions.iter().map(|(_, content)| *content);
        let is_new_content = |blob: Option<BlobId>| contents().all(|content| content.blob() != blob);
        if !contents().any(CommittedContent::exists) {
            return link_metadata.is_file()
                && self.deleted_input.is_some_and(|version| !is_version(path, &link_metadata, version));
        }
        if link_metadata.is_symlink() && contents().any(CommittedContent::is_symlink) {
            return content_at(path).is_ok_and(|content| is_new_content(content.blob()));
        }
        let Ok(metadata) = path.metadata() else { return false };
        if metadata.is_dir() {
            return !contents().any(CommittedContent::is_directory);
        }
        let current = listing::file_attributes(&metadata);
        let has_new_mode = !self.attributes.is_empty() && self.attributes.iter().all(|old| old.mode != current.mode);
        // Hashing every output would take as long as many tasks do.
        let is_untouched = self.attributes.contains(&current) && !timestamps::can_miss_writes(path);
        has_new_mode || (!is_untouched && hash_file(path).is_ok_and(|blob| is_new_content(Some(blob))))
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
                let current_file = current_files.remove(&snapshot_entry.task_path);
                if current_file.as_ref().is_some_and(|file| is_unchanged(snapshot_entry, file)) {
                    continue;
                }
                if matches!(
                    snapshot_entry.kind,
                    SnapshotEntryKind::File { location: ContentLocation::InOriginalFile(_), .. }
                ) {
                    changes.unrecoverable_paths.insert(snapshot_entry.task_path.local_path().to_vec());
                }
                // A deletion explains that the file is missing, but not that it has other contents.
                let is_written = output_paths.get(&snapshot_entry.task_path);
                if !is_written.is_some_and(|is_written| *is_written || current_file.is_none()) {
                    changes.modified_paths.insert(snapshot_entry.task_path.local_path().to_vec());
                }
            }
            // Report a new directory only if it is empty. Otherwise, its files are reported.
            current_files.retain(|_, file| {
                file.kind != InputFileKind::Directory
                    || file.local_path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
            });
            let added_paths = current_files.keys().filter(|task_path| !output_paths.contains_key(*task_path));
            changes.added_paths.extend(added_paths.map(|task_path| task_path.local_path().to_vec()));
        }
        changes.unrecoverable_paths.retain(|path| changes.modified_paths.contains(path));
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
        (
            SnapshotEntryKind::Symlink { target } | SnapshotEntryKind::ExternalSymlink { target, .. },
            InputFileKind::Symlink { target: current_target },
        ) => target == current_target,
        (SnapshotEntryKind::Directory, InputFileKind::Directory) => snapshot_entry.mode == current_file.mode,
        _ => false,
    }
}

/// Returns the paths that the batch's tasks have changed, each with whether a task has written it rather than deleted it.
fn committed_output_paths(recovered: &RecoveredState) -> BTreeMap<TaskPath, bool> {
    let mut paths = BTreeMap::new();
    for file in recovered.committed_files().flat_map(|(_, files)| files) {
        if file.content != CommittedContent::Omitted {
            *paths.entry(file.path.task_path(file.prefix_len as usize)).or_default() |= file.content.exists();
        }
    }
    paths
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
        .filter(|file| {
            recovered.started_at_ms > 0 && is_modified(file) && !output_paths.contains_key(&file.task_path[..])
        })
        .map(|file| file.task_path.into())
        .collect()
}
