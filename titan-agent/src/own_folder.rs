//! Folders that are this user's alone. They are made, or used as they are, but never if somebody else could have prepared them.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Maximum number of attempts to create a directory that other processes keep removing.
const MAX_ATTEMPTS: u32 = 10_000;

/// Makes a folder, or accepts an existing one that is ours.
pub fn make(path: &Path) -> io::Result<()> {
    make_and_then(path, || Ok(()))
}

/// Opens or creates a private file in a private directory, which other processes may remove whenever it is empty.
pub(crate) fn create_file(directory: &Path, file: &Path, options: &mut OpenOptions) -> io::Result<File> {
    options.create(true).mode(0o600);
    make_and_then(directory, || options.open(file))
}

/// Runs `action` in an existing private directory, and starts again if the directory has disappeared meanwhile.
fn make_and_then<T>(path: &Path, action: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let check = |metadata: Metadata| {
        let problem = || format!("{} is not a private directory owned by the current user", path.display());
        if is_private(&metadata) { Ok(()) } else { Err(io::Error::other(problem())) }
    };
    for _ in 0..MAX_ATTEMPTS {
        let made = match DirBuilder::new().mode(0o700).create(path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs::symlink_metadata(path).and_then(check),
            Err(error) => return Err(named(error)),
        };
        match made.and_then(|()| action()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }
    }
    Err(named(io::Error::other("another process keeps removing the directory")))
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
    fs::symlink_metadata(path).is_ok_and(|metadata| is_private(&metadata))
}

fn is_private(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o077 == 0
}
