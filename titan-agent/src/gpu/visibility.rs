//! Determines which GPUs a task may use, and builds the environment variables that hide all other GPUs from the task.
//!
//! An NVIDIA GPU in Multi-Instance GPU (MIG) mode is partitioned into *instances*, each of which counts as one device.

use titan_proto::command::GPU_LIST_ENV;

use super::detect::{GpuDevice, GpuInventory, GpuVendor};

const CUDA_ENV: &str = "CUDA_VISIBLE_DEVICES";
const HIP_ENV: &str = "HIP_VISIBLE_DEVICES";
/// AMD's ROCm platform applies this device filter first. The indices in [`HIP_ENV`], [`CUDA_ENV`] and [`OPENCL_ENV`]
/// are relative to the devices that pass the filter.
const ROCR_ENV: &str = "ROCR_VISIBLE_DEVICES";
const OPENCL_ENV: &str = "GPU_DEVICE_ORDINAL";
const INTEL_ENV: &str = "ZE_AFFINITY_MASK";
const CUDA_ORDER_ENV: &str = "CUDA_DEVICE_ORDER";

/// AMD devices with less memory than this are treated as integrated graphics.
const MIN_AMD_MEMORY_BYTES: u64 = 1 << 30;

/// Looks up an environment variable.
pub(super) type EnvLookup<'v> = &'v dyn Fn(&str) -> Option<String>;

/// The devices that a task may use.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AllowedGpus {
    /// Device indices or UUIDs, as written in the environment.
    pub(super) ids: Vec<String>,
    /// Whether devices are selected through [`ROCR_ENV`].
    is_rocm: bool,
    /// Whether the task's environment already had a visibility variable such as [`CUDA_ENV`].
    is_inherited: bool,
}

/// Returns the devices that match `id`, which is an index or a UUID prefix. The index or UUID of a GPU in MIG mode
/// matches all of its instances.
fn matching_devices<'i>(inventory: &'i GpuInventory, id: &'i str) -> impl Iterator<Item = &'i GpuDevice> {
    inventory.usable_devices().filter(move |device| {
        device.index.to_string() == id
            || [&device.uuid].into_iter().chain(&device.mig_uuid).any(|uuid| uuid.starts_with(id))
    })
}

/// Normalizes a device index or UUID prefix, so that all ways of referring to a device yield the same ID.
pub(super) fn canonical_id(inventory: &GpuInventory, id: &str) -> String {
    matching_devices(inventory, id).next().map_or_else(|| id.to_owned(), GpuDevice::id)
}

/// Replaces each GPU in MIG mode with its instances.
fn expand_mig(inventory: &GpuInventory, ids: Vec<String>) -> Vec<String> {
    if !inventory.has_mig() {
        return ids;
    }
    let mut expanded_ids = Vec::new();
    for id in ids {
        let mut replacements: Vec<String> = matching_devices(inventory, &id).map(GpuDevice::id).collect();
        // Keep an unknown MIG UUID, which may be a known instance in another format. Drop an unknown index: Slurm may
        // list a job's MIG instances by index, so the index need not belong to any GPU.
        if replacements.is_empty() && id.starts_with("MIG-") {
            replacements.push(id);
        } else if matching_devices(inventory, &id).any(|device| device.mig_uuid.is_none()) {
            replacements = vec![id];
        }
        replacements.retain(|id| !expanded_ids.contains(id));
        expanded_ids.extend(replacements);
    }
    expanded_ids
}

/// Parses a device list like CUDA does, stopping at the first invalid item, such as `-1` or Slurm's `NoDevFiles`.
fn parse_device_list(text: &str) -> Vec<String> {
    let is_valid =
        |id: &&str| id.starts_with(|c: char| c.is_ascii_digit()) || id.starts_with("GPU-") || id.starts_with("MIG-");
    let mut ids: Vec<String> = Vec::new();
    for id in text.split(',').map(str::trim).take_while(is_valid) {
        ids.extend((!ids.iter().any(|existing| existing == id)).then(|| id.to_owned()));
    }
    ids
}

