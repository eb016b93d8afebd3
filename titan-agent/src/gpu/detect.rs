//! Detects a host's GPUs with the vendor tools `nvidia-smi`, and `amd-smi` or its predecessor `rocm-smi`.

use super::amd::AmdTables;
pub use super::device::{GpuDevice, GpuVendor};
use super::device::{MIN_COMPUTE_MEMORY_MIB, program_name};
use super::mig::MigPartitions;

/// Shell script that queries the vendor tools. Its output consists of sections such as `[nvidia]`, which
/// [`GpuInventory::parse`] parses.
///
/// Each query has a timeout, because a broken driver can make the tools hang. `timeout 9 true` only tests whether the
/// `timeout` command is available.
pub const DETECTION_SCRIPT: &str = r#"(
PATH="$PATH:/usr/lib/wsl/lib:/opt/rocm/bin"
query() { if timeout 9 true; then timeout 20 "$@"; else "$@"; fi 2>/dev/null </dev/null; }
if command -v nvidia-smi >/dev/null; then
echo '[nvidia]'; query nvidia-smi --query-gpu=index,uuid,memory.total,memory.used,name --format=csv,noheader,nounits ||
        echo '[failed]'
echo '[processes]'; query nvidia-smi --query-compute-apps=gpu_uuid,pid,process_name,used_memory --format=csv,noheader,nounits
echo '[mig]'; query nvidia-smi --query-gpu=index,mig.mode.current --format=csv,noheader
list=$(query nvidia-smi -L)
if [ "${list#*MIG-}" != "$list" ]; then echo "$list"; query nvidia-smi | tr -s '|' ' ' | grep '^ [0-9]'; fi
fi
if command -v amd-smi >/dev/null && echo '[amd-smi]' && query amd-smi metric --mem-usage --csv; then
    echo '[amd-names]'; query amd-smi static --asic --csv
    echo '[amd-ids]'; query amd-smi list -e --csv || query amd-smi list --csv || echo '[failed]'
elif command -v rocm-smi >/dev/null; then
    echo '[amd]'; query rocm-smi --showproductname --showmeminfo vram --showbus --showuniqueid --csv || echo '[failed]'
elif command -v amd-smi >/dev/null; then
    echo '[failed]'
fi
)"#;

/// The GPUs of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GpuInventory {
    /// The detected devices, with NVIDIA devices first.
    pub devices: Vec<GpuDevice>,
    /// Whether any of the vendor tools is installed.
    pub has_vendor_tool: bool,
    /// Whether a tool has failed to list its devices.
    pub has_failed_query: bool,
}

/// A section of the output of [`DETECTION_SCRIPT`].
#[derive(Clone, Copy)]
enum OutputSection {
    Nvidia,
    Processes,
    Mig,
    Amd,
}

impl OutputSection {
    fn from_heading(line: &str) -> Option<Self> {
        match line {
            "[nvidia]" => Some(Self::Nvidia),
            "[processes]" => Some(Self::Processes),
            "[mig]" => Some(Self::Mig),
            "[amd]" | "[amd-smi]" | "[amd-names]" | "[amd-ids]" => Some(Self::Amd),
            _ => None,
        }
    }
}

impl GpuInventory {
    /// Parses the output of [`DETECTION_SCRIPT`], ignoring any warnings and errors from the tools.
    pub fn parse<'l>(lines: impl Iterator<Item = &'l str>) -> Self {
        let mut inventory = Self::default();
        let mut section = None;
        let mut amd_tables = AmdTables::default();
        let mut mig_partitions = MigPartitions::default();
        for line in lines.map(str::trim) {
            if line == "[failed]" {
                inventory.has_failed_query = true;
                continue;
            }
            if let Some(next_section) = OutputSection::from_heading(line) {
                section = Some(next_section);
                inventory.has_vendor_tool = true;
                continue;
            }
            match section {
                Some(OutputSection::Nvidia) => inventory.devices.extend(parse_nvidia_device(line)),
                Some(OutputSection::Processes) => {
                    inventory.add_process(line);
                }
                Some(OutputSection::Mig) => {
                    mig_partitions.parse_line(line);
                }
                Some(OutputSection::Amd) => amd_tables.parse_line(line),
                None => {}
            }
        }
        inventory.devices = inventory.devices.into_iter().flat_map(|gpu| mig_partitions.expand(gpu)).collect();
        inventory.devices.extend(amd_tables.devices());
        inventory
    }

    /// Returns true if any device is a Multi-Instance GPU (MIG) partition of a physical GPU.
    pub(super) fn has_mig(&self) -> bool {
        self.devices.iter().any(|device| device.mig_uuid.is_some())
    }

    /// Returns true if this inventory lists or identifies fewer devices than `other`.
    pub(super) fn is_less_complete_than(&self, other: &Self) -> bool {
        let identified_count =
            |inventory: &Self| inventory.devices.iter().filter(|device| device.hardware_id.is_some()).count();
        self.devices.len() < other.devices.len() || identified_count(self) < identified_count(other)
    }

    /// Adds a row of the `[processes]` section to its device. Returns `None` if the row is malformed, the device is
    /// unknown, or the process uses little memory.
    fn add_process(&mut self, line: &str) -> Option<()> {
        let mut fields = line.splitn(3, ',').map(str::trim);
        let uuid = fields.next()?;
        let pid = fields.next()?.parse().ok()?;
        let path_and_memory = fields.next()?;
        let (path, used_mib) = path_and_memory.rsplit_once(',').unwrap_or((path_and_memory, ""));
        // Some drivers report "[N/A]", in which case the process counts.
        if used_mib.trim().parse().is_ok_and(|used_mib: u64| used_mib < MIN_COMPUTE_MEMORY_MIB) {
            return None;
        }
        self.devices.iter_mut().find(|device| device.uuid == uuid)?.processes.push((pid, program_name(path)));
        Some(())
    }

    /// Returns the devices that can be assigned to tasks.
    ///
    /// Device indices must be unique, but each vendor numbers its devices from 0. A host with GPUs from both vendors
    /// therefore uses only the NVIDIA ones.
    pub(super) fn usable_devices(&self) -> impl Iterator<Item = &GpuDevice> {
        let vendor = self.devices.first().map(|device| device.vendor);
        self.devices.iter().filter(move |device| Some(device.vendor) == vendor)
    }
}

/// Parses a CSV row from `nvidia-smi`, which reports sizes in MiB.
fn parse_nvidia_device(line: &str) -> Option<GpuDevice> {
    let mut fields = line.splitn(5, ',').map(str::trim);
    let index = fields.next()?.parse().ok()?;
    let uuid = fields.next()?.to_owned();
    // Devices with unified memory report "[N/A]".
    let mut next_size_bytes = || Some(fields.next()?.parse::<u64>().unwrap_or(0).saturating_mul(1 << 20));
    let memory_bytes = next_size_bytes()?;
    let used_bytes = next_size_bytes()?;
    let name = fields.next()?.to_owned();
    Some(GpuDevice {
        vendor: GpuVendor::Nvidia,
        index,
        runtime_index: index,
        hardware_id: uuid.starts_with("GPU-").then(|| uuid.clone()),
        uuid,
        mig_uuid: None,
        name,
        memory_bytes,
        used_bytes,
        processes: Vec::new(),
    })
}
