//! Determines which GPUs a task may use, and builds the environment variables that hide all other GPUs from the task.
//!
//! An NVIDIA GPU in Multi-Instance GPU (MIG) mode is partitioned into *instances*, each of which counts as one device.

use std::collections::BTreeSet;

use titan_proto::command::GPU_LIST_ENV;

use super::detect::{GpuDevice, GpuInventory, GpuVendor};
use super::identity::{GpuIdentity, is_uuid};
use super::reservation::{GpuLockName, SCOPE_ENV, TaskScope};

const CUDA_ENV: &str = "CUDA_VISIBLE_DEVICES";
const HIP_ENV: &str = "HIP_VISIBLE_DEVICES";
/// AMD's ROCm platform applies this device filter first. The indices in [`HIP_ENV`], [`CUDA_ENV`] and [`OPENCL_ENV`]
/// are relative to the devices that pass the filter.
const ROCR_ENV: &str = "ROCR_VISIBLE_DEVICES";
const OPENCL_ENV: &str = "GPU_DEVICE_ORDINAL";
const INTEL_ENV: &str = "ZE_AFFINITY_MASK";
const CUDA_ORDER_ENV: &str = "CUDA_DEVICE_ORDER";
const PCI_ORDER: &str = "PCI_BUS_ID";

/// AMD devices with less memory than this are treated as integrated graphics.
const MIN_AMD_MEMORY_BYTES: u64 = 1 << 30;

/// Looks up an environment variable.
pub(super) type EnvLookup<'v> = &'v dyn Fn(&str) -> Option<String>;

/// The devices that a task may use.
#[derive(Debug)]
pub(super) struct AllowedGpus {
    pub(super) devices: Vec<AllowedGpu>,
    /// Whether devices are selected through [`ROCR_ENV`].
    is_rocm: bool,
    /// Whether the task's environment already had a visibility variable such as [`CUDA_ENV`].
    is_inherited: bool,
}

/// A device that a task may use.
#[derive(Debug)]
pub(super) struct AllowedGpu {
    pub(super) identity: GpuIdentity,
    /// The index or UUID that selects the device in the task's visibility variables.
    pub(super) selector: String,
    /// The index or UUID that messages show.
    pub(super) label: String,
    /// The scope of the task that has started this batch, if that task holds the device.
    pub(super) enclosing_scope: Option<TaskScope>,
}

impl AllowedGpu {
    fn detected(device: &GpuDevice) -> Self {
        Self {
            identity: GpuIdentity::of_device(device),
            selector: device.selector(),
            label: device.label(),
            enclosing_scope: None,
        }
    }

    fn undetected(id: &str) -> Self {
        Self {
            identity: GpuIdentity::of_selector(id),
            selector: id.to_owned(),
            label: id.to_owned(),
            enclosing_scope: None,
        }
    }

    pub(super) fn lock_name(&self) -> GpuLockName {
        GpuLockName::new(&self.identity, self.enclosing_scope.as_ref())
    }
}

/// Returns the distinct devices that `ids` refer to. Each ID is a UUID prefix, or an index as given by `index_of`. The
/// ID of a GPU in MIG mode stands for all of its instances.
fn find_devices(inventory: &GpuInventory, ids: &[String], index_of: fn(&GpuDevice) -> u32) -> Vec<AllowedGpu> {
    let mut gpus = Vec::new();
    for id in ids {
        let is_match = |device: &&GpuDevice| {
            id.parse() == Ok(index_of(device))
                || [&device.uuid].into_iter().chain(&device.mig_uuid).any(|uuid| uuid.starts_with(id))
        };
        match inventory.usable_devices().filter(is_match).collect::<Vec<_>>()[..] {
            // Slurm may list a job's MIG instances by index, so the index need not belong to any GPU. An unknown MIG
            // UUID is kept, because it may be a known instance in another format.
            [] if inventory.has_mig() && !id.starts_with("MIG-") => {}
            [] => gpus.push(AllowedGpu::undetected(id)),
            [device, ..] if is_uuid(id) && device.mig_uuid.is_none() => {
                gpus.push(AllowedGpu { selector: id.clone(), ..AllowedGpu::detected(device) });
            }
            ref devices => gpus.extend(devices.iter().copied().map(AllowedGpu::detected)),
        }
    }
    let mut identities = BTreeSet::new();
    let mut distinct_gpus = Vec::new();
    for gpu in gpus {
        if identities.insert(gpu.identity.clone()) {
            distinct_gpus.push(gpu);
        }
    }
    distinct_gpus
}

/// Parses a device list like CUDA does, stopping at the first invalid item, such as `-1` or Slurm's `NoDevFiles`.
fn parse_device_list(text: &str) -> Vec<String> {
    let is_valid = |id: &&str| id.starts_with(|c: char| c.is_ascii_digit()) || is_uuid(id);
    let mut ids: Vec<String> = Vec::new();
    for id in text.split(',').map(str::trim).take_while(is_valid) {
        ids.extend((!ids.iter().any(|existing| existing == id)).then(|| id.to_owned()));
    }
    ids
}

