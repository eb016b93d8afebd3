//! Replaces a file only if it has not been written since Titan examined it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use titan_platform::fs::is_in_use;

use crate::files::listing::mtime_ns;

/// The state of a file or symlink at one point in time.
///
/// The status change time is omitted, because a backup hard link or a rename also updates it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileObservation {
    /// Inode, size and modification time; `None` if there is no file or symlink.
    version: Option<(u64, u64, i64)>,
    is_in_use: bool,
}

impl FileObservation {
    pub(super) fn observe(path: &Path) -> Self {
        let read_metadata = || path.symlink_metadata().ok().filter(|metadata| !metadata.is_dir());
        let Some(initial) = read_metadata() else { return Self { version: None, is_in_use: false } };
        // Check for writers before reading the metadata: a writer then either still has the file open, or has already
        // changed the version.
        let is_in_use = initial.is_file() && is_in_use(path);
        Self {
            version: read_metadata().map(|metadata| (metadata.ino(), metadata.len(), mtime_ns(&metadata))),
            is_in_use,
        }
    }

    /// Returns `true` if the file at `path` is still this version, and has not been opened for writing since.
    pub(super) fn is_current(self, path: &Path) -> bool {
        let current = Self::observe(path);
        current.version == self.version && (self.is_in_use || !current.is_in_use)
    }
}

/// Renames `from` to `to`. If `to` no longer matches `observed`, leaves both files in place and returns `false`.
///
/// The old file is checked after an atomic exchange, when no new writer can open it. On a file system without atomic
/// exchange, such as NFS, it is checked just before the rename.
pub(super) fn replace(from: &Path, to: &Path, observed: FileObservation) -> io::Result<bool> {
    let rename = |flags| renameat_with(CWD, from, CWD, to, flags);
    match rename(if observed.version.is_some() { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE }) {
        Ok(()) if observed.version.is_none() => Ok(true),
        Ok(()) if observed.is_current(from) => fs::remove_file(from).map(|()| true),
        Ok(()) => Ok(rename(RenameFlags::EXCHANGE).map(|()| false)?),
        Err(error) if error == Errno::NOENT || observed.is_current(to) => fs::rename(from, to).map(|()| true),
        Err(_) => Ok(false),
    }
}
