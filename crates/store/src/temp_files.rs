//! Temporary files outside the batch directory. Each path is recorded in a manifest before it is created. It is removed
//! on exit or, after a crash, by the next process that opens the batch.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_collections::SortedSet;
use titan_platform::sync::lock;
use titan_proto::id::BatchId;

use super::create_private_file;

/// File in the batch directory that lists the temporary paths, each terminated by a NUL byte.
const MANIFEST_FILE: &str = "temporaries";

/// Tracks a batch's temporary files and directories outside the batch directory, so that they can be removed on exit.
#[derive(Debug, Clone)]
pub struct TempFileRegistry(Arc<Mutex<TempFileRegistryState>>);

#[derive(Debug)]
struct TempFileRegistryState {
    manifest: File,
    paths: SortedSet<PathBuf>,
    /// Set by [`TempFileRegistry::remove_all`]. No more paths can be created after that.
    is_closed: bool,
}

impl TempFileRegistry {
    pub fn new(batch_dir: &Path) -> io::Result<Self> {
        let manifest = create_private_file(&batch_dir.join(MANIFEST_FILE))?;
        Ok(Self(Arc::new(Mutex::new(TempFileRegistryState { manifest, paths: SortedSet::new(), is_closed: false }))))
    }

    /// Records `path` in the manifest, then calls `create` to create it.
    ///
    /// The last component of `path` must contain the batch ID, or crash cleanup will skip it. If `create` fails, any
    /// existing file at `path` is not considered the batch's and is not removed on exit. The manifest entry remains.
    pub fn create<T>(&self, path: &Path, create: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        // Hold the lock while creating the file, so that creation cannot race with `remove_all`.
        let mut state = lock(&self.0);
        if state.is_closed {
            return Err(io::Error::other("the batch has finished"));
        }
        // The leading NUL terminates a previous entry that a full disk may have truncated.
        state.manifest.write_all(&[b"\0", path.as_os_str().as_bytes(), b"\0"].concat())?;
        let value = create()?;
        state.paths.insert(path.to_owned());
        Ok(value)
    }

    /// Stops tracking a path that no longer exists.
    pub fn unregister(&self, path: &Path) {
        lock(&self.0).paths.remove(path);
    }

    pub(super) fn remove_all(&self) {
        let mut state = lock(&self.0);
        state.is_closed = true;
        state.paths.iter().for_each(|path| remove_path(path));
    }
}

/// Removes the temporary files and the progress file of a killed process. The caller must hold the batch's lock.
pub(super) fn remove_stale_temp_files(batch_dir: &Path, id: &BatchId) {
    let manifest = fs::read(batch_dir.join(MANIFEST_FILE)).unwrap_or_default();
    let belongs_to_batch = |path: &&Path| {
        path.is_absolute() && path.file_name().is_some_and(|name| name.to_string_lossy().contains(id.as_str()))
    };
    let paths = manifest.split(|byte| *byte == 0).map(|path| Path::new(OsStr::from_bytes(path)));
    paths.filter(belongs_to_batch).for_each(remove_path);
    super::progress::BatchProgress::remove(batch_dir);
}

fn remove_path(path: &Path) {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir());
    let _ = if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::create_test_batch;

    #[test]
    fn cleanup_removes_only_files_of_killed_batch() {
        let temp_dir = tempfile::tempdir().unwrap();
        let running_batch = create_test_batch(temp_dir.path());
        // The killed batch has the ID "dead". Only paths whose file names contain that ID are removed.
        let dead_batch_dir = temp_dir.path().join("dead");
        fs::create_dir(&dead_batch_dir).unwrap();
        let owned_file = temp_dir.path().join("tmp-dead");
        let foreign_file = temp_dir.path().join("precious");
        fs::write(&owned_file, "").unwrap();
        fs::write(&foreign_file, "").unwrap();
        // APFS rejects names that are not UTF-8.
        let unusual_name: &[u8] = if cfg!(target_os = "linux") { b"tmp\n\xff-dead" } else { b"tmp\n-dead" };
        let unusual_file = temp_dir.path().join(OsStr::from_bytes(unusual_name));
        fs::write(&unusual_file, "").unwrap();
        let entries =
            [&owned_file, &foreign_file, &unusual_file].map(|path| [path.as_os_str().as_bytes(), b"\0"].concat());
        fs::write(dead_batch_dir.join(MANIFEST_FILE), entries.concat()).unwrap();
        let next_batch = create_test_batch(temp_dir.path());
        assert!(!dead_batch_dir.exists() && !owned_file.exists() && !unusual_file.exists());
        assert!(foreign_file.exists() && running_batch.path().exists() && next_batch.path().exists());
    }
}
