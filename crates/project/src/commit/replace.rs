//! Replaces a file only if nobody has written it since Titan examined it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use titan_platform::fs::is_in_use;

use crate::files::listing::mtime_ns;

/// The state of a file or symlink. It lacks the status change time, which a backup link or a rename updates too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Observed {
    /// Inode, size and modification time; `None` if there is no file or symlink.
    version: Option<(u64, u64, i64)>,
    is_in_use: bool,
}

impl Observed {
    pub(super) fn at(path: &Path) -> Self {
        let metadata = || path.symlink_metadata().ok().filter(|it| !it.is_dir());
        let Some(first) = metadata() else { return Self { version: None, is_in_use: false } };
        // In this order, so that a writer is either still there or has changed the version.
        let is_in_use = first.is_file() && is_in_use(path);
        Self { version: metadata().map(|it| (it.ino(), it.len(), mtime_ns(&it))), is_in_use }
    }

    /// Returns true if the file at `path` is this version, and has not been opened for writing since.
    pub(super) fn still_holds(self, path: &Path) -> bool {
        let now = Self::at(path);
        now.version == self.version && (self.is_in_use || !now.is_in_use)
    }
}

/// Renames `from` to `to`. Returns false, with both where they were, if `to` is no longer as observed.
///
/// The old file is checked after an atomic exchange, when no new writer can reach it. On a file system without that
/// operation, such as NFS, it is checked right before the rename.
pub(super) fn replace(from: &Path, to: &Path, observed: Observed) -> io::Result<bool> {
    let rename = |flags| renameat_with(CWD, from, CWD, to, flags);
    match rename(if observed.version.is_some() { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE }) {
        Ok(()) if observed.version.is_none() => Ok(true),
        Ok(()) if observed.still_holds(from) => fs::remove_file(from).map(|()| true),
        Ok(()) => Ok(rename(RenameFlags::EXCHANGE).map(|()| false)?),
        Err(error) if error == Errno::NOENT || observed.still_holds(to) => fs::rename(from, to).map(|()| true),
        Err(_) => Ok(false),
    }
}
