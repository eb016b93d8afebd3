//! Installs environments in the host cache, and finds them for tasks.
//!
//! `venvs/HASH` is a Python virtual environment or a conda environment. `venvs/host-HASH` is a symlink to the one that
//! a given host uses for a job. The indirection is needed because hosts that share a home directory may have different
//! interpreters or architectures. If a job has both kinds, the symlink leads to the virtual environment, which links to
//! the conda environment as its *base*.
//!
//! This file has what the kinds share: the lock, the completion marker and the symlinks.
//!
//! - [`venv`], [`conda`]: fill an environment of each kind.
//! - [`script`]: runs their shell scripts.

pub(crate) mod conda;
mod script;
pub(crate) mod venv;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use titan_fs::cache::{self, COMPLETE_MARKER, ENVIRONMENTS_DIR};
use titan_platform::fs::{sync, sync_file_system};
use titan_proto::command::{CONDA_ACTIVATION_FILE, CONDA_DIR_ENV, VENV_DIR_ENV};
use titan_proto::files::BlobId;
use titan_proto::helper::EnvironmentLinks;

use crate::files::environment_cache;

/// The symlink from a virtual environment to its base.
const BASE_LINK: &str = ".titan-base";

/// Finds the directories of the environment that was installed for a host, and marks them as used. Returns each with
/// the variable that points a setup script to it.
pub(crate) fn find(key: BlobId, host_name: &str) -> Option<Vec<(&'static str, PathBuf)>> {
    let links = cache::existing_dirs().map(|dir| dir.join(ENVIRONMENTS_DIR).join(link_name(key, host_name)));
    let path = links.into_iter().find_map(|link| follow_and_mark_used(&link))?;
    if path.join(CONDA_ACTIVATION_FILE).exists() {
        return Some(vec![(CONDA_DIR_ENV, path)]);
    }
    let base_link = path.join(BASE_LINK);
    let mut directories = vec![(VENV_DIR_ENV, path)];
    if base_link.is_symlink() {
        directories.push((CONDA_DIR_ENV, follow_and_mark_used(&base_link)?));
    }
    Some(directories)
}

/// Returns the environment that `link` leads to, if it is complete.
fn follow_and_mark_used(link: &Path) -> Option<PathBuf> {
    let path = fs::canonicalize(link).ok().filter(|path| path.join(COMPLETE_MARKER).exists())?;
    // An environment on a full disk is still usable.
    let _ = fs::write(path.join(COMPLETE_MARKER), "\n");
    Some(path)
}

fn link_name(key: BlobId, host_name: &str) -> String {
    format!("host-{}", hashed_name(key, host_name))
}

/// Returns a short hash of both arguments, for use in a file name.
fn hashed_name(id: BlobId, discriminator: &str) -> String {
    BlobId::of_parts([&id.0[..], discriminator.as_ref()]).to_string()[..24].to_owned()
}

fn environment_path(id: BlobId, discriminator: &str) -> io::Result<PathBuf> {
    Ok(cache::create_subdirectory(ENVIRONMENTS_DIR)?.join(hashed_name(id, discriminator)))
}

/// Exclusive access to the directory of an environment, which is removed on drop unless it is complete.
///
/// Files embed the path of their environment, so it cannot be built elsewhere and then renamed.
struct Installation {
    path: PathBuf,
    links: EnvironmentLinks,
    /// Ensures that hosts that share a home directory install the environment only once.
    lock: File,
}

impl Installation {
    /// Waits for the lock. Publishes a complete environment, and removes what an interrupted installation has left.
    fn open(path: PathBuf, links: EnvironmentLinks) -> io::Result<Self> {
        let lock = File::create(path.with_added_extension("lock"))?;
        lock.lock()?;
        let installation = Self { path, links, lock };
        if installation.is_complete() {
            installation.publish()?;
        } else {
            cache::force_remove(&installation.path);
        }
        Ok(installation)
    }

    fn is_complete(&self) -> bool {
        self.path.join(COMPLETE_MARKER).exists()
    }

    /// Makes a new environment available to tasks, and makes room for it within the quota.
    fn complete(&self) -> io::Result<()> {
        // The environment must be on disk before it is marked as complete. If the whole file system cannot be synced at
        // once, sync each file, and then flush the disk's cache through any open file.
        sync_file_system(&self.path).unwrap_or_else(|| fsync_tree(&self.path).and_then(|()| sync(&self.lock)))?;
        self.publish()?;
        environment_cache::prune(titan_fs::parent_dir(&self.path));
        Ok(())
    }

    /// Marks the environment as complete, and atomically points each host's symlink at it.
    fn publish(&self) -> io::Result<()> {
        fs::write(self.path.join(COMPLETE_MARKER), "\n")?;
        for host_name in &self.links.host_names {
            let link = self.path.with_file_name(link_name(self.links.key, host_name));
            let create_link = |temp_path: &Path| symlink(self.path.file_name().unwrap_or_default(), temp_path);
            titan_fs::replace_with(&link, &self.path.with_added_extension("link"), create_link)?;
        }
        Ok(())
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        if !self.is_complete() {
            cache::force_remove(&self.path);
        }
    }
}

/// Calls `fsync` on `path` and everything under it, without following symlinks.
fn fsync_tree(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Ok(());
    }
    for child in cache::dir_entries(path) {
        fsync_tree(&child)?;
    }
    Ok(rustix::fs::fsync(File::open(path)?)?)
}

fn not_open_error() -> io::Error {
    io::Error::other("no environment is being installed")
}
