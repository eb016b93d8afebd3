//! Peak memory of a process. `wait4` doesn't tell it: its figure begins with the memory that the parent had when it spawned the process.

use std::io;
use std::process::Child;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::Pid;
use titan_platform::tree::peak_resident_bytes;

/// Time between two looks. Memory that a process takes in its last moment may be missed.
const LOOK_SPAN: Duration = Duration::from_millis(10);

/// Watches a process that hasn't been waited for, until it has ended. The thread returns its peak memory in bytes.
pub(crate) fn watch(child: &Child) -> JoinHandle<io::Result<u64>> {
    let pid = Pid::from_child(child);
    thread::spawn(move || {
        let mut peak = 0;
        // An ended process has no memory, even before it is waited for.
        while let Some(bytes) = peak_resident_bytes(pid)? {
            peak = bytes.max(peak);
            thread::sleep(LOOK_SPAN);
        }
        Ok(peak)
    })
}

/// Reads the high-water mark from the text of a `/proc/PID/status`, in bytes.
pub(crate) fn peak_in(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_high_water_mark_counts() {
        assert_eq!(peak_in("Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t 4 kB\n"), Some(2 << 20));
        assert_eq!(peak_in("Name:\tx\nState:\tZ (zombie)\n"), None);
    }
}
