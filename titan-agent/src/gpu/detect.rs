//! Finds the GPUs of a host through the vendors' tools, `nvidia-smi` and `rocm-smi`.

use super::device::program_name;
pub use super::device::{Device, Vendor};
use super::mig::Partitions;

/// A shell script whose output [`Inventory::parse`] reads. A broken driver can make the tools hang, hence the timeout.
pub const SCRIPT: &str = r#"(
PATH="$PATH:/usr/lib/wsl/lib:/opt/rocm/bin"
query() { if timeout 9 true; then timeout 20 "$@"; else "$@"; fi 2>/dev/null </dev/null; }
if command -v nvidia-smi >/dev/null; then
echo '[nvidia]'; query nvidia-smi --query-gpu=index,uuid,memory.total,memory.used,name --format=csv,noheader,nounits
echo '[processes]'; query nvidia-smi --query-compute-apps=gpu_uuid,pid,process_name --format=csv,noheader,nounits
echo '[mig]'; query nvidia-smi --query-gpu=index,mig.mode.current --format=csv,noheader
list=$(query nvidia-smi -L)
if [ "${list#*MIG-}" != "$list" ]; then echo "$list"; query nvidia-smi | tr -s '|' ' ' | grep '^ [0-9]'; fi
fi
if command -v rocm-smi >/dev/null; then echo '[amd]'; query rocm-smi --showproductname --showmeminfo vram --csv; fi
)"#;

/// The GPUs of a host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// NVIDIA's devices come first.
    pub devices: Vec<Device>,
    /// True if a vendor's tool is installed.
    pub has_tool: bool,
}

impl Inventory {
    /// Parses the lines that [`SCRIPT`] prints. Warnings and errors of the tools are skipped.
    pub fn parse<'l>(lines: impl Iterator<Item = &'l str>) -> Self {
        let mut inventory = Self::default();
        let mut section = "";
        let mut header = Vec::new();
        let mut partitions = Partitions::default();
        for line in lines.map(str::trim) {
            match (section, line) {
                (_, "[nvidia]" | "[processes]" | "[mig]" | "[amd]") => (section, inventory.has_tool) = (line, true),
                ("[nvidia]", _) => inventory.devices.extend(nvidia_device(line)),
                ("[processes]", _) => drop(inventory.add_process(line)),
                ("[mig]", _) => drop(partitions.read(line)),
                ("[amd]", _) if line.starts_with("device,") => header = line.split(',').collect(),
                ("[amd]", _) => inventory.devices.extend(amd_device(&header, line)),
                _ => {}
            }
        }
        let split = |device: Device| match device.vendor {
            Vendor::Nvidia => partitions.split(device),
            Vendor::Amd => vec![device],
        };
        inventory.devices = inventory.devices.into_iter().flat_map(split).collect();
        inventory
    }

    pub(super) fn has_mig(&self) -> bool {
        self.devices.iter().any(|device| device.mig_uuid.is_some())
    }

    fn add_process(&mut self, line: &str) -> Option<()> {
        let mut fields = line.splitn(3, ',').map(str::trim);
        let uuid = fields.next()?;
        let pid = fields.next()?.parse().ok()?;
        let path = fields.next()?;
        self.devices.iter_mut().find(|device| device.uuid == uuid)?.processes.push((pid, program_name(path)));
        Some(())
    }

    /// Returns the devices that tasks can get. Their numbers must be unique, so a host with both kinds uses NVIDIA's.
    pub(super) fn usable(&self) -> impl Iterator<Item = &Device> {
        let vendor = self.devices.first().map(|device| device.vendor);
        self.devices.iter().filter(move |device| Some(device.vendor) == vendor)
    }
}

fn nvidia_device(line: &str) -> Option<Device> {
    let mut fields = line.splitn(5, ',').map(str::trim);
    let index = fields.next()?.parse().ok()?;
    let uuid = fields.next()?.to_owned();
    // Devices with unified memory report "[N/A]".
    let mut mebibytes = || Some(fields.next()?.parse::<u64>().unwrap_or(0).saturating_mul(1 << 20));
    let memory_bytes = mebibytes()?;
    let used_bytes = mebibytes()?;
    let name = fields.next()?.to_owned();
    Some(Device {
        vendor: Vendor::Nvidia,
        index,
        uuid,
        mig_uuid: None,
        name,
        memory_bytes,
        used_bytes,
        processes: Vec::new(),
    })
}

/// The columns are found by name: their order and capitalization differ between ROCm versions.
fn amd_device(header: &[&str], line: &str) -> Option<Device> {
    let column = |name: &str| line.split(',').nth(header.iter().position(|title| title.eq_ignore_ascii_case(name))?);
    let bytes = |name: &str| column(name).and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
    Some(Device {
        vendor: Vendor::Amd,
        index: column("device")?.strip_prefix("card")?.parse().ok()?,
        uuid: String::new(),
        mig_uuid: None,
        name: column("Card Series").unwrap_or("AMD GPU").to_owned(),
        memory_bytes: bytes("VRAM Total Memory (B)"),
        used_bytes: bytes("VRAM Total Used Memory (B)"),
        processes: Vec::new(),
    })
}
