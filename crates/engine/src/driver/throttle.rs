//! Throttles reads from an agent while `--line-buffer` output is waiting for a slow reader of stdout. The output then
//! accumulates on the host, where tasks block once the agent's buffer is full.
//!
//! Reading cannot stop completely: heartbeats share the stream, and the agent's lease expires if its frames are not
//! acknowledged.

use std::time::Duration;

use titan_proto::pacer::MAX_WINDOW_BYTES;
use tokio::time::{Instant, sleep};

use crate::sinks::LiveBacklog;

/// Number of bytes that may be read per pause. Smaller reads cause proportionally shorter pauses.
const BYTES_PER_PAUSE: u32 = 64 << 10;
const MAX_PAUSE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Default)]
pub(crate) struct ReadThrottle {
    backlog: Option<LiveBacklog>,
    pause: Duration,
    next_read_at: Option<Instant>,
}

impl ReadThrottle {
    pub(crate) fn new(backlog: Option<LiveBacklog>, heartbeat_interval: Duration, lease: Duration) -> Self {
        // A full window of in-flight data must be read within half a lease.
        let pauses_per_window = MAX_WINDOW_BYTES as u32 / BYTES_PER_PAUSE;
        let lease_limit = if lease.is_zero() { MAX_PAUSE } else { lease / 2 / pauses_per_window };
        Self { backlog, pause: MAX_PAUSE.min(heartbeat_interval / 2).min(lease_limit), next_read_at: None }
    }

    pub(super) fn on_read(&mut self, bytes: usize) {
        let scaled_pause = || self.pause * BYTES_PER_PAUSE.min(bytes as u32) / BYTES_PER_PAUSE;
        self.next_read_at = self.is_active().then(|| Instant::now() + scaled_pause());
    }

    /// Waits until the next read is due.
    pub(super) async fn wait_until_ready(&self) {
        while let Some(deadline) = self.next_read_at.filter(|deadline| Instant::now() < *deadline && self.is_active()) {
            sleep(POLL_INTERVAL.min(deadline - Instant::now())).await;
        }
    }

    fn is_active(&self) -> bool {
        self.backlog.as_ref().is_some_and(LiveBacklog::is_full)
    }
}
