//! Memory, load, clocks and limits of this machine.

use std::io;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::extensions;
use crate::SpareProcesses;

/// Returns the size of the machine's physical memory.
pub fn memory_bytes() -> u64 {
    #[expect(unsafe_code, reason = "neither std nor rustix wraps sysconf")]
    // SAFETY: the call has no preconditions.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    u64::try_from(pages).expect("Linux and macOS support _SC_PHYS_PAGES") * rustix::param::page_size() as u64
}

/// Returns the memory that new processes could use without swapping.
pub fn available_memory_bytes() -> io::Result<u64> {
    extensions::available_memory_bytes()
}

/// Returns `None`, because POSIX does not report how much file data waits to be written.
pub fn unwritten_bytes() -> Option<u64> {
    None
}

/// Returns the one-minute load average.
pub fn load_average() -> io::Result<f64> {
    let mut average = 0.0;
    #[expect(unsafe_code, reason = "neither std nor rustix wraps getloadavg")]
    // SAFETY: the pointer is valid for the one value that is requested.
    let count = unsafe { libc::getloadavg(&raw mut average, 1) };
    if count == 1 { Ok(average) } else { Err(io::Error::other("getloadavg failed")) }
}

/// Returns the time since boot. On macOS, this clock includes time spent asleep (see `clock_gettime(3)`).
pub fn uptime() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Returns an ID that changes with each boot.
pub fn boot_id() -> io::Result<String> {
    extensions::boot_id()
}

/// Returns `None`, because there is no portable counter of OOM kills.
pub fn oom_kills() -> Option<u64> {
    None
}

/// Reports no limits. The agent discovers a limit when a spawn fails, and then runs fewer tasks.
pub fn spare_processes(_threshold: u64) -> SpareProcesses {
    SpareProcesses::default()
}
