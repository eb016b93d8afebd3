//! Slows down reading from an agent while `--line-buffer` output waits for its reader. The output then waits on its host,
//! where tasks block once the agent's buffer is full.
//!
//! Reading cannot stop altogether: heartbeats share the stream, and unacknowledged frames let the agent's lease expire.

use std::time::Duration;

use titan_proto::pacer::MAX_WINDOW_BYTES;
use tokio::time::{Instant, sleep};

use crate::sinks::LiveBacklog;

/// Bytes that are read for each pause.
const STEP_BYTES: u32 = 64 << 10;
const MAX_PAUSE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Default)]
pub(crate) struct Throttle {
    backlog: Option<LiveBacklog>,
    pause: Duration,
    next_read_at: Option<Instant>,
}

impl Throttle {
    pub(crate) fn new(backlog: Option<LiveBacklog>, heartbeat: Duration, lease: Duration) -> Self {
        // Everything that is in flight must be read within half a lease.
        let steps = MAX_WINDOW_BYTES as u32 / STEP_BYTES;
        let for_lease = if lease.is_zero() { MAX_PAUSE } else { lease / 2 / steps };
        Self { backlog, pause: MAX_PAUSE.min(heartbeat / 2).min(for_lease), next_read_at: None }
    }

    pub(super) fn on_read(&mut self, bytes: usize) {
        let pause = || self.pause * STEP_BYTES.min(bytes as u32) / STEP_BYTES;
        self.next_read_at = self.is_on().then(|| Instant::now() + pause());
    }

    /// Waits until the next read is due.
    pub(super) async fn ready(&self) {
        while let Some(at) = self.next_read_at.filter(|at| Instant::now() < *at && self.is_on()) {
            sleep(POLL_INTERVAL.min(at - Instant::now())).await;
        }
    }

    fn is_on(&self) -> bool {
        self.backlog.as_ref().is_some_and(LiveBacklog::is_full)
    }
}
