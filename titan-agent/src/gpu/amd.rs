//! Parses the CSV tables of `amd-smi` and `rocm-smi`.
//!
//! Columns are looked up by name, because their order and capitalization differ between ROCm versions.

use std::collections::BTreeMap;

use super::device::{GpuDevice, GpuVendor};

/// The tables that the tools have printed, joined by device index.
#[derive(Debug, Default)]
pub(super) struct AmdTables<'l> {
    /// The column names of the table that is being parsed.
    header: Vec<&'l str>,
    rows: BTreeMap<u32, AmdRow<'l>>,
}

/// The known fields of one device, keyed by column name in lowercase.
#[derive(Debug, Default)]
struct AmdRow<'l>(BTreeMap<String, &'l str>);

impl<'l> AmdTables<'l> {
    /// Parses a header or a row, and ignores any other line.
    pub(super) fn parse_line(&mut self, line: &'l str) {
        let fields = split_csv(line);
        let [key, _, ..] = fields[..] else { return };
        if matches!(key, "gpu" | "device") {
            self.header = fields;
        } else if let Ok(index) = key.trim_start_matches("card").parse() {
            let columns = self.header.iter().map(|name| name.to_ascii_lowercase()).zip(fields);
            self.rows.entry(index).or_default().0.extend(columns.filter(|(_, value)| !matches!(*value, "" | "N/A")));
        }
    }

    pub(super) fn devices(&self) -> impl Iterator<Item = GpuDevice> {
        self.rows.iter().map(|(&index, row)| GpuDevice {
            vendor: GpuVendor::Amd,
            index,
            runtime_index: self.runtime_index(row).unwrap_or(index),
            uuid: row.runtime_uuid().unwrap_or_default(),
            hardware_id: self.hardware_id(index, row),
            mig_uuid: None,
            name: row.text(&["market_name", "card series"]).unwrap_or("AMD GPU").to_owned(),
            memory_bytes: row.size_bytes("total_vram", "vram total memory (b)"),
            used_bytes: row.size_bytes("used_vram", "vram total used memory (b)"),
            processes: Vec::new(),
        })
    }

    /// Returns a device's position in the order of the kernel driver's (KFD) nodes, by which ROCr numbers the devices.
    /// Returns `None` unless the nodes of all devices are known.
    fn runtime_index(&self, row: &AmdRow<'_>) -> Option<u32> {
        let node = row.node()?;
        self.rows.values().map(|other| Some(u32::from(other.node()? < node))).sum()
    }

    /// Returns a device's PCI address, which is the one identifier that both tools report for all models.
    ///
    /// Some versions give all partitions of a GPU the same address, and others use the partition's number as the PCI
    /// function. The result has the second form.
    fn hardware_id(&self, index: u32, row: &AmdRow<'_>) -> Option<String> {
        let address = row.pci_address()?.to_ascii_lowercase();
        let Some(slot) = address.strip_suffix(".0") else { return Some(address) };
        let earlier_partitions = self.rows.range(..index).filter(|(_, other)| other.pci_address() == row.pci_address());
        let partition = row.number(&["partition_id"]).unwrap_or_else(|| earlier_partitions.count() as u64);
        Some(format!("{slot}.{partition}"))
    }
}

impl AmdRow<'_> {
    /// Returns the first of the `columns` that has a value.
    fn text(&self, columns: &[&str]) -> Option<&str> {
        columns.iter().find_map(|column| self.0.get(*column).copied())
    }

    fn number(&self, columns: &[&str]) -> Option<u64> {
        self.text(columns)?.parse().ok()
    }

    /// Returns a size, or 0 if it is unknown. `amd-smi` reports MiB, and `rocm-smi` reports bytes.
    fn size_bytes(&self, mib_column: &str, bytes_column: &str) -> u64 {
        let size_mib = self.number(&[mib_column]);
        size_mib.map(|mib| mib.saturating_mul(1 << 20)).or_else(|| self.number(&[bytes_column])).unwrap_or(0)
    }

    fn node(&self) -> Option<u64> {
        self.number(&["node_id", "node id"])
    }

    fn pci_address(&self) -> Option<&str> {
        self.text(&["gpu_bdf", "pci bus"])
    }

    /// Returns the UUID that ROCr accepts, which differs from the `gpu_uuid` column.
    fn runtime_uuid(&self) -> Option<String> {
        let digits = self.text(&["hip_uuid", "unique id"])?.trim_start_matches("GPU-").trim_start_matches("0x");
        Some(format!("GPU-{digits:0>16}"))
    }
}

/// Splits a CSV row. A comma before a space is part of its field, because some versions of `rocm-smi` do not quote
/// "Advanced Micro Devices, Inc.".
fn split_csv(line: &str) -> Vec<&str> {
    let mut fields = Vec::new();
    let mut field_start = 0;
    let mut is_quoted = false;
    for (position, character) in line.char_indices() {
        is_quoted ^= character == '"';
        if character == ',' && !is_quoted && !line[position..].starts_with(", ") {
            fields.push(line[field_start..position].trim_matches('"'));
            field_start = position + 1;
        }
    }
    fields.push(line[field_start..].trim_matches('"'));
    fields
}
