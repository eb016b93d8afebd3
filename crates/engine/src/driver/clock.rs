//! The clock for all scheduling decisions. It is monotonic, but starts at the current Unix time, so that timers
//! restored from the journal remain valid.

use std::time::Duration;

use titan_proto::time::Timestamp;
use tokio::time::Instant;

/// Converts between Tokio instants and the manager's timestamps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DriverClock {
    start_instant: Instant,
    start_timestamp: Timestamp,
}

impl DriverClock {
    pub(crate) fn start(unix_ms: u64) -> Self {
        Self { start_instant: Instant::now(), start_timestamp: Timestamp::from_millis(unix_ms) }
    }

    pub(crate) fn now(self) -> Timestamp {
        self.start_timestamp + self.start_instant.elapsed()
    }

    pub(crate) fn to_instant(self, timestamp: Timestamp) -> Instant {
        self.start_instant + timestamp.since(self.start_timestamp)
    }
}

/// Differences between the two clocks that are shorter than this are measurement errors.
const MIN_SLEEP: Duration = Duration::from_secs(2);

/// Measures how long this machine has slept. The driver's clock stops during a sleep, but the system's uptime does not.
#[derive(Debug)]
pub(super) struct SleepDetector {
    checked_at: Instant,
    uptime: Duration,
}

impl SleepDetector {
    pub(super) fn new(uptime: Duration) -> Self {
        Self { checked_at: Instant::now(), uptime }
    }

    /// Returns the length of any sleep since the last call.
    pub(super) fn take_sleep(&mut self, uptime: Duration) -> Option<Duration> {
        let previous = std::mem::replace(self, Self::new(uptime));
        let awake_time = self.checked_at.duration_since(previous.checked_at);
        Some(uptime.saturating_sub(previous.uptime).saturating_sub(awake_time)).filter(|sleep| *sleep >= MIN_SLEEP)
    }
}
