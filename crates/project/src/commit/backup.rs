//! Saves a local file before an output replaces it, if a task or the user may still need it.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::{fs, io};

use titan_collections::SortedMap;
use titan_config::paths::{at, folder_of};
use titan_manager::journal::PlacedContent;
use titan_platform::sync::lock;
use titan_proto::files::BlobId;
use titan_store::dir::REPLACED;
use titan_store::disk::{sync_files, sync_folders_of};
use titan_store::versions::{MIN_FILE_BYTES, VersionStore, preserve};

use super::Project;
use crate::files::listing::mtime_ns;
use crate::snapshot::{MAX_STORED_BYTES, Snapshot};

/// A local file that is about to be replaced.
#[derive(Debug)]
pub(super) struct Replaced {
    /// Its path in messages, and the file itself.
    pub(super) path: PathBuf,
    pub(super) file: PathBuf,
    /// Its content, if it is a version that tasks may still get.
    pub(super) version: Option<PlacedContent>,
    /// True if it is the user's, and the task has not seen it. The task may have meant to append to it.
    pub(super) is_unseen: bool,
}

#[derive(Debug)]
pub(super) struct Backups {
    /// The batch directory.
    pub(super) directory: PathBuf,
    store: VersionStore,
    /// The files that the snapshot has no copy of, by path, size and modification time.
    originals: OnceLock<SortedMap<(PathBuf, u64, i64), BlobId>>,
    unsynced: Mutex<Vec<PathBuf>>,
    copied_bytes: Mutex<u64>,
}

impl Backups {
    pub(super) fn new(directory: &Path) -> Self {
        let store = VersionStore::of_batch(directory);
        let (originals, unsynced, copied_bytes) = Default::default();
        Self { directory: directory.to_owned(), store, originals, unsynced, copied_bytes }
    }

    pub(super) fn save(
        &self,
        project: &Project,
        Replaced { path, file, version, is_unseen }: &Replaced,
    ) -> io::Result<()> {
        if *is_unseen && !project.is_on_host() {
            let path = if path.starts_with("..") {
                &fs::canonicalize(folder_of(file))?.join(file.file_name().unwrap_or_default())
            } else {
                path
            };
            let names = path.components().filter(|component| matches!(component, Component::Normal(_)));
            let backup = self.directory.join(REPLACED).join(names.collect::<PathBuf>());
            preserve(file, &backup)?;
            lock(&self.unsynced).push(backup);
        }
        let has_successors = project.has_dependencies();
        if let Some(version) = version.filter(|_| has_successors) {
            return self.store(version, file);
        }
        // Without this, a task fails if its host has not cached the file. A copy could be large, and is made only if
        // tasks are certain to start later.
        if let Some(blob) = self.original_at(&project.root, file) {
            let stored = if has_successors { self.store.add(blob, file) } else { self.store.link(blob, file) };
            lock(&self.unsynced).extend(stored);
        }
        Ok(())
    }

    /// Removes the backups that are hard links to a file that is not replaced after all. They would change with it.
    pub(super) fn unlink(&self, file: &Path) {
        let inode = |path: &Path| path.symlink_metadata().ok().map(|it| (it.dev(), it.ino()));
        let Some(original) = inode(file) else { return };
        lock(&self.unsynced).retain(|backup| inode(backup) != Some(original) || fs::remove_file(backup).is_err());
    }

    pub(super) fn store(&self, content: PlacedContent, file: &Path) -> io::Result<()> {
        let stored = content.blob().map(|blob| self.store.add(blob, file)).transpose()?;
        lock(&self.unsynced).extend(stored);
        Ok(())
    }

    /// Like [`Self::store`], for a file that stays in the project.
    pub(super) fn store_copy(&self, blob: BlobId, file: &Path) -> io::Result<()> {
        self.store.add_copy(blob, file)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let paths = std::mem::take(&mut *lock(&self.unsynced));
        sync_files(paths.iter().filter(|path| !path.is_symlink())).and_then(|()| sync_folders_of(&paths))
    }

    /// Copies a new version, within the same limit as the snapshot, so that a local edit does not reach successors.
    pub(super) fn protect(&self, blob: BlobId, file: &Path) {
        let (mut copied, Ok(metadata)) = (lock(&self.copied_bytes), file.metadata()) else { return };
        let total = *copied + metadata.len().max(MIN_FILE_BYTES);
        if total <= MAX_STORED_BYTES && self.store.add_copy(blob, file).is_ok() {
            *copied = total;
        }
    }

    fn original_at(&self, root: &Path, file: &Path) -> Option<BlobId> {
        let originals = self.originals.get_or_init(|| {
            let snapshot = Snapshot::read(&self.directory).unwrap_or_default();
            snapshot.originals().map(|it| ((at(root, it.path), it.bytes, it.mtime_ns), it.blob)).collect()
        });
        let metadata = file.symlink_metadata().ok().filter(|_| !originals.is_empty())?;
        let find = |path: PathBuf| originals.get(&(path, metadata.len(), mtime_ns(&metadata))).copied();
        find(file.to_owned()).or_else(|| find(fs::canonicalize(file).ok()?))
    }
}