impl AllowedGpus {
    /// Determines the allowed devices from two lists: the *inherited* list in a vendor's variable such as [`CUDA_ENV`],
    /// and the *configured* list in [`GPU_LIST_ENV`]. If both are set, a device must be in both.
    ///
    /// If neither list is set, allows the first `declared_count` devices, or all detected devices except integrated
    /// graphics if no count was declared.
    pub(super) fn resolve(inventory: &GpuInventory, declared_count: Option<u32>, get_env: EnvLookup<'_>) -> Self {
        let read_list = |name: &str| get_env(name).map(|text| expand_mig(inventory, parse_device_list(&text)));
        let vendor = inventory.usable_devices().next().map(|device| device.vendor);
        let is_rocm = vendor.map_or_else(
            || read_list(ROCR_ENV).is_some() && read_list(CUDA_ENV).is_none(),
            |vendor| vendor == GpuVendor::Amd,
        );
        let inherited_ids = match (
            read_list(ROCR_ENV).filter(|_| is_rocm),
            [HIP_ENV, CUDA_ENV, OPENCL_ENV].into_iter().find_map(read_list),
        ) {
            // The indices in the HIP, CUDA or OpenCL runtime's list are relative to the ROCR list. The exception is
            // Slurm, which sets all variables to the same list.
            (Some(rocr_ids), Some(runtime_ids)) if rocr_ids != runtime_ids => {
                Some(runtime_ids.iter().filter_map(|id| rocr_ids.get(id.parse::<usize>().ok()?).cloned()).collect())
            }
            (Some(rocr_ids), _) => Some(rocr_ids),
            (None, runtime_ids) if is_rocm => runtime_ids,
            (None, runtime_ids) => {
                read_list(CUDA_ENV).or(runtime_ids).or_else(|| read_list(INTEL_ENV).filter(|_| vendor.is_none()))
            }
        };
        let is_inherited = inherited_ids.is_some();
        // A memory size of 0 means unknown, which does not rule out a device.
        let is_discrete_gpu = |device: &&GpuDevice| {
            device.vendor == GpuVendor::Nvidia || !(1..MIN_AMD_MEMORY_BYTES).contains(&device.memory_bytes)
        };
        let ids = match (inherited_ids, read_list(GPU_LIST_ENV), declared_count) {
            (Some(mut inherited_ids), Some(configured_ids), _) => {
                inherited_ids.retain(|id| {
                    configured_ids.iter().any(|other| canonical_id(inventory, other) == canonical_id(inventory, id))
                });
                inherited_ids
            }
            (Some(ids), None, _) | (None, Some(ids), _) => ids,
            (None, None, Some(declared_count)) if inventory.has_mig() => {
                inventory.usable_devices().take(declared_count as usize).map(GpuDevice::id).collect()
            }
            (None, None, Some(declared_count)) => (0..declared_count).map(|index| index.to_string()).collect(),
            (None, None, None) => inventory.usable_devices().filter(is_discrete_gpu).map(GpuDevice::id).collect(),
        };
        Self { ids, is_rocm, is_inherited }
    }

    /// Returns the environment variables that make only the devices in `ids` visible to a task.
    ///
    /// If `use_pci_order` is set, CUDA is made to number the devices like `nvidia-smi`, unless the environment already
    /// specifies a device list or an order.
    pub(super) fn visibility_env_vars(
        &self,
        ids: &[&str],
        use_pci_order: bool,
        get_env: EnvLookup<'_>,
    ) -> Vec<(&'static str, String)> {
        let device_list = ids.join(",");
        let relative_list = (0..ids.len()).map(|index| index.to_string()).collect::<Vec<_>>().join(",");
        if self.is_rocm {
            return vec![
                (ROCR_ENV, device_list),
                (HIP_ENV, relative_list.clone()),
                (CUDA_ENV, relative_list.clone()),
                (OPENCL_ENV, relative_list),
            ];
        }
        let mut env_vars = vec![(CUDA_ENV, device_list.clone())];
        if get_env(ROCR_ENV).is_some() {
            env_vars.extend([
                (ROCR_ENV, device_list.clone()),
                (HIP_ENV, relative_list.clone()),
                (OPENCL_ENV, relative_list),
            ]);
        } else {
            env_vars.extend([(HIP_ENV, device_list.clone()), (OPENCL_ENV, device_list.clone())]);
        }
        env_vars.push((INTEL_ENV, device_list));
        // By default, CUDA orders devices by speed, whereas `nvidia-smi` orders them by PCI bus ID.
        env_vars.extend(
            (use_pci_order && !self.is_inherited && get_env(CUDA_ORDER_ENV).is_none())
                .then(|| (CUDA_ORDER_ENV, "PCI_BUS_ID".to_owned())),
        );
        env_vars
    }
}
