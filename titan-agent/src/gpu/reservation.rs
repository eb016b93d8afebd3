//! Keeps the agents of a user's different batches from assigning the same GPU.
//!
//! The vendor tools cannot do that, because they show a task only once it has started to use its device. An agent
//! therefore holds a lock on a file for each device that it has assigned.
//!
//! A batch that runs inside a task would wait forever for that lock. Each task therefore has a *scope*, which it passes
//! on in [`SCOPE_ENV`]. Nested batches lock the task's devices within that scope, where they exclude only each other. A
//! further lock shows that a device belongs to the scope, so the variable has no effect once the task has finished.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use titan_fs::private_dir;
use titan_proto::hash::sha256_hex;

use super::identity::GpuIdentity;

/// Environment variable with the scope of the enclosing task.
pub(super) const SCOPE_ENV: &str = "TITAN_GPU_SCOPE";
const FILE_PREFIX: &str = "gpu-";
/// A younger lock file is never stale, because its creator may be about to lock it.
const MIN_STALE_AGE: Duration = Duration::from_secs(60);

/// The scope in which the batches that a task starts lock its devices.
#[derive(Debug)]
pub(super) struct TaskScope(pub(super) String);

impl TaskScope {
    pub(super) fn unique() -> Self {
        Self(format!("{:016x}", RandomState::new().hash_one(std::process::id())))
    }

    /// Adds a device to the scope, until the result is dropped.
    pub(super) fn add(&self, device: &GpuIdentity) -> Option<GpuReservation> {
        GpuReservation::try_acquire(&self.membership_lock(device))
    }

    pub(super) fn contains(&self, device: &GpuIdentity) -> bool {
        GpuReservation::exists(&self.membership_lock(device))
    }

    fn membership_lock(&self, device: &GpuIdentity) -> GpuLockName {
        GpuLockName::from_key(&format!("{} belongs to {}", device.as_str(), self.0))
    }
}

/// The name of a lock file.
#[derive(Debug)]
pub(super) struct GpuLockName(String);

impl GpuLockName {
    /// Returns the lock that reserves a device within `scope`, or else on the whole machine.
    pub(super) fn new(device: &GpuIdentity, scope: Option<&TaskScope>) -> Self {
        match scope {
            Some(TaskScope(scope)) => Self::from_key(&format!("{} in {scope}", device.as_str())),
            None => Self::from_key(device.as_str()),
        }
    }

    fn from_key(key: &str) -> Self {
        Self(format!("{FILE_PREFIX}{}", &sha256_hex(key.as_bytes())[..24]))
    }
}

/// The lock on a device. It is released on drop.
#[derive(Debug, Default)]
pub(super) struct GpuReservation(Option<(PathBuf, File)>);

impl GpuReservation {
    /// Reserves a device, or returns `None` if another agent has done so.
    ///
    /// If the machine has no place for the lock, no agent can hold it, and the reservation succeeds without one.
    pub(super) fn try_acquire(name: &GpuLockName) -> Option<Self> {
        let open_in = |dir: PathBuf| {
            let path = dir.join(&name.0);
            private_dir::open_or_create_file(&dir, &path, OpenOptions::new().write(true)).ok().map(|file| (path, file))
        };
        let Some((path, file)) = private_dir::machine_dirs().find_map(open_in) else { return Some(Self(None)) };
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => None,
            Err(TryLockError::Error(_)) => Some(Self(None)),
            // The previous holder may have removed the file after it was opened here.
            Ok(()) => (file.metadata().ok()?.ino() == path.metadata().ok()?.ino()).then(|| Self(Some((path, file)))),
        }
    }

    /// Returns true if any agent holds a reservation of the device.
    pub(super) fn exists(name: &GpuLockName) -> bool {
        let dirs = private_dir::machine_dirs().filter(|dir| private_dir::is_private(dir));
        let mut files = dirs.filter_map(|dir| File::open(dir.join(&name.0)).ok());
        files.any(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }
}

impl Drop for GpuReservation {
    fn drop(&mut self) {
        if let Some((path, _)) = &self.0 {
            // A file that remains is unlocked, and therefore harmless. The directory is removed only if it is empty.
            let _ = fs::remove_file(path);
            let _ = path.parent().map(fs::remove_dir);
        }
    }
}

/// Removes the lock files of agents that were killed. Those of a scope are never used again, and would accumulate.
pub(super) fn remove_stale_locks() {
    let dirs = private_dir::machine_dirs().filter(|dir| private_dir::is_private(dir));
    // Other agents remove their files, and the directory, at any time.
    for entry in dirs.filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        #[expect(clippy::disallowed_methods, reason = "file times are wall-clock times")]
        let age = entry.metadata().ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
        if name.starts_with(FILE_PREFIX) && age.is_some_and(|age| age > MIN_STALE_AGE) {
            drop(GpuReservation::try_acquire(&GpuLockName(name)));
        }
    }
}
