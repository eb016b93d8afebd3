//! Gives each device one name, on which all agents of a machine agree.

use std::os::unix::fs::MetadataExt;

use super::device::GpuDevice;

/// The name of a device, regardless of how an environment or the cluster file refers to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GpuIdentity(String);

impl GpuIdentity {
    pub(super) fn of_device(device: &GpuDevice) -> Self {
        device.hardware_id.clone().map_or_else(|| Self::of_selector(&device.selector()), Self)
    }

    /// Returns the identity of a device of which only an index or a UUID is known.
    pub(super) fn of_selector(selector: &str) -> Self {
        if is_uuid(selector) {
            return Self(selector.to_owned());
        }
        // Each container and each Slurm job numbers its devices from 0. A container has its own `/dev`, and Slurm lists
        // a job's devices by their numbers on the node.
        let container = std::fs::metadata("/dev").map_or(0, |metadata| metadata.dev());
        let slurm_vars = ["SLURM_STEP_GPUS", "SLURM_JOB_GPUS", "SLURM_JOB_ID"];
        let allocation = slurm_vars.into_iter().find_map(|name| std::env::var(name).ok()).unwrap_or_default();
        // Several nodes may share one machine, or the directory of the locks.
        let node = std::env::var("SLURMD_NODENAME").unwrap_or_default();
        Self(format!("{container}/{node}/{allocation}/{selector}"))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns true if an item of a device list is a UUID, or a prefix of one.
pub(super) fn is_uuid(id: &str) -> bool {
    id.starts_with("GPU-") || id.starts_with("MIG-")
}
