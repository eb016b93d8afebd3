//! Saves a local file before an output replaces it, if a task or the user may still need it.
//!
//! The user's data goes to [`REPLACED_DIR`] in the batch directory: `out/a.txt` is saved as `replaced/out/a.txt`. File
//! versions that later tasks (*successors*) need go to the [`VersionStore`], under their hashes.
//!
//! The batch's *snapshot* lists the input files as they were when the batch started. It has copies of only some of
//! them. The others, the *uncopied files*, are read from the project, so they must be saved too.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::{fs, io};

use titan_config::paths::resolve_path;
use titan_fs::parent_dir;
use titan_fs::sync::{sync_files, sync_parent_dirs};
use titan_manager::journal::CommittedContent;
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, LocalPath};
use titan_store::dir::REPLACED_DIR;
use titan_store::hash::hash_file;
use titan_store::versions::{MIN_COUNTED_FILE_BYTES, VersionStore, link_or_copy};

use super::ProjectContext;
use crate::files::listing::mtime_ns;
use crate::snapshot::{InputSnapshot, MAX_SNAPSHOT_DATA_BYTES};

/// A local file that is about to be replaced.
#[derive(Debug)]
pub(super) struct ReplacedFile {
    /// The path as it appears in messages, which may be relative to the project directory.
    pub(super) local_path: LocalPath,
    /// The path at which the file is accessed on disk.
    pub(super) resolved_path: PathBuf,
    /// The file's type and hash, if successors may still need this version of the file.
    pub(super) version: Option<CommittedContent>,
    /// Whether the file may hold user data that the task did not receive as input. Such a file is backed up, because
    /// the task may have meant to append to it.
    pub(super) may_hold_user_data: bool,
}

/// Saves replaced files and file versions in the batch directory.
#[derive(Debug)]
pub(super) struct OutputBackups {
    pub(super) batch_dir: PathBuf,
    version_store: VersionStore,
    /// The hash of each uncopied file, by path, size and modification time.
    uncopied_file_hashes: OnceLock<BTreeMap<(PathBuf, u64, i64), BlobId>>,
    /// The saved files that have not been synced to disk yet.
    unsynced_paths: Mutex<Vec<PathBuf>>,
    /// The total size of the copies made by [`Self::copy_into_version_store_within_budget`].
    copied_bytes: Mutex<u64>,
}

impl OutputBackups {
    pub(super) fn new(batch_dir: &Path) -> Self {
        let version_store = VersionStore::new(batch_dir);
        let (uncopied_file_hashes, unsynced_paths, copied_bytes) = Default::default();
        Self { batch_dir: batch_dir.to_owned(), version_store, uncopied_file_hashes, unsynced_paths, copied_bytes }
    }

    pub(super) fn save_before_replacement(
        &self,
        project: &ProjectContext,
        ReplacedFile { local_path, resolved_path, version, may_hold_user_data }: &ReplacedFile,
    ) -> io::Result<()> {
        let is_edited_output = || {
            let is_current = |blob: &BlobId| hash_file(resolved_path).is_ok_and(|current| current == *blob);
            project.edited_outputs.get(local_path).is_some_and(is_current)
        };
        if !project.is_on_host() && (*may_hold_user_data || is_edited_output()) {
            let backup_path = self.backup_path(local_path, resolved_path)?;
            link_or_copy(resolved_path, &backup_path)?;
            lock(&self.unsynced_paths).push(backup_path);
        }
        let batch_has_successors = project.has_jobs_with_successors();
        if batch_has_successors && let Some(version) = version {
            return self.link_into_version_store(*version, resolved_path);
        }
        // Once an uncopied file is replaced, every task that needs it fails, unless its host has cached it. So always
        // try to save it by hard link, which is cheap. Fall back to a possibly large copy only if the batch has
        // successors, because tasks are then certain to start later.
        if let Some(blob) = self.find_uncopied_file_hash(&project.root, resolved_path) {
            let stored_path = if batch_has_successors {
                self.version_store.add(blob, resolved_path)
            } else {
                self.version_store.add_hard_link(blob, resolved_path)
            };
            lock(&self.unsynced_paths).extend(stored_path);
        }
        Ok(())
    }

