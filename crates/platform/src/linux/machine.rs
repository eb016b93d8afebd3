//! Memory, load, clocks and limits of this machine.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use rustix::process::{Resource, geteuid, getrlimit, getuid};
use rustix::time::{ClockId, clock_gettime};

use super::bounds;
use crate::SpareProcesses;

/// Returns the memory that this process may use: the machine's, or the limit of its cgroups if that is less.
pub fn memory_bytes() -> u64 {
    let info = rustix::system::sysinfo();
    let total = (info.totalram as u64).saturating_mul(u64::from(info.mem_unit));
    bounds::memory_bytes(&bounds::folders("memory")).map_or(total, |limit| limit.min(total))
}

/// Returns the memory that new processes could use without swapping.
pub fn available_memory_bytes() -> io::Result<u64> {
    kib_field(&fs::read_to_string("/proc/meminfo")?, "MemAvailable:").ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Returns the load average over one minute.
pub fn load_average() -> io::Result<f64> {
    fs::read_to_string("/proc/loadavg")?.split(' ').next().unwrap_or_default().parse().map_err(io::Error::other)
}

/// Returns the time since the boot, including the time spent suspended.
pub fn since_boot() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// Returns an ID that changes with each boot.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns how many processes the OOM killer has killed, or `None` if nothing counts them. The count of this process's cgroup is
/// preferred to the machine's, so that other containers do not matter.
pub fn oom_kills() -> Option<u64> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = membership.lines().find_map(|line| line.strip_prefix("0::"));
    let events = own.and_then(|path| fs::read_to_string(format!("/sys/fs/cgroup{path}/memory.events")).ok());
    oom_kills_in(&events.or_else(|| fs::read_to_string("/proc/vmstat").ok())?)
}

fn oom_kills_in(counters: &str) -> Option<u64> {
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

/// Returns how many more processes may be started. Counting is slow, so limits of `enough` or more are ignored.
pub fn spare_processes(enough: u64) -> SpareProcesses {
    let user_limit = getrlimit(Resource::Nproc).current.filter(|limit| *limit < enough && !is_real_root());
    let of_cgroups = bounds::folders("pids").into_iter().filter_map(|cgroup| {
        let limit = bounds::number(&cgroup, "pids.max").filter(|limit| *limit < enough)?;
        Some(limit.saturating_sub(bounds::number(&cgroup, "pids.current")?))
    });
    SpareProcesses {
        of_user: user_limit.map(|limit| limit.saturating_sub(user_threads())),
        of_cgroup: of_cgroups.min(),
    }
}

/// The process limit does not apply to the machine's root user, but it does to a container's.
fn is_real_root() -> bool {
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    getuid().is_root() && users.split_ascii_whitespace().eq(["0", "0", "4294967295"])
}

fn user_threads() -> u64 {
    let user = geteuid().as_raw();
    let threads = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| {
        entry.file_name().to_str()?.parse::<u32>().ok()?;
        // This directory has one link for each thread, and two for itself.
        let threads = fs::metadata(entry.path().join("task")).ok().filter(|metadata| metadata.uid() == user)?;
        Some(threads.nlink().saturating_sub(2))
    });
    threads.sum()
}

/// Reads a line such as `VmHWM: 12 kB`, and returns bytes.
pub(super) fn kib_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oom_kills_are_read_from_both_kinds_of_file() {
        assert_eq!(oom_kills_in("nr_free_pages 1\noom_kill 12\nx 1\n"), Some(12));
        assert_eq!(oom_kills_in("low 0\noom 1\noom_kill 3\noom_group_kill 0\n"), Some(3));
        assert_eq!(oom_kills_in("nr_free_pages 1\n"), None);
    }

    #[test]
    fn this_process_counts_towards_the_users_threads() {
        assert!(user_threads() >= 1);
    }
}
