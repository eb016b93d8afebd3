//! Stores file versions that tasks may still need: files that are no longer in the project, and copies of small files
//! that the user might edit.
//!
//! Versions live in the batch directory and are named by their content hash ([`BlobId`]), like the files in an agent's
//! cache. A symlink is stored as a regular file that contains its target.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use titan_blobs::store::blob_path;
use titan_fs::parent_dir;
use titan_manager::journal::FileAttributes;
use titan_proto::files::{BlobId, time_from_unix_nanos};
use titan_proto::id::TaskId;
use titan_spec::paths::path_to_bytes;

use crate::hash::{hash_file, symlink_content};

/// Subdirectory of the batch directory that holds the stored versions.
pub const VERSIONS_DIR: &str = "versions";
/// Maximum total size of the versions that are retained for `--reuse` after the batch finishes.
const MAX_RETAINED_BYTES: u64 = 16 << 20;
/// Smaller files are counted as this size when a size limit is enforced.
pub const MIN_COUNTED_FILE_BYTES: u64 = 4 << 10;

/// A content-addressed store of file versions in a batch directory.
#[derive(Debug, Clone)]
pub struct VersionStore(Arc<Path>);

impl VersionStore {
    pub fn new(batch_dir: &Path) -> Self {
        Self(batch_dir.join(VERSIONS_DIR).into())
    }

    pub fn directory(&self) -> &Path {
        &self.0
    }

    pub fn path(&self, blob: BlobId) -> PathBuf {
        blob_path(&self.0, blob)
    }

    /// Stores a file or symlink that is about to be replaced or removed. Returns the stored path, which the caller must
    /// sync.
    pub fn add(&self, blob: BlobId, from: &Path) -> io::Result<PathBuf> {
        let to = self.path(blob);
        match fs::read_link(from) {
            Ok(target) => create_atomically(&to, |temp_path| fs::write(temp_path, path_to_bytes(&target))),
            Err(_) => link_or_copy(from, &to),
        }
        .map(|()| to)
    }

    /// Like [`Self::add`], but fails instead of copying if a hard link is not possible.
    pub fn add_hard_link(&self, blob: BlobId, from: &Path) -> io::Result<PathBuf> {
        let to = self.path(blob);
        create_atomically(&to, |temp_path| fs::hard_link(from, temp_path)).map(|()| to)
    }

    /// Stores a copy of a file that stays in the project. The copy is not synced; see [`Self::remove_corrupt`].
    pub fn add_copy(&self, blob: BlobId, from: &Path) -> io::Result<()> {
        create_atomically(&self.path(blob), |temp_path| copy_unsynced(from, temp_path).map(drop))
    }

    /// Marks the version of `output_path` that `task` wrote as outdated, so that dependent tasks get the project's
    /// current file instead. The stored version is not removed, because other files may have the same content.
    pub fn mark_outdated(&self, task: TaskId, output_path: &[u8]) -> io::Result<()> {
        let (marker_path, content) = self.outdated_marker(task, output_path);
        create_atomically(&marker_path, |temp_path| fs::write(temp_path, content))
    }

    pub fn is_outdated(&self, task: TaskId, output_path: &[u8]) -> bool {
        self.outdated_marker(task, output_path).0.exists()
    }

    /// Returns the path and contents of the marker file for an outdated version. Like every file in the store, the
    /// marker is named by the hash of its contents.
    fn outdated_marker(&self, task: TaskId, output_path: &[u8]) -> (PathBuf, Vec<u8>) {
        let content = [format!("outdated\0{task}\0").as_bytes(), output_path].concat();
        (self.path(BlobId::of(&content)), content)
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        let children = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        children(&self.0).flat_map(move |subdir| children(&subdir))
    }

    /// Deletes files whose contents do not match their hash, such as copies truncated by a power failure.
    pub fn remove_corrupt(&self) {
        for path in self.files() {
            let matches_name = |blob: Option<BlobId>| blob.is_some_and(|blob| self.path(blob) == path);
            let symlink_hash = || symlink_content(&fs::read(&path).ok()?).blob();
            if !matches_name(hash_file(&path).ok()) && !matches_name(symlink_hash()) {
                let _ = fs::remove_file(&path);
            }
        }
    }

    /// Deletes the largest versions until the rest fit in [`MAX_RETAINED_BYTES`]. Called once no task of the batch can
    /// run again.
    pub(crate) fn trim(&self) {
        let counted_bytes =
            |path: &Path| fs::metadata(path).map_or(0, |metadata| metadata.len()).max(MIN_COUNTED_FILE_BYTES);
        let mut files: Vec<(u64, PathBuf)> = self.files().map(|path| (counted_bytes(&path), path)).collect();
        files.sort();
        let mut total_bytes = 0;
        for (size_bytes, path) in files {
            total_bytes += size_bytes;
            if total_bytes > MAX_RETAINED_BYTES {
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Hard-links a file to `to`, or copies it if `to` is on another file system. A symlink is recreated.
pub fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    create_atomically(to, |temp_path| match fs::read_link(from) {
        Ok(target) => symlink(target, temp_path),
        Err(_) => fs::hard_link(from, temp_path).or_else(|_| copy_synced(from, temp_path)),
    })
}

/// Copies a file with its permissions and its modification time, and syncs the copy.
pub fn copy_synced(from: &Path, to: &Path) -> io::Result<()> {
    titan_platform::fs::sync(&copy_unsynced(from, to)?)
}

/// Copies a stored version to `to`, and restores its permissions and modification time.
pub fn restore(from: &Path, to: &Path, FileAttributes { mode, mtime_ns }: FileAttributes) -> io::Result<()> {
    let copy = copy_unsynced(from, to)?;
    copy.set_modified(time_from_unix_nanos(mtime_ns))?;
    copy.set_permissions(Permissions::from_mode(mode))
}

fn copy_unsynced(from: &Path, to: &Path) -> io::Result<File> {
    fs::copy(from, to)?;
    let copy = File::open(to)?;
    copy.set_modified(fs::metadata(from)?.modified()?)?;
    Ok(copy)
}

/// Creates `path` atomically, unless it exists. `write` must create the temporary path that it receives, which is then
/// renamed to `path`.
fn create_atomically(path: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    titan_fs::replace_with(path, &path.with_file_name(".titan-partial"), |temp_path| {
        titan_fs::create_private_dir_all(parent_dir(path)).and_then(|()| write(temp_path))
    })
}
