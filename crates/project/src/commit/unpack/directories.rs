//! Creates the local directories of a result, and sets their modification times and permissions.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use titan_config::paths::{error_with_path, parent_dir, resolve_path};
use titan_manager::journal::CommittedContent;
use titan_proto::files::time_from_unix_nanos;
use titan_spec::paths::DeclaredOutput;
use titan_store::disk::sync_parent_dirs;

use super::{EntryDestination, ReceivedEntry, ResultUnpacker, anchor_len_of};
use crate::commit::modes::{DirectoryMode, PERMISSION_BITS};
use crate::commit::{OutputDeclaration, follow_symlink};

impl ResultUnpacker<'_> {
    /// Creates the directories that `path` needs, and returns its destination.
    ///
    /// Within `declared_path`, the prefix that the user wrote, symlinks are followed and an obstruction is an error.
    /// Below that prefix, symlinks are not followed, because a host may have created them and they could point
    /// anywhere.
    pub(super) fn prepare_destination(
        &mut self,
        path: &Path,
        declared_path: &Path,
        content: CommittedContent,
    ) -> io::Result<EntryDestination> {
        let root = &self.committer.project.root;
        let local_path = resolve_path(root, path);
        let declared_path = resolve_path(root, declared_path);
        let blocked_by = |obstacle_path: &Path, obstacle_kind: &str| {
            let reason = match obstacle_path.strip_prefix(root).unwrap_or(obstacle_path) {
                _ if obstacle_path == local_path => format!("{obstacle_kind} with that name already exists"),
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
        for name in if content.is_directory() { &local_path } else { parent_dir(&local_path) } {
            directory.push(name);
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
        match local_path.symlink_metadata() {
            _ if content.is_directory() => Ok(EntryDestination::Local(local_path)),
            Ok(metadata) if metadata.is_dir() => blocked_by(&local_path, "a directory"),
            Ok(metadata) if metadata.is_symlink() && local_path == declared_path && !content.is_symlink() => {
                // If the symlink was an input, the task replaced it deliberately.
                let is_replaced = self.input_symlink(path).is_some();
                Ok(EntryDestination::Local(if is_replaced { local_path } else { follow_symlink(&local_path) }))
            }
            _ => Ok(EntryDestination::Local(local_path)),
        }
    }

    /// Adds the restricted parent directories of an output as outputs, except for existing directories outside the
    /// project.
    pub(super) fn add_restricted_parents(&mut self, output: &DeclaredOutput) -> io::Result<()> {
        for parent in std::mem::take(&mut self.restricted_parents) {
            let path = output.local_path(&parent.path);
            let directory = resolve_path(&self.committer.project.root, &path);
            let anchor_len = anchor_len_of(&path, &parent);
            // As in `prepare_destination`, symlinks are followed only within the declared path.
            let is_in_project =
                anchor_len == 0 && (output.declared_path().starts_with(&path) || self.is_local_directory(&path));
            if is_in_project || self.created_directories.contains(&directory) {
                self.removals
                    .extend(self.parent_bases.remove(&parent.path).map(|base| (path.clone(), (anchor_len, base))));
                self.receive(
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
    pub(super) fn is_local_directory(&self, path: &Path) -> bool {
        let mut paths = path
            .ancestors()
            .filter(|ancestor| *ancestor != "")
            .map(|ancestor| resolve_path(&self.committer.project.root, ancestor));
        paths.all(|ancestor| ancestor.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()))
    }

    /// Returns `false` if a directory is implied by its contents and has no attributes that need to be journaled.
    pub(super) fn needs_journal_entry(&self, directory: &ReceivedEntry, has_contents: bool) -> bool {
        let change = self.mode_change(&directory.path);
        // Without `--sync`, a directory is sent even if the task has not touched it.
        let is_changed = self.task_files.is_synced || change.is_some() || directory.sent_mode != PERMISSION_BITS;
        let has_attributes = change.is_some_and(|change| !change.is_unchanged())
            || (is_changed && self.committer.project.has_dependencies());
        !has_contents || (has_attributes && !matches!(directory.destination, EntryDestination::Blocked(_)))
    }

    /// Sets the modification times and permissions of the directories. Must be called after their files are in place.
    pub(in crate::commit) fn finish_directories(&self) -> io::Result<()> {
        for entry in self.received.iter().rev() {
            let (None, EntryDestination::Local(directory)) = (&entry.temp_path, &entry.destination) else { continue };
            let is_new = self.created_directories.contains(directory);
            let finish = || {
                let directory = File::open(directory)?;
                if let Some(mtime_ns) = self.original_mtimes.get(&entry.path) {
                    return directory.set_modified(time_from_unix_nanos(*mtime_ns));
                }
                directory.set_modified(time_from_unix_nanos(entry.attributes.mtime_ns))?;
                let local_mode = directory.metadata()?.mode();
                let change = self.mode_change(&entry.path).filter(|_| !is_new);
                let DirectoryMode { mode, .. } = DirectoryMode::new(local_mode, change, entry.sent_mode);
                // A host may not add permissions to a directory that is merely a parent of the outputs.
                let is_parent = entry.declaration == OutputDeclaration::Undeclared && !self.outputs.is_empty();
                directory.set_permissions(Permissions::from_mode(if is_parent { mode & local_mode } else { mode }))
            };
            match finish() {
                // The directory may belong to another user.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                result => result.map_err(|error| error_with_path(&entry.path, &error))?,
            }
        }
        sync_parent_dirs(&self.created_directories)
    }
}
