//! The only clock that decisions use. It is monotonic, and starts at the Unix time, so that the timers in the log can continue.

use titan_proto::time::Timestamp;
use tokio::time::Instant;

/// Turns instants into the logic's timestamps and back.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    started: Instant,
    started_at: Timestamp,
}

impl Clock {
    pub(crate) fn start(unix_ms: u64) -> Self {
        Self { started: Instant::now(), started_at: Timestamp::from_millis(unix_ms) }
    }

    pub(crate) fn now(self) -> Timestamp {
        self.started_at + self.started.elapsed()
    }

    pub(crate) fn instant(self, at: Timestamp) -> Instant {
        self.started + at.since(self.started_at)
    }
}
