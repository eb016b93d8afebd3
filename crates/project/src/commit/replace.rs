//! Replaces a file only if no program has written to it after Titan examined it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use titan_platform::fs::has_writer;

use crate::files::listing::mtime_ns;

/// The state of a file or symlink at one point in time.
///
/// The status change time is omitted, because a backup hard link or a rename also updates it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileObservation {
    /// `None` if there is no file or symlink.
    inode_size_mtime: Option<(u64, u64, i64)>,
    is_open_for_writing: bool,
}

impl FileObservation {
    pub(super) fn observe(path: &Path) -> Self {
        let read_metadata = || path.symlink_metadata().ok().filter(|metadata| !metadata.is_dir());
        let Some(initial_metadata) = read_metadata() else {
            return Self { inode_size_mtime: None, is_open_for_writing: false };
        };
        // Check for writers before reading the metadata again. A concurrent writer is then always noticed: either it
        // still has the file open, or its writes show in the metadata.
        let is_open_for_writing = initial_metadata.is_file() && has_writer(path);
        Self {
            inode_size_mtime: read_metadata().map(|metadata| (metadata.ino(), metadata.len(), mtime_ns(&metadata))),
            is_open_for_writing,
        }
    }

    /// Returns `true` if the file at `path` has not changed, and no writer has opened it after this observation.
    pub(super) fn still_matches(self, path: &Path) -> bool {
        let current = Self::observe(path);
        current.inode_size_mtime == self.inode_size_mtime && (self.is_open_for_writing || !current.is_open_for_writing)
    }
}

/// Renames `temp_path` to `destination`. If `destination` no longer matches `observation`, leaves both files in place
/// and returns `false`.
///
/// The two files are first exchanged atomically. The old file is then checked at `temp_path`, where no new writer will
/// open it. On a file system without atomic exchange, such as NFS, it is checked just before the rename.
pub(super) fn replace_if_unchanged(
    temp_path: &Path,
    destination: &Path,
    observation: FileObservation,
) -> io::Result<bool> {
    let rename = |flags| renameat_with(CWD, temp_path, CWD, destination, flags);
    match rename(if observation.inode_size_mtime.is_some() { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE }) {
        Ok(()) if observation.inode_size_mtime.is_none() => Ok(true),
        Ok(()) if observation.still_matches(temp_path) => fs::remove_file(temp_path).map(|()| true),
        // The old file was edited, so undo the exchange.
        Ok(()) => Ok(rename(RenameFlags::EXCHANGE).map(|()| false)?),
        // The old file has disappeared, or the file system does not support the flag.
        Err(error) if error == Errno::NOENT || observation.still_matches(destination) => {
            fs::rename(temp_path, destination).map(|()| true)
        }
        Err(_) => Ok(false),
    }
}
