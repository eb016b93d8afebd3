//! Marks directories as in use by holding shared locks on them. Cleaners such as systemd-tmpfiles skip a locked
//! directory and everything in it.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use titan_platform::sync::lock;

/// A set of locked directories. The locks are released on drop.
#[derive(Debug, Default)]
pub struct DirLocks(Mutex<BTreeMap<PathBuf, File>>);

impl DirLocks {
    /// Locks a directory, unless it is already locked. A directory that cannot be locked stays unprotected.
    pub fn hold(&self, path: &Path) {
        let mut locks = lock(&self.0);
        if !locks.contains_key(path)
            && let Ok(directory) = File::open(path)
            && directory.try_lock_shared().is_ok()
        {
            locks.insert(path.to_owned(), directory);
        }
    }

    /// Unlocks a directory.
    pub fn release(&self, path: &Path) {
        lock(&self.0).remove(path);
    }

    /// Forgets the directories that were removed, so that new ones with the same paths can be locked.
    pub fn release_removed(&self) {
        let inode = |metadata: io::Result<Metadata>| metadata.ok().map(|metadata| metadata.ino());
        lock(&self.0).retain(|path, directory| inode(path.metadata()) == inode(directory.metadata()));
    }
}
