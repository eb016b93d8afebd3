//! The host cache: a private directory that stores agent executables, input files and environments across
//! batches.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use titan_platform::{directories, executable};

use crate::private_dir;

/// The subdirectory with the Python and conda environments.
pub const ENVIRONMENTS_DIR: &str = "venvs";
/// A file that marks an environment as complete. Its modification time records the last use.
pub const COMPLETE_MARKER: &str = ".titan-complete";

/// A cached file or directory that nothing is using.
#[derive(Debug)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct CacheEntry {
    pub path: PathBuf,
    pub size_bytes: u64,
    /// The time since the last use.
    pub idle_time: Duration,
}

/// Returns the candidate cache directories in order of preference. The shell script that installs and starts the agent
/// uses the same order.
fn candidate_dirs() -> Vec<PathBuf> {
    directories::cache().map(|cache_home| cache_home.join("titan")).into_iter().chain(temporary_dirs()).collect()
}

/// Returns the candidate cache directories for a user without a usable home directory.
pub fn temporary_dirs() -> impl Iterator<Item = PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let temp_dirs = ["/var/tmp", "/tmp", "/dev/shm"].map(|parent| format!("{parent}/titan-{uid}"));
    temp_dirs.into_iter().chain([format!("/run/user/{uid}/titan")]).map(PathBuf::from)
}

/// Returns the first candidate cache directory, which may not exist yet.
pub fn preferred_dir() -> PathBuf {
    candidate_dirs().swap_remove(0)
}

/// Returns the cache directories that exist and are private to the current user.
pub fn existing_dirs() -> impl Iterator<Item = PathBuf> {
    candidate_dirs().into_iter().filter(|dir| private_dir::is_private(dir))
}

/// Creates a subdirectory in the first usable cache directory, and returns its path.
///
/// The cache directory that contains the current executable is tried first, because its file system is known to allow
/// execution.
pub fn create_subdirectory(name: &str) -> io::Result<PathBuf> {
    let current_exe = executable::path().unwrap_or_default();
    let mut cache_dirs = candidate_dirs();
    cache_dirs.sort_by_key(|dir| current_exe.parent() != Some(dir));
    let create_in = |dir: &PathBuf| {
        // Create missing parents, except for `/run/user/UID`, which the system manages.
        if !dir.starts_with("/run/user") {
            dir.parent().map_or(Ok(()), fs::create_dir_all)?;
        }
        private_dir::ensure(dir)?;
        private_dir::ensure(&dir.join(name)).map(|()| dir.join(name))
    };
    let first_result = create_in(&cache_dirs[0]);
    first_result.or_else(|error| cache_dirs[1..].iter().find_map(|dir| create_in(dir).ok()).ok_or(error))
}

/// Returns the entries of `subdirectory` in every existing cache directory.
pub fn subdirectory_entries(subdirectory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    existing_dirs().flat_map(move |dir| dir_entries(&dir.join(&subdirectory)))
}

/// Returns the paths in `directory`, or an empty iterator if it cannot be read.
pub fn dir_entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the current time, for comparisons with modification times.
#[expect(clippy::disallowed_methods, reason = "file ages need the wall clock; clock errors only affect retention")]
pub fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Returns the time since a file was modified, or zero if the modification time is in the future.
pub fn age(metadata: &Metadata) -> Duration {
    metadata.modified().ok().and_then(|modified| wall_clock().duration_since(modified).ok()).unwrap_or_default()
}

/// Removes a file or directory tree, even if a task has made its directories unwritable. Errors are ignored.
pub fn force_remove(path: &Path) {
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_dir() => {
            let _ = fs::remove_file(path);
        }
        Ok(_) if fs::remove_dir_all(path).is_err() => {
            make_accessible(path);
            let _ = fs::remove_dir_all(path);
        }
        _ => {}
    }
}

/// Recursively grants the owner full access to all directories under `path`.
pub fn make_accessible(path: &Path) {
    let is_directory = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir());
    if is_directory && fs::set_permissions(path, Permissions::from_mode(0o700)).is_ok() {
        for child in dir_entries(path) {
            make_accessible(&child);
        }
    }
}
