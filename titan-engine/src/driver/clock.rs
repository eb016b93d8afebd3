//! The only clock that decisions use. It is monotonic, and its origin is the start of this titan.

use titan_proto::time::Timestamp;
use tokio::time::Instant;

/// Turns instants into the logic's timestamps and back.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { origin: Instant::now() }
    }

    pub(crate) fn now(self) -> Timestamp {
        Timestamp::default() + self.origin.elapsed()
    }

    pub(crate) fn instant(self, at: Timestamp) -> Instant {
        self.origin + at.since(Timestamp::default())
    }
}
