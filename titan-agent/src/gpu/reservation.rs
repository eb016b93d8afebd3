//! Keeps the agents of a user's different batches from assigning the same GPU.
//!
//! The vendor tools cannot do that, because they show a task only once it has started to use its device. An agent
//! therefore holds a lock on a file for each device that it has assigned.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use titan_fs::private_dir;
use titan_proto::hash::sha256_hex;

use super::device::GpuDevice;

/// The lock on a device. It is released on drop.
#[derive(Debug, Default)]
pub(super) struct GpuReservation(Option<(PathBuf, File)>);

impl GpuReservation {
    /// Reserves a device, or returns `None` if another agent has done so.
    ///
    /// If the machine has no place for the lock, no agent can hold it, and the reservation succeeds without one.
    pub(super) fn try_acquire(device: &GpuDevice) -> Option<Self> {
        let open_in = |dir: PathBuf| {
            let path = dir.join(file_name(device));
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
    pub(super) fn exists(device: &GpuDevice) -> bool {
        let dirs = private_dir::machine_dirs().filter(|dir| private_dir::is_private(dir));
        let mut files = dirs.filter_map(|dir| File::open(dir.join(file_name(device))).ok());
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

/// Returns the name of a device's lock file. Indexes differ between containers and Slurm jobs, so a UUID is preferred.
fn file_name(device: &GpuDevice) -> String {
    let uuid = device.mig_uuid.as_ref().unwrap_or(&device.uuid);
    let identity = if uuid.is_empty() { device.index.to_string() } else { uuid.clone() };
    format!("gpu-{}", &sha256_hex(identity.as_bytes())[..24])
}
