//! The versions of files that tasks may still need: those that are no longer in the project, and copies of small ones,
//! which the user may edit.
//!
//! They are in the batch directory, named by hash as in a host cache. A symlink is stored as a file with its target.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sha2::{Digest, Sha256};
use titan_agent::files::blob_path;
use titan_config::paths::{folder_of, named};
use titan_manager::journal::Attributes;
use titan_proto::files::{BlobId, time_of};
use titan_proto::id::TaskId;
use titan_spec::paths::bytes_of;

use crate::hash::{hash_of, symlink_content};

/// Subdirectory of the batch directory.
pub const DIRECTORY: &str = "versions";
/// Maximum size of the versions that outlast their batch, for `--reuse`.
const MAX_RETAINED_BYTES: u64 = 16 << 20;
/// Size that each version counts for at least.
pub const MIN_FILE_BYTES: u64 = 4 << 10;

#[derive(Debug, Clone)]
pub struct VersionStore(Arc<Path>);

impl VersionStore {
    pub fn of_batch(directory: &Path) -> Self {
        Self(directory.join(DIRECTORY).into())
    }

    pub fn directory(&self) -> &Path {
        &self.0
    }

    pub fn path(&self, blob: BlobId) -> PathBuf {
        blob_path(&self.0, blob)
    }

    /// Stores a file that is about to be replaced or removed, or a symlink. Returns the path to sync.
    pub fn add(&self, blob: BlobId, from: &Path) -> io::Result<PathBuf> {
        let to = self.path(blob);
        match fs::read_link(from) {
            Ok(target) => create(&to, |partial| fs::write(partial, bytes_of(&target))),
            Err(_) => preserve(from, &to),
        }
        .map(|()| to)
    }

    /// Like [`Self::add`], but fails if that would take a copy.
    pub fn link(&self, blob: BlobId, from: &Path) -> io::Result<PathBuf> {
        let to = self.path(blob);
        create(&to, |partial| fs::hard_link(from, partial)).map(|()| to)
    }

    /// Stores a copy of a file that stays in the project. It is not synced; see [`Self::remove_damaged`].
    pub fn add_copy(&self, blob: BlobId, from: &Path) -> io::Result<()> {
        create(&self.path(blob), |partial| copy_unsynced(from, partial).map(drop))
    }

    /// Makes successors get what the project has at a path, instead of a task's version. The stored copy stays, since
    /// other paths may share it.
    pub fn mark_outdated(&self, task: TaskId, path: &[u8]) -> io::Result<()> {
        let (marker, content) = self.outdated_marker(task, path);
        create(&marker, |partial| fs::write(partial, content))
    }

    pub fn is_outdated(&self, task: TaskId, path: &[u8]) -> bool {
        self.outdated_marker(task, path).0.exists()
    }

    /// Returns the path and the content of a marker. It is named by its hash, like every file in the store.
    fn outdated_marker(&self, task: TaskId, path: &[u8]) -> (PathBuf, Vec<u8>) {
        let content = [format!("outdated\0{task}\0").as_bytes(), path].concat();
        (self.path(BlobId(Sha256::digest(&content).into())), content)
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        let children = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
        children(&self.0).flat_map(move |below| children(&below))
    }

    /// Deletes the copies that a power failure has left incomplete.
    pub fn remove_damaged(&self) {
        for path in self.files() {
            let is_named = |blob: Option<BlobId>| blob.is_some_and(|blob| self.path(blob) == path);
            let as_symlink = || symlink_content(&fs::read(&path).ok()?).blob();
            if !is_named(hash_of(&path).ok()) && !is_named(as_symlink()) {
                let _ = fs::remove_file(&path);
            }
        }
    }

    /// Deletes all but the smallest versions, once no task of the batch will run again.
    pub(crate) fn trim(&self) {
        let size = |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.len()).max(MIN_FILE_BYTES);
        let mut files: Vec<(u64, PathBuf)> = self.files().map(|path| (size(&path), path)).collect();
        titan_collections::sort(&mut files);
        let mut total = 0;
        for (bytes, path) in files {
            total += bytes;
            if total > MAX_RETAINED_BYTES {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Gives a file or symlink a second name, or copies it if that is on another file system.
pub fn preserve(from: &Path, to: &Path) -> io::Result<()> {
    create(to, |partial| match fs::read_link(from) {
        Ok(target) => symlink(target, partial),
        Err(_) => fs::hard_link(from, partial).or_else(|_| copy(from, partial)),
    })
}

/// Copies a file with its permissions and its modification time, and syncs the copy.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    titan_platform::fs::sync(&copy_unsynced(from, to)?)
}

/// Copies a stored version back, with the attributes that it had.
pub fn restore(from: &Path, to: &Path, Attributes { mode, mtime_ns }: Attributes) -> io::Result<()> {
    let copy = copy_unsynced(from, to)?;
    copy.set_modified(time_of(mtime_ns))?;
    copy.set_permissions(Permissions::from_mode(mode))
}

fn copy_unsynced(from: &Path, to: &Path) -> io::Result<File> {
    fs::copy(from, to)?;
    let copy = File::open(to)?;
    copy.set_modified(fs::metadata(from)?.modified()?)?;
    Ok(copy)
}

/// Creates `path` atomically, unless it exists.
fn create(path: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    let partial = path.with_file_name(".titan-partial");
    let _ = fs::remove_file(&partial);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder_of(path)).and_then(|()| write(&partial));
    created.and_then(|()| fs::rename(&partial, path)).map_err(|error| {
        let _ = fs::remove_file(&partial);
        named(path, &error)
    })
}
