//! Creates the local directories for a task's outputs, and sets their modification times and permissions.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use titan_config::paths::resolve_path;
use titan_fs::{error_with_path, parent_dir};
use titan_manager::journal::CommittedContent;
use titan_proto::files::{LocalPath, outside, time_from_unix_nanos};
use titan_spec::paths::DeclaredOutput;

use super::{EntryDestination, ResultUnpacker, UnpackedEntry, local_prefix_len};
use crate::commit::modes::{DirectoryMode, PERMISSION_BITS};
use crate::commit::{OutputDeclaration, follow_symlink};

impl ResultUnpacker<'_> {
    /// Creates the directories that the output at `local_path` needs, and returns its destination.
    ///
    /// `declared_path` is the leading part of `local_path` that the user declared. For example, with `-o out/logs`, the
    /// output `out/logs/run/a.txt` has the declared path `out/logs`.
    ///
    /// - In the declared part (`out` and `logs`), symlinks are followed, and a file of the wrong type is an error.
    /// - Below it (`run` and `a.txt`), a file of the wrong type makes the destination [`EntryDestination::Blocked`]. So
    ///   does a symlink in place of a directory, because a host may have created the symlink and it could point
    ///   anywhere.
    pub(super) fn prepare_destination(
        &mut self,
        local_path: &LocalPath,
        declared_path: &LocalPath,
        content: CommittedContent,
    ) -> io::Result<EntryDestination> {
        let root = &self.committer.project.root;
        let resolved_path = resolve_path(root, local_path);
        let declared_path = resolve_path(root, declared_path);
        let blocked_by = |obstacle_path: &Path, obstacle_kind: &str| {
            let reason = match obstacle_path.trim_prefix(root) {
                _ if obstacle_path == resolved_path => format!("{obstacle_kind} with that name already exists"),
                display_path if obstacle_path.is_symlink() => format!("{} is a symlink", display_path.display()),
                display_path => format!("{} is not a directory", display_path.display()),
            };
            if declared_path.starts_with(obstacle_path) {
                Err(io::Error::other(reason))
            } else {
                Ok(EntryDestination::Blocked(reason))
            }
        };
        let needed_dir = if content.is_directory() { &resolved_path } else { parent_dir(&resolved_path) };
        // One call usually shows that the declared part exists.
        let declared_dir = needed_dir.ancestors().find(|dir| declared_path.starts_with(dir)).filter(|dir| dir.is_dir());
        let mut directory = declared_dir.map(Path::to_owned).unwrap_or_default();
        for component in needed_dir.iter().skip(directory.iter().count()) {
            directory.push(component);
            let read_metadata =
                if declared_path.starts_with(&directory) { Path::metadata } else { Path::symlink_metadata };
            let is_directory = || read_metadata(&directory).is_ok_and(|metadata| metadata.is_dir());
            if is_directory() {
                continue;
            }
            match fs::create_dir(&directory) {
                Ok(()) => {
                    self.created_directories.insert(directory.clone());
                }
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
                let was_input_symlink = self.input_symlink_hash(local_path).is_some();
                Ok(EntryDestination::Local(if was_input_symlink {
                    resolved_path
                } else {
                    follow_symlink(&resolved_path)
                }))
            }
            _ => Ok(EntryDestination::Local(resolved_path)),
        }
    }

    /// Handles the parent directories of `output` from which the task has removed permissions, such as `out` after
    /// `chmod 700 out` with `-o out/a.txt`.
    ///
    /// Each one is treated as an additional output if it is in the project or was newly created. An existing directory
    /// outside the project keeps its mode, and the user is warned if the task set a different one.
    pub(super) fn add_restricted_parents(&mut self, output: &DeclaredOutput) -> io::Result<()> {
        for parent_entry in std::mem::take(&mut self.restricted_parents) {
            let local_path = output.local_path(&parent_entry.path);
            let resolved_path = resolve_path(&self.committer.project.root, &local_path);
            let prefix_len = local_prefix_len(&local_path, &parent_entry);
            // A nonzero `prefix_len` means that the output is redirected to another local directory, such as `/data`
            // with `-o /data/./out/a.txt`. Only outputs without such a prefix count as being in the project. As in
            // `prepare_destination`, symlinks are followed only within the declared path.
            let is_in_project = prefix_len == 0
                && !outside::is_mirrored(&parent_entry.path)
                && (local_path.encloses(&output.declared_path()) || self.is_directory_without_symlinks(&local_path));
            if is_in_project || self.created_directories.contains(&resolved_path) {
                // If the directory was an input, record its old mode, from which the task's change is computed.
                self.changed_inputs.extend(
                    self.restricted_parent_input_versions
                        .remove(&parent_entry.path)
                        .map(|input_version| (local_path.clone(), (prefix_len, input_version))),
                );
                self.add_unpacked_entry(
                    &parent_entry,
                    local_path,
                    EntryDestination::Local(resolved_path),
                    CommittedContent::Directory,
                    OutputDeclaration::Undeclared,
                )?;
            } else if resolved_path
                .metadata()
                .is_ok_and(|metadata| metadata.mode() & PERMISSION_BITS != parent_entry.mode)
            {
                self.add_mode_caveat(&local_path);
            }
        }
        Ok(())
    }

    /// Returns `true` if `local_path` is an existing directory and none of its components is a symlink.
    pub(super) fn is_directory_without_symlinks(&self, local_path: &LocalPath) -> bool {
        let mut ancestors = local_path
            .as_path()
            .ancestors()
            .filter(|ancestor| !ancestor.is_empty())
            .map(|ancestor| resolve_path(&self.committer.project.root, ancestor));
        ancestors.all(|ancestor| ancestor.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()))
    }

    /// Returns `true` if a directory needs its own journal entry.
    ///
    /// An empty directory always does. A directory with contents needs one only to record its mode and modification
    /// time, because the entry for `out/a.txt` already implies that `out` exists.
    pub(super) fn needs_journal_entry(&self, directory: &UnpackedEntry, has_contents: bool) -> bool {
        let mode_change = self.mode_change(&directory.local_path);
        // Without `--sync`, a host also sends directories that the task has not modified. It sends those with the
        // default mode `0o777`, which equals `PERMISSION_BITS`.
        let may_have_been_modified =
            self.task_files.is_synced() || mode_change.is_some() || directory.sent_mode != PERMISSION_BITS;
        let has_new_mode = mode_change.is_some_and(|mode_change| !mode_change.is_unchanged());
        let has_attributes_to_journal =
            has_new_mode || (may_have_been_modified && self.committer.project.has_jobs_with_successors());
        !has_contents || (has_attributes_to_journal && !matches!(directory.destination, EntryDestination::Blocked(_)))
    }

    /// Sets the modification times and permissions of the directories. Must be called after their files are in place.
    pub(in crate::commit) fn finish_directories(&self) -> io::Result<()> {
        for entry in self.unpacked_entries.iter().rev() {
            let (None, EntryDestination::Local(directory)) = (&entry.temp_path, &entry.destination) else { continue };
            let is_new = self.created_directories.contains(directory);
            let apply_attributes = || {
                let directory_handle = File::open(directory)?;
                if let Some(mtime_ns) = self.unchanged_dir_mtimes.get(&entry.local_path) {
                    return directory_handle.set_modified(time_from_unix_nanos(*mtime_ns));
                }
                directory_handle.set_modified(time_from_unix_nanos(entry.attributes.mtime_ns))?;
                let local_mode = directory_handle.metadata()?.mode();
                let mode_change = if is_new { None } else { self.mode_change(&entry.local_path) };
                let DirectoryMode { mode, .. } =
                    DirectoryMode::new(local_mode, mode_change, entry.sent_mode, *titan_fs::UMASK);
                // If the directory is merely a parent of a declared output, a task can only remove permissions, not add
                // them.
                let is_undeclared_parent = entry.declaration == OutputDeclaration::Undeclared
                    && !self.task_files.declared_outputs().is_empty();
                directory_handle.set_permissions(Permissions::from_mode(if is_undeclared_parent {
                    mode & local_mode
                } else {
                    mode
                }))
            };
            match apply_attributes() {
                // The directory may belong to another user.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                result => result.map_err(|error| error_with_path(entry.local_path.as_path(), &error))?,
            }
        }
        Ok(())
    }
}