    /// Mirrors a path below [`REPLACED_DIR`]: `/data/a.txt` becomes `replaced/data/a.txt`. A path such as `../a.txt`
    /// cannot be mirrored, so its absolute form is used.
    pub(super) fn backup_path(&self, local_path: &LocalPath, resolved_path: &Path) -> io::Result<PathBuf> {
        let path_to_mirror = if local_path.as_path().starts_with("..") {
            &fs::canonicalize(parent_dir(resolved_path))?.join(resolved_path.file_name().unwrap_or_default())
        } else {
            local_path.as_path()
        };
        let components = path_to_mirror.components().filter(|component| matches!(component, Component::Normal(_)));
        Ok(self.batch_dir.join(REPLACED_DIR).join(components.collect::<PathBuf>()))
    }

    /// Removes the backups that are hard links to `file`, after its replacement was abandoned. They would otherwise
    /// change along with the file.
    pub(super) fn remove_backups_linked_to(&self, file: &Path) {
        let inode = |path: &Path| path.symlink_metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let Some(file_inode) = inode(file) else { return };
        lock(&self.unsynced_paths)
            .retain(|backup_path| inode(backup_path) != Some(file_inode) || fs::remove_file(backup_path).is_err());
    }

    /// Hard-links a file into the version store, or copies it if that is impossible. For a symlink, stores its target.
    ///
    /// `file` must be about to be replaced or removed. Otherwise, later edits would change the stored version too.
    pub(super) fn link_into_version_store(&self, content: CommittedContent, file: &Path) -> io::Result<()> {
        let stored_path = content.blob().map(|blob| self.version_store.add(blob, file)).transpose()?;
        lock(&self.unsynced_paths).extend(stored_path);
        Ok(())
    }

    /// Copies a file into the version store. Use this for a file that stays in the project and may be edited.
    pub(super) fn copy_into_version_store(&self, blob: BlobId, file: &Path) -> io::Result<()> {
        self.version_store.add_copy(blob, file)
    }

    pub(super) fn sync_to_disk(&self) -> io::Result<()> {
        let paths = std::mem::take(&mut *lock(&self.unsynced_paths));
        sync_files(paths.iter().filter(|path| !path.is_symlink())).and_then(|()| sync_parent_dirs(&paths))
    }

    /// Like [`Self::copy_into_version_store`], but ignores errors, and does nothing if the total size of these copies
    /// would exceed [`MAX_SNAPSHOT_DATA_BYTES`].
    ///
    /// The copy keeps later local edits from reaching successors.
    pub(super) fn copy_into_version_store_within_budget(&self, blob: BlobId, file: &Path) {
        let (mut copied_bytes, Ok(metadata)) = (lock(&self.copied_bytes), file.metadata()) else { return };
        let total_bytes = *copied_bytes + metadata.len().max(MIN_COUNTED_FILE_BYTES);
        if total_bytes <= MAX_SNAPSHOT_DATA_BYTES && self.version_store.add_copy(blob, file).is_ok() {
            *copied_bytes = total_bytes;
        }
    }

    /// Returns the hash of `file`, if it is an uncopied file that has not changed since the snapshot was taken.
    fn find_uncopied_file_hash(&self, root: &Path, file: &Path) -> Option<BlobId> {
        let hashes = self.uncopied_file_hashes.get_or_init(|| {
            let snapshot = InputSnapshot::read(&self.batch_dir).unwrap_or_default();
            snapshot
                .uncopied_files()
                .map(|uncopied_file| {
                    (
                        (resolve_path(root, uncopied_file.path), uncopied_file.size_bytes, uncopied_file.mtime_ns),
                        uncopied_file.blob,
                    )
                })
                .collect()
        });
        if hashes.is_empty() {
            return None;
        }
        let metadata = file.symlink_metadata().ok()?;
        let find = |path: PathBuf| hashes.get(&(path, metadata.len(), mtime_ns(&metadata))).copied();
        find(file.to_owned()).or_else(|| find(fs::canonicalize(file).ok()?))
    }
}
