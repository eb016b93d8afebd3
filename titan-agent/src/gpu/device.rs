//! Describes one GPU and the processes that use it.

/// Compute processes that belong to the system and do not make a GPU count as occupied.
const SYSTEM_PROCESSES: [&str; 4] = ["nvidia-cuda-mps-server", "gnome-remote-desktop-daemon", "Xorg", "nxnode.bin"];
/// GPU memory that a desktop session may use. A device counts as occupied if its usage exceeds both this limit and an
/// eighth of its total memory.
const MAX_IDLE_MEMORY_BYTES: u64 = 2 << 30;

/// A process that uses less GPU memory than this only draws on the screen, as a compositor or a terminal does. The
/// context of a compute process alone is usually larger.
pub(super) const MIN_COMPUTE_MEMORY_MIB: u64 = 256;

/// A GPU manufacturer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuVendor {
    /// Detected by `nvidia-smi`.
    Nvidia,
    /// Detected by `amd-smi` or `rocm-smi`.
    Amd,
}

/// A physical GPU, or one Multi-Instance GPU (MIG) partition of it, which is called an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuDevice {
    /// The manufacturer.
    pub vendor: GpuVendor,
    /// The index of the physical GPU, as reported by the vendor tool.
    pub index: u32,
    /// The index that selects the physical GPU in a visibility variable. On AMD, it can differ from `index`.
    pub runtime_index: u32,
    /// The UUID that selects the physical GPU in a visibility variable; empty if unknown.
    pub uuid: String,
    /// Identifies the device in all containers and Slurm jobs of the machine: the UUID of an NVIDIA device, or the PCI
    /// address of an AMD device.
    pub hardware_id: Option<String>,
    /// The UUID of the MIG instance, or `None` for a physical GPU.
    pub mig_uuid: Option<String>,
    /// The model name.
    pub name: String,
    /// Total memory, or 0 if unknown.
    pub memory_bytes: u64,
    /// Memory currently in use.
    pub used_bytes: u64,
    /// The PID and name of each compute process on the device, except those that are known to use little memory.
    pub processes: Vec<(i32, String)>,
}

impl GpuDevice {
    /// Returns true if a user process runs on the device, or its memory usage is above the idle level.
    pub fn is_in_use(&self) -> bool {
        self.user_processes().next().is_some() || self.exceeds_idle_memory()
    }

    /// Returns the ID that selects this device in variables such as `CUDA_VISIBLE_DEVICES`. This is the index, except
    /// for MIG instances, which CUDA selects only by UUID.
    pub(super) fn selector(&self) -> String {
        self.mig_uuid.clone().unwrap_or_else(|| self.runtime_index.to_string())
    }

    /// Returns the ID under which the vendor tool shows this device.
    pub(super) fn label(&self) -> String {
        self.mig_uuid.clone().unwrap_or_else(|| self.index.to_string())
    }

    /// Returns the processes on the device, except for [`SYSTEM_PROCESSES`].
    pub(super) fn user_processes(&self) -> impl Iterator<Item = &(i32, String)> {
        self.processes.iter().filter(|(_, name)| !SYSTEM_PROCESSES.contains(&name.as_str()))
    }

    pub(super) fn exceeds_idle_memory(&self) -> bool {
        self.used_bytes > MAX_IDLE_MEMORY_BYTES.max(self.memory_bytes / 8)
    }
}

/// Returns the file name of the program in a command line, such as `python3` for `/usr/bin/python3 train.py`.
pub(super) fn program_name(command: &str) -> String {
    command.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default().to_owned()
}
