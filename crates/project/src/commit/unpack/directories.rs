//! Creates the local directories for a task's outputs, and sets their modification times and permissions.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use titan_config::paths::{error_with_path, parent_dir, resolve_path};
use titan_manager::journal::CommittedContent;
use titan_proto::files::time_from_unix_nanos;
use titan_spec::paths::DeclaredOutput;
use titan_store::disk::sync_parent_dirs;

use super::{EntryDestination, ReceivedEntry, ResultUnpacker, local_prefix_len};
use crate::commit::modes::{DirectoryMode, PERMISSION_BITS};
use crate::commit::{OutputDeclaration, follow_symlink};

impl ResultUnpacker<'_> {
    /// Creates the directories that `path` needs, and returns its destination.
    ///
    /// `declared_path` is the part of `path` that the user declared as an output. Within that part, symlinks are
    /// followed, and a file of the wrong type is an error. Below it, a file of the wrong type makes the destination
    /// [`EntryDestination::Blocked`]. So does a symlink in place of a directory, because a host may have created the
    /// symlink and it could point anywhere.
    pub(super) fn prepare_destination(
        &mut self,
        path: &Path,
        declared_path: &Path,
        content: CommittedContent,
    ) -> io::Result<EntryDestination> {
        let root = &self.committer.project.root;
        let resolved_path = resolve_path(root, path);
        let declared_path = resolve_path(root, declared_path);
        let blocked_by = |obstacle_path: &Path, obstacle_kind: &str| {
            let reason = match obstacle_path.strip_prefix(root).unwrap_or(obstacle_path) {
                _ if obstacle_path == resolved_path => format!("{obstacle_kind} with that name already exists"),
                parent if obstacle_path.is_symlink() => format!("{} is a symlink", parent.display()),
                parent => format!("{} is not a directory", parent.display()),
            };
            if declared_path.starts_with(obstacle_path) {
                Err(io::Error::other(reason))
            } else {
                Ok(EntryDestination::Blocked(reason))
            }
        };
        let mut directory = PathBuf::new();
        for component in if content.is_directory() { &resolved_path } else { parent_dir(&resolved_path) } {
            directory.push(component);
            let read_metadata =
                if declared_path.starts_with(&directory) { Path::metadata } else { Path::symlink_metadata };
            let is_directory = || read_metadata(&directory).is_ok_and(|metadata| metadata.is_dir());
            if is_directory() {
                continue;
            }
            match fs::create_dir(&directory) {
                Ok(()) => _ = self.created_directories.insert(directory.clone()),
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                // Another process created the directory concurrently.
                Err(_) if is_directory() => {}
                Err(_) => return blocked_by(&directory, "a file or symlink"),
            }
        }
        match resolved_path.symlink_metadata() {
            _ if content.is_directory() => Ok(EntryDestination::Local(resolved_path)),
            Ok(metadata) if metadata.is_dir() => blocked_by(&resolved_path, "a directory"),
            Ok(metadata) if metadata.is_symlink() && resolved_path == declared_path && !content.is_symlink() => {
                // If the symlink was an input, the task replaced it deliberately. Otherwise, write to its target.
                let was_input_symlink = self.input_symlink_hash(path).is_some();
                Ok(EntryDestination::Local(if was_input_symlink {
                    resolved_path
                } else {
                    follow_symlink(&resolved_path)
                }))
            }
            _ => Ok(EntryDestination::Local(resolved_path)),
        }
    }

    /// Handles the parent directories of `output` whose permissions the task has restricted, for example with
    /// `chmod 700`.
    ///
    /// Each one is treated as an additional output if it is in the project or was newly created. An existing directory
    /// outside the project keeps its mode, and gets a warning if that differs from the task's.
    pub(super) fn add_restricted_parents(&mut self, output: &DeclaredOutput) -> io::Result<()> {
        for parent in std::mem::take(&mut self.restricted_parents) {
            let path = output.local_path(&parent.path);
            let directory = resolve_path(&self.committer.project.root, &path);
            let prefix_len = local_prefix_len(&path, &parent);
            // Without a prefix, the local path equals the path in the task directory, so it is relative to the project.
            // As in `prepare_destination`, symlinks are followed only within the declared path.
            let is_in_project = prefix_len == 0
                && (output.declared_path().starts_with(&path) || self.is_directory_without_symlinks(&path));
            if is_in_project || self.created_directories.contains(&directory) {
                // If the directory was an input, record its old mode, from which the task's change is computed.
                self.changed_inputs.extend(
                    self.parent_input_versions
                        .remove(&parent.path)
                        .map(|input_version| (path.clone(), (prefix_len, input_version))),
                );
                self.add_received_entry(
                    &parent,
                    path,
                    EntryDestination::Local(directory),
                    CommittedContent::Directory,
                    OutputDeclaration::Undeclared,
                )?;
            } else if directory.metadata().is_ok_and(|metadata| metadata.mode() & PERMISSION_BITS != parent.mode) {
                self.report_uncertain_mode(&path);
            }
        }
        Ok(())
    }

    /// Returns `true` if `path` is a directory in the project and none of its components is a symlink.
    pub(super) fn is_directory_without_symlinks(&self, path: &Path) -> bool {
        let mut ancestors = path
            .ancestors()
            .filter(|ancestor| *ancestor != "")
            .map(|ancestor| resolve_path(&self.committer.project.root, ancestor));
        ancestors.all(|ancestor| ancestor.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()))
    }

    /// Returns `true` if a directory must be journaled. A directory with contents is implied by their entries, so it
    /// needs its own entry only to record its attributes.
    pub(super) fn needs_journal_entry(&self, directory: &ReceivedEntry, has_contents: bool) -> bool {
        let mode_change = self.mode_change(&directory.path);
        // Without `--sync`, a host also sends directories that the task has not touched. Those have the default mode,
        // `PERMISSION_BITS`.
        let may_be_touched =
            self.task_files.is_synced || mode_change.is_some() || directory.sent_mode != PERMISSION_BITS;
        let has_attributes_to_journal = mode_change.is_some_and(|mode_change| !mode_change.is_unchanged())
            || (may_be_touched && self.committer.project.has_jobs_with_successors());
        !has_contents || (has_attributes_to_journal && !matches!(directory.destination, EntryDestination::Blocked(_)))
    }

    /// Sets the modification times and permissions of the directories. Must be called after their files are in place.
    pub(in crate::commit) fn finish_directories(&self) -> io::Result<()> {
        for entry in self.received_entries.iter().rev() {
            let (None, EntryDestination::Local(directory)) = (&entry.temp_path, &entry.destination) else { continue };
            let is_new = self.created_directories.contains(directory);
            let apply_attributes = || {
                let directory_handle = File::open(directory)?;
                if let Some(mtime_ns) = self.original_mtimes.get(&entry.path) {
                    return directory_handle.set_modified(time_from_unix_nanos(*mtime_ns));
                }
                directory_handle.set_modified(time_from_unix_nanos(entry.attributes.mtime_ns))?;
                let local_mode = directory_handle.metadata()?.mode();
                let mode_change = self.mode_change(&entry.path).filter(|_| !is_new);
                let DirectoryMode { mode, .. } = DirectoryMode::new(local_mode, mode_change, entry.sent_mode);
                // A host may not add permissions to a directory that is merely a parent of the declared outputs.
                let is_undeclared_parent =
                    entry.declaration == OutputDeclaration::Undeclared && !self.declared_outputs.is_empty();
                directory_handle.set_permissions(Permissions::from_mode(if is_undeclared_parent {
                    mode & local_mode
                } else {
                    mode
                }))
            };
            match apply_attributes() {
                // The directory may belong to another user.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                result => result.map_err(|error| error_with_path(&entry.path, &error))?,
            }
        }
        sync_parent_dirs(&self.created_directories)
    }
}
