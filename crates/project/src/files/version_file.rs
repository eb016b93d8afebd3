//! Finds the local file from which a task receives a version that a predecessor has written.

use std::fs;
use std::path::{Path, PathBuf};

use titan_config::paths::resolve_path;
use titan_manager::journal::{CommittedContent, FileAttributes};
use titan_proto::files::{FileEntry, LocalPath, TaskPath};
use titan_spec::paths::printable_path;

use super::InputError;
use super::contents::InputHasher;
use super::listing::{FileStamp, InputFile, InputFileKind};
use super::version_index::OutputVersion;

/// Returns an input file that is not read from the local disk, and therefore has an empty local path.
fn input_file_without_source(
    FileEntry { path: task_path, mode, mtime_ns, .. }: FileEntry,
    kind: InputFileKind,
) -> InputFile {
    InputFile { task_path: TaskPath::new(task_path), local_path: PathBuf::new(), mode, mtime_ns, kind }
}

/// Returns an entry that makes the agent omit the shared input at `task_path`.
pub(crate) fn removal_entry(task_path: &[u8]) -> InputFile {
    input_file_without_source(FileEntry::directory(task_path.to_vec()).into_removal(), InputFileKind::Directory)
}

/// Returns the input file from which the task receives `version`.
///
/// The copy in the batch's version store is preferred. Without one, the file is read at its committed path, where it
/// may have been edited: see [`is_edited`].
pub(crate) fn input_file_for_version(
    task_path: &TaskPath,
    root: &Path,
    committed_path: &LocalPath,
    version: &OutputVersion,
    hasher: &InputHasher,
) -> Result<InputFile, InputError> {
    let to_input_file = |path: &Path, metadata: std::io::Result<fs::Metadata>| {
        let file = metadata.and_then(|metadata| InputFile::new(task_path.clone(), path.to_owned(), &metadata));
        file.map_err(|error| InputError::unreadable(path, error))?
            .ok_or_else(|| InputError::ChangedDuringUpload(path.to_owned()))
    };
    let with_version_attributes = |file: InputFile| match version.attributes {
        Some(FileAttributes { mode, mtime_ns }) => InputFile { mode, mtime_ns, ..file },
        None => file,
    };
    let local_path = &resolve_path(root, committed_path);
    let default_entry = FileEntry::directory(task_path.to_vec());
    if version.is_absent_file() {
        return Err(InputError::AbsentOutput(printable_path(committed_path)));
    }
    // A version is outdated if the user has edited the file, and chose to use the edit when resuming the batch. Send
    // the file as it is now.
    if hasher.version_store.is_outdated(version.task, committed_path) {
        let metadata = if version.content.is_symlink() { local_path.symlink_metadata() } else { local_path.metadata() };
        return if metadata.is_ok() { to_input_file(local_path, metadata) } else { Ok(removal_entry(task_path)) };
    }
    match version.content {
        CommittedContent::Deleted | CommittedContent::Omitted => Ok(removal_entry(task_path)),
        CommittedContent::Directory | CommittedContent::UnchangedDirectory => {
            if local_path.is_dir() {
                to_input_file(local_path, local_path.metadata()).map(with_version_attributes)
            } else {
                Ok(with_version_attributes(input_file_without_source(default_entry, InputFileKind::Directory)))
            }
        }
        CommittedContent::Symlink(blob) | CommittedContent::UnchangedSymlink(blob) => {
            let target =
                fs::read(hasher.version_store.path(blob)).map_err(|error| InputError::unreadable(local_path, error))?;
            Ok(input_file_without_source(default_entry, InputFileKind::Symlink { target }))
        }
        CommittedContent::LegacySymlink => to_input_file(local_path, local_path.symlink_metadata()),
        CommittedContent::File(blob) | CommittedContent::UnchangedInput(blob) => {
            // Examine the project's copy before checking the version store. A version is added to the store before the
            // project's copy is replaced, so in this order at least one of the two has the version.
            let project_copy = to_input_file(local_path, local_path.metadata());
            let stored_path = hasher.version_store.path(blob);
            if !stored_path.exists() {
                let is_gone = matches!(local_path.try_exists(), Ok(false));
                return if is_gone {
                    Err(InputError::EditedOutput(printable_path(committed_path)))
                } else {
                    project_copy
                };
            }
            match project_copy.as_ref().map(|file| &file.kind) {
                // Batches from older releases (journal formats up to 3) have no recorded attributes. The store keeps
                // one copy per content, so that copy may have another file's attributes. Prefer the project's copy if
                // its content is still the same.
                Ok(&InputFileKind::File { stamp })
                    if version.attributes.is_none()
                        && hasher.get_or_compute_hash(local_path, stamp).ok() == Some(blob) =>
                {
                    project_copy
                }
                _ => to_input_file(&stored_path, stored_path.metadata()).map(with_version_attributes),
            }
        }
    }
}

/// Returns `true` if the file at `path` lacks the content of `version`, and the user has not chosen to use their edit.
pub(crate) fn is_edited(
    path: &Path,
    committed_path: &LocalPath,
    version: &OutputVersion,
    hasher: &InputHasher,
) -> Result<bool, InputError> {
    let CommittedContent::File(blob) = version.content else { return Ok(false) };
    let has_content = match path.metadata() {
        Ok(metadata) if metadata.is_file() => {
            hasher.get_or_compute_hash(path, FileStamp::from_metadata(&metadata))? == blob
        }
        _ => false,
    };
    Ok(!has_content && !hasher.version_store.is_outdated(version.task, committed_path))
}
