//! Folders that are this user's alone. They are made, or used as they are, but never if somebody else could have prepared them.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

/// Makes a folder, or accepts an existing one that is ours.
pub fn make(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && is_ours(path) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Err(io::Error::other(format!("{} is not a private directory owned by the current user", path.display())))
        }
        made => made.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

/// Returns true if nobody but root and this user can replace a folder of ours inside `parent`.
pub(crate) fn is_safe_in(parent: &Path) -> bool {
    const STICKY: u32 = 0o1000;
    let user = rustix::process::geteuid().as_raw();
    fs::metadata(parent).is_ok_and(|data| {
        let is_trusted = data.uid() == 0 || data.uid() == user;
        data.is_dir() && is_trusted && (data.mode() & 0o022 == 0 || data.mode() & STICKY != 0)
    })
}

/// Returns true if a folder is ours, no link, and closed to others.
pub(crate) fn is_ours(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|data| {
        data.is_dir() && data.uid() == rustix::process::geteuid().as_raw() && data.mode() & 0o077 == 0
    })
}
