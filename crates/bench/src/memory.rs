//! Measures a process's peak memory by polling.
//!
//! `wait4` is unsuitable, because the peak that it reports includes the parent's memory at the time of the spawn.

use std::io;
use std::process::Child;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::Pid;
use titan_platform::tree::peak_resident_bytes;

/// Memory allocated within this interval before the process exits may be missed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Spawns a thread that polls `child` until the child exits. The thread returns the child's peak memory in bytes.
/// `child` must not have been reaped yet.
pub(crate) fn watch_peak(child: &Child) -> JoinHandle<io::Result<u64>> {
    let pid = Pid::from_child(child);
    thread::spawn(move || {
        let mut peak_bytes = 0;
        // A zombie reports no memory, so the loop ends even if the process has not been reaped.
        while let Some(reported_bytes) = peak_resident_bytes(pid)? {
            peak_bytes = reported_bytes.max(peak_bytes);
            thread::sleep(POLL_INTERVAL);
        }
        Ok(peak_bytes)
    })
}

/// Parses the peak resident set size (`VmHWM`) from the contents of `/proc/PID/status`.
pub(crate) fn parse_peak_bytes(status: &str) -> Option<u64> {
    let value_text = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    value_text.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_high_water_mark_if_present() {
        assert_eq!(parse_peak_bytes("Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t 4 kB\n"), Some(2 << 20));
        assert_eq!(parse_peak_bytes("Name:\tx\nState:\tZ (zombie)\n"), None);
    }
}
