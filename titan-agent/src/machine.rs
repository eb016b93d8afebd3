//! Properties of this machine: its cores, its memory, its target, its load.

use std::fs;
use std::thread;
use std::time::Duration;

use rustix::fs::StatFs;
use rustix::time::{ClockId, clock_gettime};

use crate::bounds;

/// Returns the target that this program was built for, such as `x86_64-linux`.
pub fn target() -> String {
    format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS)
}

/// Returns the number of cores that this process may use. Its affinity and its cgroup's quota are honoured.
pub fn cores() -> u32 {
    thread::available_parallelism().map_or(1, |cores| cores.get() as u32)
}

/// Returns the memory that this process may use, in bytes: the machine's, or the limit of its cgroups if that is less.
pub fn memory_bytes() -> u64 {
    let info = rustix::system::sysinfo();
    let total = (info.totalram as u64).saturating_mul(u64::from(info.mem_unit));
    bounds::memory_bytes(&bounds::folders("memory")).map_or(total, |limit| limit.min(total))
}

/// Returns true if a file system is in memory: tmpfs or ramfs.
pub(crate) fn is_memory(kind: &StatFs) -> bool {
    [0x0102_1994, 0x8584_58f6].contains(&(kind.f_type as u64))
}

/// Returns true for the usual file systems on local disks: ext4, XFS, Btrfs, ZFS, F2FS and overlayfs.
pub(crate) fn is_local_disk(kind: &StatFs) -> bool {
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x794c_7630].contains(&(kind.f_type as u64))
}

/// Returns the load average over one minute × 100, and the memory that new processes could have, in bytes.
pub fn load() -> (u32, u64) {
    let average = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let average: f64 = average.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(0.0);
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free_kib =
        info.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.trim().strip_suffix(" kB")?.parse().ok());
    ((average * 100.0) as u32, free_kib.map_or(u64::MAX, |kib: u64| kib << 10))
}

/// Returns the time since the machine was started, including the time that it slept.
pub fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::try_from(now).unwrap_or_default()
}

/// Returns the ID of this boot of the machine; empty if it can't be read.
pub fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_machine_has_cores_and_memory() {
        assert!(super::cores() >= 1);
        assert!(super::memory_bytes() > 1 << 20);
    }
}
