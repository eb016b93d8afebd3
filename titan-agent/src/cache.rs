//! The host cache: the private directory in which Titan keeps agents, files and environments between batches.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use titan_platform::{directories, executable};

use crate::own_folder;

/// Returns the possible cache directories, in the order in which the start script tries them.
fn candidates() -> Vec<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let shared = ["/var/tmp", "/tmp", "/dev/shm"].map(|parent| format!("{parent}/titan-{user}"));
    let others = shared.into_iter().chain([format!("/run/user/{user}/titan")]).map(PathBuf::from);
    directories::cache().map(|home| home.join("titan")).into_iter().chain(others).collect()
}

/// Returns the first of them.
pub(crate) fn preferred() -> PathBuf {
    candidates().swap_remove(0)
}

/// Returns the cache directories that exist.
pub fn existing() -> impl Iterator<Item = PathBuf> {
    candidates().into_iter().filter(|cache| own_folder::is_ours(cache))
}

/// Creates a subdirectory of the cache. The cache that holds this executable is preferred: it is known to allow execution.
///
/// # Errors
/// No cache directory can be created.
pub fn subdirectory(name: &str) -> io::Result<PathBuf> {
    let executable = executable::path().unwrap_or_default();
    let mut caches = candidates();
    titan_collections::sort_by_key(&mut caches, |cache| executable.parent() != Some(cache));
    let create = |cache: &PathBuf| {
        if !cache.starts_with("/run/user") {
            cache.parent().map_or(Ok(()), fs::create_dir_all)?;
        }
        own_folder::make(cache)?;
        own_folder::make(&cache.join(name)).map(|()| cache.join(name))
    };
    let first = create(&caches[0]);
    first.or_else(|error| caches[1..].iter().find_map(|cache| create(cache).ok()).ok_or(error))
}

/// Returns the entries of a subdirectory in all caches.
pub(crate) fn entries(subdirectory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    existing().flat_map(move |cache| children(&cache.join(&subdirectory)))
}

/// Returns the entries of a directory, or nothing if it cannot be read.
pub(crate) fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[expect(clippy::disallowed_methods, reason = "file times are wall-clock times; a wrong one only changes retention")]
pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Returns the time since a file was modified. A time in the future counts as now.
pub(crate) fn age(metadata: &Metadata) -> Duration {
    metadata.modified().ok().and_then(|at| wall_clock().duration_since(at).ok()).unwrap_or_default()
}

/// Removes a file or a directory tree, even if a task has taken away its own permission to do that.
pub(crate) fn remove(path: &Path) {
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_dir() => drop(fs::remove_file(path)),
        Ok(_) if fs::remove_dir_all(path).is_err() => {
            make_accessible(path);
            let _ = fs::remove_dir_all(path);
        }
        _ => {}
    }
}

pub(crate) fn make_accessible(path: &Path) {
    let is_directory = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir());
    if is_directory && fs::set_permissions(path, Permissions::from_mode(0o700)).is_ok() {
        children(path).for_each(|child| make_accessible(&child));
    }
}
