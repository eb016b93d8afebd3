//! Reuses the empty directory trees and start markers of finished tasks.
//!
//! The tasks of a job usually need the same few directories. Creating and deleting them would take longer than a short
//! task runs, especially on file systems that avoid recently freed inodes.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use titan_blobs::archive::join_path;
use titan_fs::{UMASK, as_path, cache};
use titan_platform::sync::lock;

/// A tree with more directories is deleted, because another task is unlikely to need the same ones.
const MAX_TREE_DIRS: usize = 8;
/// Enough for the outputs that wait for one sync of the manager's journal.
const MAX_SPARE_ENTRIES: usize = 512;

/// What a spare entry consists of.
#[derive(Debug, PartialEq, Eq)]
enum SpareKind {
    /// A private directory with these subdirectories, which have the default mode and no files.
    Tree(BTreeSet<Vec<u8>>),
    Marker,
}

#[derive(Debug, Default)]
pub(crate) struct SpareDirs {
    /// The oldest entry is first.
    entries: Mutex<VecDeque<(SpareKind, PathBuf)>>,
}

impl SpareDirs {
    /// Creates a private directory at `path`, which already has all of `subdirs` if there is such a spare tree.
    pub(crate) fn create_tree<'d>(&self, path: &Path, subdirs: impl Iterator<Item = &'d [u8]>) -> io::Result<()> {
        let mut tree = BTreeSet::new();
        for subdir in subdirs.filter(|subdir| !subdir.is_empty()) {
            tree.insert(subdir.to_vec());
            if tree.len() > MAX_TREE_DIRS {
                break;
            }
        }
        self.take(&SpareKind::Tree(tree), path).or_else(|_| DirBuilder::new().mode(0o700).create(path))
    }

    /// Deletes a tree in a scratch directory, or only its files.
    pub(crate) fn remove_tree(&self, path: &Path) {
        let mut subdirs = BTreeSet::new();
        match remove_files(path, b"", &mut subdirs) {
            Ok(true) => self.keep(SpareKind::Tree(subdirs), path),
            Ok(false) | Err(_) => cache::force_remove(path),
        }
    }

    /// Moves a spare marker to `path`, if there is one. The caller must still create or truncate the file.
    pub(crate) fn prepare_marker(&self, path: &Path) {
        let _ = self.take(&SpareKind::Marker, path);
    }

    pub(crate) fn remove_marker(&self, path: &Path) {
        self.keep(SpareKind::Marker, path);
    }

    fn take(&self, kind: &SpareKind, dest: &Path) -> io::Result<()> {
        let mut entries = lock(&self.entries);
        let entry = entries.iter().rposition(|(other, _)| other == kind).and_then(|index| entries.remove(index));
        drop(entries);
        let (_, path) = entry.ok_or(io::ErrorKind::NotFound)?;
        fs::rename(&path, dest).inspect_err(|_| cache::force_remove(&path))
    }

    /// The entry keeps its name, which is unique to a finished attempt.
    fn keep(&self, kind: SpareKind, path: &Path) {
        let mut entries = lock(&self.entries);
        entries.push_back((kind, path.to_owned()));
        let oldest = if entries.len() > MAX_SPARE_ENTRIES { entries.pop_front() } else { None };
        drop(entries);
        if let Some((_, path)) = oldest {
            cache::force_remove(&path);
        }
    }
}

/// Deletes the files below `rel_path`, and adds its directories to `subdirs`. Returns false if the tree cannot be reused.
fn remove_files(root: &Path, rel_path: &[u8], subdirs: &mut BTreeSet<Vec<u8>>) -> io::Result<bool> {
    let dir = if rel_path.is_empty() { root.to_owned() } else { root.join(as_path(rel_path)) };
    let metadata = dir.symlink_metadata()?;
    let original_mode = if rel_path.is_empty() { 0o700 } else { 0o777 & !*UMASK };
    if !metadata.is_dir() || metadata.mode() & 0o7777 != original_mode || subdirs.len() > MAX_TREE_DIRS {
        return Ok(false);
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
            continue;
        }
        let subdir = join_path(rel_path, entry.file_name().as_bytes());
        subdirs.insert(subdir.clone());
        if !remove_files(root, &subdir, subdirs)? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn inode(path: &Path) -> u64 {
        path.metadata().unwrap().ino()
    }

    #[test]
    fn tree_is_reused_without_its_files_and_only_for_the_same_directories() {
        let (scratch, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [first, second, third] = ["1", "2", "3"].map(|name| scratch.path().join(name));
        let spares = SpareDirs::default();
        spares.create_tree(&first, [].into_iter()).unwrap();
        fs::create_dir_all(first.join("a/b")).unwrap();
        fs::write(first.join("a/b/file"), "").unwrap();
        fs::write(outside.path().join("kept"), "").unwrap();
        symlink(outside.path(), first.join("link")).unwrap();
        let first_inode = inode(&first);
        spares.remove_tree(&first);

        spares.create_tree(&second, [&b"a"[..]].into_iter()).unwrap();
        assert_eq!(fs::read_dir(&second).unwrap().count(), 0);
        spares.create_tree(&third, [&b"a"[..], b"a/b"].into_iter()).unwrap();
        assert_eq!(inode(&third), first_inode);
        assert_eq!(fs::read_dir(&third).unwrap().count(), 1);
        assert_eq!(fs::read_dir(third.join("a/b")).unwrap().count(), 0);
        assert!(outside.path().join("kept").exists());
    }

    #[test]
    fn tree_with_a_changed_mode_is_deleted() {
        let scratch = tempfile::tempdir().unwrap();
        let (path, spares) = (scratch.path().join("1"), SpareDirs::default());
        spares.create_tree(&path, [].into_iter()).unwrap();
        fs::create_dir(path.join("a")).unwrap();
        fs::set_permissions(path.join("a"), fs::Permissions::from_mode(0o1700)).unwrap();
        spares.remove_tree(&path);
        assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    }
}
