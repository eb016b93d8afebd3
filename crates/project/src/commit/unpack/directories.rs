//! Creates the local directories of a result, and gives them their times and permissions.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use titan_config::paths::{at, folder_of, named};
use titan_manager::journal::PlacedContent;
use titan_proto::files::time_of;
use titan_spec::paths::Output;
use titan_store::disk::sync_folders_of;

use super::{Destination, Incoming, Unpacker, anchor_of};
use crate::commit::modes::{DirectoryMode, MODES};
use crate::commit::{Declared, follow_symlink};

impl Unpacker<'_> {
    /// Creates the directories for a path, and returns its destination or what is in the way.
    ///
    /// In the `named` part of the path, which the user has written, symlinks are followed and an obstacle is an error.
    /// Below it, a symlink may be a host's, and could lead anywhere.
    pub(super) fn prepare(&mut self, path: &Path, named: &Path, content: PlacedContent) -> io::Result<Destination> {
        let root = &self.committer.project.root;
        let local = at(root, path);
        let named = at(root, named);
        let obstacle = |at: &Path, problem: &str| {
            let reason = match at.strip_prefix(root).unwrap_or(at) {
                _ if at == local => format!("{problem} with that name already exists"),
                above if at.is_symlink() => format!("{} is a symlink", above.display()),
                above => format!("{} is not a directory", above.display()),
            };
            if named.starts_with(at) { Err(io::Error::other(reason)) } else { Ok(Destination::Blocked(reason)) }
        };
        let mut directory = PathBuf::new();
        for name in if content.is_directory() { &local } else { folder_of(&local) } {
            directory.push(name);
            let metadata = if named.starts_with(&directory) { Path::metadata } else { Path::symlink_metadata };
            let is_directory = || metadata(&directory).is_ok_and(|it| it.is_dir());
            if is_directory() {
                continue;
            }
            match fs::create_dir(&directory) {
                Ok(()) => _ = self.created_directories.insert(directory.clone()),
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                // Another process has just created it.
                Err(_) if is_directory() => {}
                Err(_) => return obstacle(&directory, "a file or symlink"),
            }
        }
        match local.symlink_metadata() {
            _ if content.is_directory() => Ok(Destination::Local(local)),
            Ok(metadata) if metadata.is_dir() => obstacle(&local, "a directory"),
            Ok(metadata) if metadata.is_symlink() && local == named && !content.is_symlink() => {
                // A task that was given the symlink has replaced it on purpose.
                let is_replaced = self.given_symlink(path).is_some();
                Ok(Destination::Local(if is_replaced { local } else { follow_symlink(&local) }))
            }
            _ => Ok(Destination::Local(local)),
        }
    }

    /// Treats the restricted directories above an output as outputs too, except existing ones outside the project.
    pub(super) fn add_parents(&mut self, output: &Output) -> io::Result<()> {
        for parent in std::mem::take(&mut self.restricted_parents) {
            let path = output.target(&parent.place);
            let directory = at(&self.committer.project.root, &path);
            let anchor = anchor_of(&path, &parent);
            // As in `prepare`, symlinks are followed only in the part of the path that the user has written.
            let is_in_project = anchor == 0 && (output.named().starts_with(&path) || self.is_local_directory(&path));
            if is_in_project || self.created_directories.contains(&directory) {
                self.removed.extend(self.parent_bases.remove(&parent.place).map(|base| (path.clone(), (anchor, base))));
                self.receive(&parent, path, Destination::Local(directory), PlacedContent::Folder, Declared::No)?;
            } else if directory.metadata().is_ok_and(|local| local.mode() & MODES != parent.mode) {
                self.report_uncertain_mode(&path);
            }
        }
        Ok(())
    }

    /// Returns true if the project has a directory at a path, and no symlink leads there.
    pub(super) fn is_local_directory(&self, path: &Path) -> bool {
        let mut paths =
            path.ancestors().filter(|above| *above != "").map(|above| at(&self.committer.project.root, above));
        paths.all(|above| above.symlink_metadata().is_ok_and(|it| it.is_dir()))
    }

    /// Returns false for a directory that the journal can do without.
    pub(super) fn is_recorded(&self, directory: &Incoming, has_contents: bool) -> bool {
        let change = self.mode_change(&directory.path);
        // Without `--sync`, a directory is sent even if the task has not touched it.
        let is_changed = self.declarations.is_synced || change.is_some() || directory.sent_mode != MODES;
        let has_attributes =
            change.is_some_and(|it| !it.is_none()) || (is_changed && self.committer.project.has_dependencies());
        !has_contents || (has_attributes && !matches!(directory.destination, Destination::Blocked(_)))
    }

    /// Gives the directories their times and permissions, once their files are in place.
    pub(in crate::commit) fn finish_directories(&self) -> io::Result<()> {
        for incoming in self.incoming.iter().rev() {
            let (None, Destination::Local(directory)) = (&incoming.temporary, &incoming.destination) else { continue };
            let is_new = self.created_directories.contains(directory);
            let finish = || {
                let directory = File::open(directory)?;
                if let Some(mtime_ns) = self.local_times.get(&incoming.path) {
                    return directory.set_modified(time_of(*mtime_ns));
                }
                directory.set_modified(time_of(incoming.attributes.mtime_ns))?;
                let local = directory.metadata()?.mode();
                let change = self.mode_change(&incoming.path).filter(|_| !is_new);
                let DirectoryMode { mode, .. } = DirectoryMode::new(local, change, incoming.sent_mode);
                // A host may not add permissions to a directory that is only above the outputs.
                let is_parent = incoming.declared == Declared::No && !self.outputs.is_empty();
                directory.set_permissions(Permissions::from_mode(if is_parent { mode & local } else { mode }))
            };
            match finish() {
                // It may belong to another user.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                finished => finished.map_err(|error| named(&incoming.path, &error))?,
            }
        }
        sync_folders_of(&self.created_directories)
    }
}
