//! Memory, load, clocks and limits of this machine.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use rustix::process::{Resource, geteuid, getrlimit, getuid};
use rustix::time::{ClockId, clock_gettime};

use super::cgroup_limits;
use crate::SpareProcesses;

/// Returns the memory that this process may use: the smaller of the physical memory and the cgroup memory limit.
pub fn memory_bytes() -> u64 {
    let info = rustix::system::sysinfo();
    let total_bytes = (info.totalram as u64).saturating_mul(u64::from(info.mem_unit));
    cgroup_limits::memory_limit_bytes(&cgroup_limits::controller_dirs("memory"))
        .map_or(total_bytes, |limit| limit.min(total_bytes))
}

/// Returns the memory that new processes could use without swapping.
pub fn available_memory_bytes() -> io::Result<u64> {
    parse_kib_field(&fs::read_to_string("/proc/meminfo")?, "MemAvailable:")
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Returns how much file data waits to be written to any disk, if that is known.
pub fn unwritten_bytes() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    Some(parse_kib_field(&meminfo, "Dirty:")? + parse_kib_field(&meminfo, "Writeback:")?)
}

/// Returns the one-minute load average.
pub fn load_average() -> io::Result<f64> {
    fs::read_to_string("/proc/loadavg")?.split(' ').next().unwrap_or_default().parse().map_err(io::Error::other)
}

/// Returns the time since boot, including time spent suspended.
pub fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// Returns an ID that changes with each boot.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns the number of processes that the OOM killer has killed, or `None` if no counter is available.
///
/// Prefers the counter of this process's cgroup to the system-wide counter, which includes kills in other containers.
pub fn oom_kills() -> Option<u64> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup_path = membership.lines().find_map(|line| line.strip_prefix("0::"));
    let events = cgroup_path.and_then(|path| fs::read_to_string(format!("/sys/fs/cgroup{path}/memory.events")).ok());
    parse_oom_kills(&events.or_else(|| fs::read_to_string("/proc/vmstat").ok())?)
}

fn parse_oom_kills(counters: &str) -> Option<u64> {
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

/// Returns how many more processes can be started. A limit of `threshold` processes or more is treated as no limit,
/// which avoids the slow counting of processes.
pub fn spare_processes(threshold: u64) -> SpareProcesses {
    let user_limit = getrlimit(Resource::Nproc).current.filter(|limit| *limit < threshold && !is_host_root());
    let cgroup_headroom = cgroup_limits::controller_dirs("pids").into_iter().filter_map(|cgroup_dir| {
        let limit = cgroup_limits::read_number(&cgroup_dir, "pids.max").filter(|limit| *limit < threshold)?;
        Some(limit.saturating_sub(cgroup_limits::read_number(&cgroup_dir, "pids.current")?))
    });
    SpareProcesses {
        under_user_limit: user_limit.map(|limit| limit.saturating_sub(count_user_threads())),
        under_cgroup_limit: cgroup_headroom.min(),
    }
}

/// Returns true if this process runs as root outside any user namespace. That user is exempt from `RLIMIT_NPROC`, but a
/// container's root user is not.
fn is_host_root() -> bool {
    let uid_map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    getuid().is_root() && uid_map.split_ascii_whitespace().eq(["0", "0", "4294967295"])
}

/// Counts the threads of all processes of this user, which is the number that `RLIMIT_NPROC` limits.
fn count_user_threads() -> u64 {
    let uid = geteuid().as_raw();
    let thread_counts = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        // Skip the entries that are not pids.
        entry.file_name().to_str()?.parse::<u32>().ok()?;
        // The link count of `/proc/PID/task` is the number of threads plus two.
        let task_dir = fs::metadata(entry.path().join("task")).ok().filter(|metadata| metadata.uid() == uid)?;
        Some(task_dir.nlink().saturating_sub(2))
    });
    thread_counts.sum()
}

/// Finds a line such as `VmHWM: 12 kB` by its name, and returns the value in bytes.
pub(super) fn parse_kib_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_oom_kills_from_vmstat_and_memory_events() {
        assert_eq!(parse_oom_kills("nr_free_pages 1\noom_kill 12\nx 1\n"), Some(12));
        assert_eq!(parse_oom_kills("low 0\noom 1\noom_kill 3\noom_group_kill 0\n"), Some(3));
        assert_eq!(parse_oom_kills("nr_free_pages 1\n"), None);
    }

    #[test]
    fn user_thread_count_includes_current_process() {
        assert!(count_user_threads() >= 1);
    }
}
