//! Creates and validates directories that only the current user can access.
//!
//! An existing directory is reused only if no other user could have tampered with it.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Maximum number of attempts to create a directory that other processes keep removing.
const MAX_CREATE_ATTEMPTS: u32 = 10_000;

/// Returns the candidates for the directory in which a user's agents on this machine keep their sockets and locks.
///
/// They do not depend on the environment, so that all of the user's processes agree on them, and they are short enough
/// for a socket path.
pub fn machine_dirs() -> impl Iterator<Item = PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let parents = ["/tmp", "/var/tmp", "/dev/shm"].map(Path::new).into_iter().filter(|parent| is_safe_parent(parent));
    parents.map(move |parent| parent.join(format!("titan-meet-{uid}")))
}

/// Creates a private directory, or checks that the existing one is private.
pub fn ensure(path: &Path) -> io::Result<()> {
    with_private_dir(path, || Ok(()))
}

/// Opens or creates the private file `file_path`, which must be inside the private directory `directory`.
///
/// Other processes may remove the directory whenever it is empty, so it is recreated as needed.
pub fn open_or_create_file(directory: &Path, file_path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    options.create(true).mode(0o600);
    with_private_dir(directory, || options.open(file_path))
}

/// Ensures that the private directory exists and runs `action`. Retries if the directory is removed concurrently.
fn with_private_dir<T>(path: &Path, action: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let add_path_context = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let check_private = |metadata: Metadata| {
        let message = || format!("{} is not a private directory owned by the current user", path.display());
        if has_private_metadata(&metadata) { Ok(()) } else { Err(io::Error::other(message())) }
    };
    for _ in 0..MAX_CREATE_ATTEMPTS {
        let dir_result = match DirBuilder::new().mode(0o700).create(path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::symlink_metadata(path).and_then(check_private)
            }
            Err(error) => return Err(add_path_context(error)),
        };
        match dir_result.and_then(|()| action()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }
    }
    Err(add_path_context(io::Error::other("another process keeps removing the directory")))
}

/// Returns true if a directory that the current user creates in `parent` cannot be replaced by any other user except
/// root.
pub fn is_safe_parent(parent: &Path) -> bool {
    const STICKY: u32 = 0o1000;
    const GROUP_OR_OTHER_WRITE: u32 = 0o022;
    let uid = rustix::process::geteuid().as_raw();
    fs::metadata(parent).is_ok_and(|metadata| {
        let has_trusted_owner = metadata.uid() == 0 || metadata.uid() == uid;
        let is_writable_by_others = metadata.mode() & GROUP_OR_OTHER_WRITE != 0;
        let is_sticky = metadata.mode() & STICKY != 0;
        metadata.is_dir() && has_trusted_owner && (!is_writable_by_others || is_sticky)
    })
}

/// Returns true if `path` is a directory (not a symlink) that the current user owns and no one else can access.
pub fn is_private(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| has_private_metadata(&metadata))
}

fn has_private_metadata(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o077 == 0
}
