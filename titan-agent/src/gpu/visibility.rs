//! Decides which GPUs a task may use, and sets the variables that hide the others from it.

use titan_proto::command::GPU_LIST;

use super::detect::{Device, Inventory, Vendor};

const CUDA: &str = "CUDA_VISIBLE_DEVICES";
const HIP: &str = "HIP_VISIBLE_DEVICES";
/// Filters below HIP: the numbers in [`HIP`], [`CUDA`] and [`OPENCL`] count among the devices that it leaves.
const ROCR: &str = "ROCR_VISIBLE_DEVICES";
const OPENCL: &str = "GPU_DEVICE_ORDINAL";
const INTEL: &str = "ZE_AFFINITY_MASK";
const CUDA_ORDER: &str = "CUDA_DEVICE_ORDER";

/// An AMD device with less memory is an integrated display adapter.
const MIN_AMD_MEMORY_BYTES: u64 = 1 << 30;

/// Looks up an environment variable.
pub(super) type Variables<'v> = &'v dyn Fn(&str) -> Option<String>;

/// The devices that a task may use.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Allowed {
    /// Their numbers or UUIDs, as the environment spells them.
    pub(super) ids: Vec<String>,
    /// True if they are selected through [`ROCR`].
    is_rocm: bool,
    is_inherited: bool,
}

/// Finds the devices with a number, or with a prefix of a UUID. Those of a GPU in MIG mode match all its instances.
fn resolve<'i>(inventory: &'i Inventory, id: &'i str) -> impl Iterator<Item = &'i Device> {
    inventory.usable().filter(move |device| {
        device.index.to_string() == id
            || [&device.uuid].into_iter().chain(&device.mig_uuid).any(|uuid| uuid.starts_with(id))
    })
}

/// Returns the same name for all spellings of a device.
pub(super) fn canonical(inventory: &Inventory, id: &str) -> String {
    resolve(inventory, id).next().map_or_else(|| id.to_owned(), Device::id)
}

/// Replaces each GPU in MIG mode with its instances.
fn expand_mig(inventory: &Inventory, ids: Vec<String>) -> Vec<String> {
    if !inventory.has_mig() {
        return ids;
    }
    let mut expanded = Vec::new();
    for id in ids {
        let mut found: Vec<String> = resolve(inventory, &id).map(Device::id).collect();
        // An unknown UUID may be another spelling. An unknown number is dropped: Slurm may number the instances of a job.
        if found.is_empty() && id.starts_with("MIG-") {
            found.push(id);
        } else if resolve(inventory, &id).any(|device| device.mig_uuid.is_none()) {
            found = vec![id];
        }
        found.retain(|id| !expanded.contains(id));
        expanded.extend(found);
    }
    expanded
}

/// Parses a list as CUDA does: it ends before the first invalid item, such as `-1` or Slurm's `NoDevFiles`.
fn parse_list(text: &str) -> Vec<String> {
    let is_valid =
        |id: &&str| id.starts_with(|c: char| c.is_ascii_digit()) || id.starts_with("GPU-") || id.starts_with("MIG-");
    let mut ids: Vec<String> = Vec::new();
    for id in text.split(',').map(str::trim).take_while(is_valid) {
        ids.extend((!ids.iter().any(|known| known == id)).then(|| id.to_owned()));
    }
    ids
}

impl Allowed {
    /// Intersects the inherited list with the configured one. Without either, takes the first `declared` devices, or all detected.
    pub(super) fn of(inventory: &Inventory, declared: Option<u32>, variables: Variables<'_>) -> Self {
        let list = |name: &str| variables(name).map(|text| expand_mig(inventory, parse_list(&text)));
        let vendor = inventory.usable().next().map(|device| device.vendor);
        let is_rocm =
            vendor.map_or_else(|| list(ROCR).is_some() && list(CUDA).is_none(), |vendor| vendor == Vendor::Amd);
        let inherited = match (list(ROCR).filter(|_| is_rocm), [HIP, CUDA, OPENCL].into_iter().find_map(list)) {
            // Slurm sets all variables to the same list.
            (Some(outer), Some(inner)) if outer != inner => {
                Some(inner.iter().filter_map(|id| outer.get(id.parse::<usize>().ok()?).cloned()).collect())
            }
            (Some(outer), _) => Some(outer),
            (None, inner) if is_rocm => inner,
            (None, inner) => list(CUDA).or(inner).or_else(|| list(INTEL).filter(|_| vendor.is_none())),
        };
        let is_inherited = inherited.is_some();
        let is_compute = |device: &&Device| {
            device.vendor == Vendor::Nvidia || !(1..MIN_AMD_MEMORY_BYTES).contains(&device.memory_bytes)
        };
        let ids = match (inherited, list(GPU_LIST), declared) {
            (Some(mut inherited), Some(configured), _) => {
                inherited.retain(|id| {
                    configured.iter().any(|other| canonical(inventory, other) == canonical(inventory, id))
                });
                inherited
            }
            (Some(only), None, _) | (None, Some(only), _) => only,
            (None, None, Some(declared)) if inventory.has_mig() => {
                inventory.usable().take(declared as usize).map(Device::id).collect()
            }
            (None, None, Some(declared)) => (0..declared).map(|index| index.to_string()).collect(),
            (None, None, None) => inventory.usable().filter(is_compute).map(Device::id).collect(),
        };
        Self { ids, is_rocm, is_inherited }
    }

    /// Returns the variables that show a task exactly these devices.
    pub(super) fn variables(
        &self,
        ids: &[&str],
        sets_order: bool,
        variables: Variables<'_>,
    ) -> Vec<(&'static str, String)> {
        let list = ids.join(",");
        let relative = (0..ids.len()).map(|index| index.to_string()).collect::<Vec<_>>().join(",");
        if self.is_rocm {
            return vec![(ROCR, list), (HIP, relative.clone()), (CUDA, relative.clone()), (OPENCL, relative)];
        }
        let mut set = vec![(CUDA, list.clone())];
        if variables(ROCR).is_some() {
            set.extend([(ROCR, list.clone()), (HIP, relative.clone()), (OPENCL, relative)]);
        } else {
            set.extend([(HIP, list.clone()), (OPENCL, list.clone())]);
        }
        set.push((INTEL, list));
        // CUDA numbers devices by speed unless told otherwise, while nvidia-smi numbers them by bus.
        set.extend(
            (sets_order && !self.is_inherited && variables(CUDA_ORDER).is_none())
                .then(|| (CUDA_ORDER, "PCI_BUS_ID".to_owned())),
        );
        set
    }
}
