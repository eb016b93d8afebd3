//! Saves a local file before an output replaces it, if a task or the user may still need it.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::{fs, io};

use titan_collections::SortedMap;
use titan_config::paths::{parent_dir, resolve_path};
use titan_manager::journal::CommittedContent;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;
use titan_store::dir::REPLACED_DIR;
use titan_store::disk::{sync_files, sync_parent_dirs};
use titan_store::versions::{MIN_FILE_BYTES, VersionStore, link_or_copy};

use super::ProjectContext;
use crate::files::listing::mtime_ns;
use crate::snapshot::{InputSnapshot, MAX_STORED_BYTES};

/// A local file that is about to be replaced.
#[derive(Debug)]
pub(super) struct ReplacedFile {
    /// The local path, as it appears in messages.
    pub(super) path: PathBuf,
    pub(super) resolved_path: PathBuf,
    /// The file's content, if it is a version that tasks may still receive.
    pub(super) version: Option<CommittedContent>,
    /// Whether the file belongs to the user and was not an input of the task. The task may have meant to append to it.
    pub(super) is_unseen_user_file: bool,
}

/// Saves replaced files and file versions in the batch directory.
#[derive(Debug)]
pub(super) struct OutputBackups {
    pub(super) batch_dir: PathBuf,
    store: VersionStore,
    /// The hashes of the files that the snapshot references without a copy, by path, size and modification time.
    originals: OnceLock<SortedMap<(PathBuf, u64, i64), BlobId>>,
    unsynced_paths: Mutex<Vec<PathBuf>>,
    copied_bytes: Mutex<u64>,
}

impl OutputBackups {
    pub(super) fn new(batch_dir: &Path) -> Self {
        let store = VersionStore::new(batch_dir);
        let (originals, unsynced_paths, copied_bytes) = Default::default();
        Self { batch_dir: batch_dir.to_owned(), store, originals, unsynced_paths, copied_bytes }
    }

    pub(super) fn save(
        &self,
        project: &ProjectContext,
        ReplacedFile { path, resolved_path, version, is_unseen_user_file }: &ReplacedFile,
    ) -> io::Result<()> {
        if *is_unseen_user_file && !project.is_on_host() {
            let path = if path.starts_with("..") {
                &fs::canonicalize(parent_dir(resolved_path))?.join(resolved_path.file_name().unwrap_or_default())
            } else {
                path
            };
            let names = path.components().filter(|component| matches!(component, Component::Normal(_)));
            let backup_path = self.batch_dir.join(REPLACED_DIR).join(names.collect::<PathBuf>());
            link_or_copy(resolved_path, &backup_path)?;
            lock(&self.unsynced_paths).push(backup_path);
        }
        let has_successors = project.has_dependencies();
        if let Some(version) = version.filter(|_| has_successors) {
            return self.store(version, resolved_path);
        }
        // If the snapshot references this file without a copy, replacing it would fail every task whose host has not
        // cached it. A hard link is cheap. A copy could be large, so it is made only if tasks are certain to start
        // later.
        if let Some(blob) = self.original_blob(&project.root, resolved_path) {
            let stored_path =
                if has_successors { self.store.add(blob, resolved_path) } else { self.store.link(blob, resolved_path) };
            lock(&self.unsynced_paths).extend(stored_path);
        }
        Ok(())
    }

    /// Removes the backups that are hard links to `file`, after its replacement was abandoned. They would otherwise
    /// change along with the file.
    pub(super) fn remove_hard_links(&self, file: &Path) {
        let inode = |path: &Path| path.symlink_metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let Some(file_inode) = inode(file) else { return };
        lock(&self.unsynced_paths)
            .retain(|backup_path| inode(backup_path) != Some(file_inode) || fs::remove_file(backup_path).is_err());
    }

    pub(super) fn store(&self, content: CommittedContent, file: &Path) -> io::Result<()> {
        let stored_path = content.blob().map(|blob| self.store.add(blob, file)).transpose()?;
        lock(&self.unsynced_paths).extend(stored_path);
        Ok(())
    }

    /// Like [`Self::store`], for a file that stays in the project.
    pub(super) fn store_copy(&self, blob: BlobId, file: &Path) -> io::Result<()> {
        self.store.add_copy(blob, file)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let paths = std::mem::take(&mut *lock(&self.unsynced_paths));
        sync_files(paths.iter().filter(|path| !path.is_symlink())).and_then(|()| sync_parent_dirs(&paths))
    }

    /// Copies a new version into the store, so that later local edits do not reach successors. Does nothing if the
    /// copies would exceed the snapshot's size limit.
    pub(super) fn copy_within_budget(&self, blob: BlobId, file: &Path) {
        let (mut copied_bytes, Ok(metadata)) = (lock(&self.copied_bytes), file.metadata()) else { return };
        let total_bytes = *copied_bytes + metadata.len().max(MIN_FILE_BYTES);
        if total_bytes <= MAX_STORED_BYTES && self.store.add_copy(blob, file).is_ok() {
            *copied_bytes = total_bytes;
        }
    }

    fn original_blob(&self, root: &Path, file: &Path) -> Option<BlobId> {
        let originals = self.originals.get_or_init(|| {
            let snapshot = InputSnapshot::read(&self.batch_dir).unwrap_or_default();
            snapshot
                .original_files()
                .map(|original| ((resolve_path(root, original.path), original.bytes, original.mtime_ns), original.blob))
                .collect()
        });
        let metadata = file.symlink_metadata().ok().filter(|_| !originals.is_empty())?;
        let find = |path: PathBuf| originals.get(&(path, metadata.len(), mtime_ns(&metadata))).copied();
        find(file.to_owned()).or_else(|| find(fs::canonicalize(file).ok()?))
    }
}