impl AllowedGpus {
    /// Determines the allowed devices from two lists: the *inherited* list in a vendor's variable such as [`CUDA_ENV`],
    /// and the *configured* list in [`GPU_LIST_ENV`]. If both are set, a device must be in both. The first list has
    /// the runtime's indices, and the second has those of the vendor tool.
    ///
    /// If neither list is set, allows the first `declared_count` devices, or all detected devices except integrated
    /// graphics if no count was declared.
    pub(super) fn resolve(inventory: &GpuInventory, declared_count: Option<u32>, get_env: EnvLookup<'_>) -> Self {
        let read_list = |name: &str| get_env(name).map(|text| parse_device_list(&text));
        let vendor = inventory.usable_devices().next().map(|device| device.vendor);
        // In an enclosing task on ROCm, the HIP and CUDA lists are both relative to the ROCR list.
        let is_cuda_list_relative =
            read_list(CUDA_ENV) == read_list(HIP_ENV) && read_list(CUDA_ENV) != read_list(ROCR_ENV);
        let is_rocm = vendor.map_or_else(
            || read_list(ROCR_ENV).is_some() && (read_list(CUDA_ENV).is_none() || is_cuda_list_relative),
            |vendor| vendor == GpuVendor::Amd,
        );
        let rocr_ids = if is_rocm { read_list(ROCR_ENV) } else { None };
        let runtime_ids = [HIP_ENV, CUDA_ENV, OPENCL_ENV].into_iter().find_map(read_list);
        let inherited_ids = match (rocr_ids, runtime_ids) {
            // The indices in the HIP, CUDA or OpenCL runtime's list are relative to the ROCR list. The exception is
            // Slurm, which sets all variables to the same list.
            (Some(rocr_ids), Some(runtime_ids)) if rocr_ids != runtime_ids => {
                Some(runtime_ids.iter().filter_map(|id| rocr_ids.get(id.parse::<usize>().ok()?).cloned()).collect())
            }
            (Some(rocr_ids), _) => Some(rocr_ids),
            (None, runtime_ids) if is_rocm => runtime_ids,
            (None, runtime_ids) if vendor.is_some() => read_list(CUDA_ENV).or(runtime_ids),
            (None, runtime_ids) => read_list(CUDA_ENV).or(runtime_ids).or_else(|| read_list(INTEL_ENV)),
        };
        let is_inherited = inherited_ids.is_some();
        // A memory size of 0 means unknown, which does not rule out a device.
        let is_discrete_gpu = |device: &&GpuDevice| {
            device.vendor == GpuVendor::Nvidia || !(1..MIN_AMD_MEMORY_BYTES).contains(&device.memory_bytes)
        };
        let find_in_runtime_order = |ids: Vec<String>| find_devices(inventory, &ids, |device| device.runtime_index);
        let configured = read_list(GPU_LIST_ENV).map(|ids| find_devices(inventory, &ids, |device| device.index));
        let mut devices = match (inherited_ids.map(find_in_runtime_order), configured, declared_count) {
            (Some(mut inherited), Some(configured), _) => {
                inherited.retain(|gpu| configured.iter().any(|other| other.identity == gpu.identity));
                inherited
            }
            (Some(gpus), None, _) | (None, Some(gpus), _) => gpus,
            (None, None, Some(declared_count)) if inventory.has_mig() => {
                inventory.usable_devices().take(declared_count as usize).map(AllowedGpu::detected).collect()
            }
            (None, None, Some(declared_count)) => {
                find_in_runtime_order((0..declared_count).map(|index| index.to_string()).collect())
            }
            (None, None, None) => {
                inventory.usable_devices().filter(is_discrete_gpu).map(AllowedGpu::detected).collect()
            }
        };
        // In another order than that of `nvidia-smi`, only a UUID is sure to select the device that is locked.
        let needs_uuids = !is_inherited && get_env(CUDA_ORDER_ENV).is_some_and(|order| order != PCI_ORDER);
        for gpu in &mut devices {
            gpu.enclosing_scope = get_env(SCOPE_ENV).map(TaskScope).filter(|scope| scope.contains(&gpu.identity));
            if needs_uuids && is_uuid(gpu.identity.as_str()) {
                gpu.selector = gpu.identity.as_str().to_owned();
            }
        }
        Self { devices, is_rocm, is_inherited }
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
        if use_pci_order && !self.is_inherited && get_env(CUDA_ORDER_ENV).is_none() {
            env_vars.push((CUDA_ORDER_ENV, PCI_ORDER.to_owned()));
        }
        env_vars
    }
}
