//! Measures how long frames wait in the queues between this side and its peer.
//!
//! A frame's *transit time* is the peer's clock at its arrival, minus this side's clock when it was sent. The offset
//! between the clocks cancels out in the difference from the *base*, which is the lowest recent transit time. Unlike the
//! round-trip time, this one-way delay depends neither on the traffic in the other direction nor on late
//! acknowledgments. LEDBAT (RFC 6817) measures the same way.

use std::time::Duration;

use crate::time::Timestamp;

/// A frame that has waited less than this has found the queue empty.
const EMPTY_QUEUE_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct QueueDelay {
    /// The lowest transit times of the previous period and of the current one. Older ones are forgotten, because routes
    /// change and clocks drift.
    period_minimums_us: [i64; 2],
    /// When the queue was last seen empty, or the current period started.
    confirmed_at: Timestamp,
}

impl QueueDelay {
    pub(super) fn new(now: Timestamp) -> Self {
        Self { period_minimums_us: [i64::MAX; 2], confirmed_at: now }
    }

    /// Records a frame's transit time, and returns how long the frame has waited. `arrived_at` is on the peer's clock.
    pub(super) fn add_sample(&mut self, now: Timestamp, sent_at: Timestamp, arrived_at: Timestamp) -> Duration {
        let transit_us = arrived_at.as_micros().wrapping_sub(sent_at.as_micros()).cast_signed();
        let [previous_us, current_us] = &mut self.period_minimums_us;
        *current_us = transit_us.min(*current_us);
        let base_us = *previous_us.min(current_us);
        let delay = Duration::from_micros(transit_us.abs_diff(base_us));
        if delay < EMPTY_QUEUE_DELAY {
            self.confirmed_at = now;
        }
        delay
    }

    /// Returns how long no frame has confirmed the base.
    pub(super) fn base_age(&self, now: Timestamp) -> Duration {
        now.since(self.confirmed_at)
    }

    /// Starts a new period. The caller must let the queue run empty, or else the base would come to include it.
    pub(super) fn start_period(&mut self, now: Timestamp) {
        self.period_minimums_us = [self.period_minimums_us[1], i64::MAX];
        self.confirmed_at = now;
    }
}
