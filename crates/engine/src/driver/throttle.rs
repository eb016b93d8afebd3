//! Throttles reads from an agent while `--line-buffer` output is waiting for a slow reader of stdout. The output then
//! accumulates on the host, where tasks block once the agent's buffer is full.
//!
//! Reading cannot stop completely: heartbeats share the stream, and the agent's lease expires if its frames are not
//! acknowledged.

use std::time::Duration;

use titan_proto::pacer::MAX_WINDOW_BYTES;
use tokio::time::{Instant, sleep};

use crate::sinks::LiveBacklog;

/// This many bytes, after decompression, are followed by a full pause. Fewer cause a proportionally shorter pause.
const BYTES_PER_FULL_PAUSE: u32 = 64 << 10;
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which a pause checks whether it can end early.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Default)]
pub(crate) struct ReadThrottle {
    /// The unprinted output of running tasks, or `None` if reads are never throttled.
    backlog: Option<LiveBacklog>,
    full_pause: Duration,
    next_read_at: Option<Instant>,
}

impl ReadThrottle {
    pub(crate) fn new(backlog: Option<LiveBacklog>, heartbeat_interval: Duration, lease: Duration) -> Self {
        // The agent may have `MAX_WINDOW_BYTES` in flight, and all of it must be read within half a lease.
        let pauses_per_window = MAX_WINDOW_BYTES as u32 / BYTES_PER_FULL_PAUSE;
        let max_pause_for_lease = if lease.is_zero() { MAX_PAUSE } else { lease / 2 / pauses_per_window };
        Self { backlog, full_pause: MAX_PAUSE.min(heartbeat_interval / 2).min(max_pause_for_lease), next_read_at: None }
    }

    /// Returns how many bytes of frames may be decoded before the next call to [`Self::wait_until_ready`].
    pub(super) fn max_step_bytes(&self) -> usize {
        if self.is_throttling() { BYTES_PER_FULL_PAUSE as usize } else { usize::MAX }
    }

    pub(super) fn on_decoded(&mut self, decoded_bytes: usize) {
        let scaled_pause = || self.full_pause * BYTES_PER_FULL_PAUSE.min(decoded_bytes as u32) / BYTES_PER_FULL_PAUSE;
        self.next_read_at = self.is_throttling().then(|| Instant::now() + scaled_pause());
    }

    /// Waits until the next read is due.
    pub(super) async fn wait_until_ready(&self) {
        while let Some(deadline) =
            self.next_read_at.filter(|deadline| Instant::now() < *deadline && self.is_throttling())
        {
            sleep(POLL_INTERVAL.min(deadline - Instant::now())).await;
        }
    }

    fn is_throttling(&self) -> bool {
        self.backlog.as_ref().is_some_and(LiveBacklog::is_full)
    }
}
