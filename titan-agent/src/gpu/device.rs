//! Describes one GPU and the processes that use it.

/// Compute processes that are part of the system, not somebody's job.
const SYSTEM_PROCESSES: [&str; 4] = ["nvidia-cuda-mps-server", "gnome-remote-desktop-daemon", "Xorg", "nxnode.bin"];
/// Memory that a desktop may use. A device that uses more, and more than an eighth of its memory, is occupied.
const IDLE_MEMORY_BYTES: u64 = 2 << 30;

/// The maker of a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vendor {
    /// Detected by `nvidia-smi`.
    Nvidia,
    /// Detected by `rocm-smi`.
    Amd,
}

/// A GPU, or a MIG instance of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Its maker.
    pub vendor: Vendor,
    /// The physical GPU's number in the vendor's tool.
    pub index: u32,
    /// The physical GPU's UUID; empty if unknown.
    pub uuid: String,
    /// Its own UUID, if it is a MIG instance.
    pub mig_uuid: Option<String>,
    /// Its model.
    pub name: String,
    /// Its total memory; 0 if unknown.
    pub memory_bytes: u64,
    /// Its memory in use.
    pub used_bytes: u64,
    /// The ID and name of each compute process on it.
    pub processes: Vec<(i32, String)>,
}

impl Device {
    /// Returns true if somebody's job uses the device.
    pub fn is_in_use(&self) -> bool {
        self.jobs().next().is_some() || self.has_memory_in_use()
    }

    /// Returns the name that selects it. CUDA selects a MIG instance only by UUID.
    pub(super) fn id(&self) -> String {
        self.mig_uuid.clone().unwrap_or_else(|| self.index.to_string())
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = &(i32, String)> {
        self.processes.iter().filter(|(_, name)| !SYSTEM_PROCESSES.contains(&name.as_str()))
    }

    pub(super) fn has_memory_in_use(&self) -> bool {
        self.used_bytes > IDLE_MEMORY_BYTES.max(self.memory_bytes / 8)
    }
}

pub(super) fn program_name(command: &str) -> String {
    command.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default().to_owned()
}
