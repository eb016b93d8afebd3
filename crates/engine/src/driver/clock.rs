//! The clock for all scheduling decisions. It is monotonic, but starts at the current Unix time, so that timers
//! restored from the journal remain valid.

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
