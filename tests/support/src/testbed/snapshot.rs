//! Detects leaked processes, files and sockets by comparing snapshots from before and after a test.

use super::processes::ProcessInfo;
use super::wait::poll_until;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The processes, files and listening sockets of one machine in a testbed.
#[derive(Clone, Debug, Default)]
pub struct MachineInventory {
    /// The running processes, except those of the testbed itself.
    pub processes: Vec<ProcessInfo>,
    /// All paths under the directories that are checked for leftover files.
    pub files: BTreeSet<PathBuf>,
    /// The addresses of listening sockets, in `/proc/net` format.
    pub listeners: BTreeSet<String>,
}

/// A set of machines that can be captured in a snapshot: a [`Testbed`](super::Testbed) or a
/// [`LoopbackSshd`](super::LoopbackSshd).
pub trait InventorySource {
    /// Returns the inventory of each running machine, keyed by machine name.
    fn inventories(&self) -> BTreeMap<String, MachineInventory>;
}

/// The processes, files and listening sockets of all running machines at one point in time.
#[derive(Clone, Debug)]
pub struct TestbedSnapshot {
    machines: BTreeMap<String, MachineInventory>,
}

impl TestbedSnapshot {
    /// Captures the current state of all running machines.
    pub fn capture(testbed: &impl InventorySource) -> Self {
        Self { machines: testbed.inventories() }
    }

    /// Asserts that the testbed returns to this snapshot's state within `timeout`: no new processes, files or listening
    /// sockets, and no removed files.
    ///
    /// Paths for which `is_ignored` returns `true` are not compared. It receives client paths as the test sees them,
    /// and host paths as the host sees them. Hosts that are powered off in either snapshot are skipped.
    #[track_caller]
    pub fn assert_restored(
        &self,
        testbed: &impl InventorySource,
        timeout: Duration,
        is_ignored: impl Fn(&Path) -> bool,
    ) {
        let mut differences = String::new();
        let is_restored = poll_until(timeout, || {
            differences = self.differences(&Self::capture(testbed), &is_ignored);
            differences.is_empty()
        });
        assert!(is_restored, "the testbed still differs from the snapshot after {timeout:?}:\n{differences}");
    }

    /// Describes the differences from a later snapshot, one per line. Returns an empty string if there are none.
    pub fn differences(&self, later_snapshot: &Self, is_ignored: impl Fn(&Path) -> bool) -> String {
        let mut report = String::new();
        for (machine, current) in &later_snapshot.machines {
            if let Some(baseline) = self.machines.get(machine) {
                baseline.write_differences(machine, current, &is_ignored, &mut report);
            }
        }
        report
    }
}

impl MachineInventory {
    fn write_differences(
        &self,
        machine: &str,
        current: &Self,
        is_ignored: &impl Fn(&Path) -> bool,
        report: &mut String,
    ) {
        for process in current.processes.iter().filter(|process| !self.processes.contains(process)) {
            let _ = writeln!(report, "  {machine}: process {}: {}", process.pid, process.command_line());
        }
        for listener in current.listeners.difference(&self.listeners) {
            let _ = writeln!(report, "  {machine}: listens on {listener}");
        }
        for path in current.files.difference(&self.files).filter(|path| !is_ignored(path)) {
            let _ = writeln!(report, "  {machine}: new file {}", path.display());
        }
        for path in self.files.difference(&current.files).filter(|path| !is_ignored(path)) {
            let _ = writeln!(report, "  {machine}: lost file {}", path.display());
        }
    }
}
