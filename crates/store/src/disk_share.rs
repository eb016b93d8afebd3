//! Scales the buffers in a batch directory to the free disk space.
//!
//! A stream passes through several of them: unsplit input, waiting chunks, finished chunks, unprinted output and
//! retained output. Each has its own limit, and only their sum decides whether the disk fills up. Every limit is
//! therefore capped at the same small share of the disk.

use std::path::Path;

/// One buffer may use the free disk space divided by this number.
const FREE_SPACE_DIVISOR: u64 = 16;

/// The disk space that one buffer may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskShare {
    bytes: u64,
}

impl DiskShare {
    /// Measures the file system of `dir`. There is no limit if it does not report its size.
    pub fn measure(dir: &Path) -> Self {
        let stats = rustix::fs::statvfs(dir).ok().filter(|stats| stats.f_blocks > 0);
        Self::of_free_bytes(stats.map_or(u64::MAX, |stats| stats.f_bavail.saturating_mul(stats.f_frsize)))
    }

    pub fn of_free_bytes(free_bytes: u64) -> Self {
        Self { bytes: free_bytes / FREE_SPACE_DIVISOR }
    }

    /// Returns the limit of a buffer that may hold `max_bytes` on a large disk.
    pub fn cap(self, max_bytes: u64) -> u64 {
        self.bytes.min(max_bytes)
    }
}
