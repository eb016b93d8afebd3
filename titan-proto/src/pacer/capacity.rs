//! Estimates the rate that a link has for one connection, and probes for more.
//!
//! The delivery rate shows the capacity only while the link has a queue. Without one it is a lower bound, so the sender
//! adds *headroom*: it sends that much more data, measured in time at the delivery rate, in each round trip. The headroom
//! doubles in each round that leaves the queue empty. A wrong guess therefore costs little, and a faster link is found
//! in a few round trips at any distance.

use std::time::Duration;

use crate::time::Timestamp;

/// A round lasts for one round trip, but at least this long.
const MIN_ROUND_TIME: Duration = Duration::from_millis(50);
/// The link has spare capacity if some frame of a round has found no queue, and none a long one. Jitter delays some
/// frames on an idle link, and a busy link has gaps.
const NO_QUEUE_DELAY: Duration = Duration::from_millis(10);
const LONG_QUEUE_DELAY: Duration = Duration::from_millis(50);
/// A queue that holds less than this does not end the probing. The first rounds have so few frames that jitter may delay
/// all of them.
const NEGLIGIBLE_QUEUE_BYTES: f64 = 8_192.0;
const INITIAL_HEADROOM: Duration = Duration::from_millis(25);
/// Exceeds any round trip, so the rate doubles in each.
const MAX_HEADROOM: Duration = Duration::from_secs(10);
/// Probing continues despite a queue while the rate grows by this factor in each round. That queue is usually in TCP's
/// send buffer, during TCP's own slow start.
const MIN_GROWTH_FACTOR: f64 = 1.25;
/// Slow start delays a frame by at most two round trips and this margin.
const SLOW_START_MARGIN: Duration = Duration::from_millis(80);

/// What one acknowledgment has shown about the link.
#[derive(Debug, Clone, Copy)]
pub(super) struct LinkSample {
    pub(super) sent_at: Timestamp,
    pub(super) bytes_per_s: f64,
    /// The part of the measured data that no earlier sample has covered, from 0 to 1.
    pub(super) new_share: f64,
    pub(super) queue_delay: Duration,
    /// The round-trip time without `queue_delay`.
    pub(super) path_rtt: Duration,
    /// False if the sender ran out of data or held it back, so that the rate may be far below the capacity.
    pub(super) is_link_limited: bool,
}

#[derive(Debug)]
pub(super) struct LinkCapacity {
    /// Zero before the first sample.
    bytes_per_s: f64,
    headroom: Duration,
    round: Round,
    previous_max_path_rtt: Duration,
}

#[derive(Debug)]
struct Round {
    started_at: Timestamp,
    initial_bytes_per_s: f64,
    min_queue_delay: Duration,
    max_queue_delay: Duration,
    max_path_rtt: Duration,
    is_link_limited: bool,
}

impl Round {
    fn new(started_at: Timestamp, initial_bytes_per_s: f64) -> Self {
        Self {
            started_at,
            initial_bytes_per_s,
            min_queue_delay: Duration::MAX,
            max_queue_delay: Duration::ZERO,
            max_path_rtt: Duration::ZERO,
            is_link_limited: true,
        }
    }
}

impl LinkCapacity {
    pub(super) fn new(now: Timestamp) -> Self {
        let round = Round::new(now, 0.0);
        Self { bytes_per_s: 0.0, headroom: MAX_HEADROOM, round, previous_max_path_rtt: Duration::ZERO }
    }

    /// Returns the delivery rate, or `None` before the first sample.
    pub(super) fn bytes_per_s(&self) -> Option<f64> {
        (self.bytes_per_s > 0.0).then_some(self.bytes_per_s)
    }

    /// Returns the delivery rate plus the headroom, which at most doubles it.
    pub(super) fn sending_bytes_per_s(&self) -> Option<f64> {
        let extra_share = self.headroom.div_duration_f64(self.path_rtt() + MIN_ROUND_TIME);
        Some(self.bytes_per_s()? * (1.0 + extra_share.min(1.0)))
    }

    /// Returns the longest recent round-trip time, without the sender's own queue.
    pub(super) fn path_rtt(&self) -> Duration {
        self.previous_max_path_rtt.max(self.round.max_path_rtt)
    }

    pub(super) fn is_probing(&self) -> bool {
        !self.headroom.is_zero()
    }

    pub(super) fn add_sample(&mut self, now: Timestamp, sample: &LinkSample) {
        let is_faster = sample.bytes_per_s > self.bytes_per_s;
        if is_faster && self.is_probing() {
            self.bytes_per_s = sample.bytes_per_s;
        } else if is_faster || sample.is_link_limited {
            // Average over half a round trip.
            let weight = (2.0 * sample.new_share).min(1.0);
            self.bytes_per_s += weight * (sample.bytes_per_s - self.bytes_per_s);
        }
        let round = &mut self.round;
        round.min_queue_delay = round.min_queue_delay.min(sample.queue_delay);
        round.max_queue_delay = round.max_queue_delay.max(sample.queue_delay);
        round.max_path_rtt = round.max_path_rtt.max(sample.path_rtt);
        round.is_link_limited &= sample.is_link_limited;
        if sample.sent_at >= round.started_at && now.since(round.started_at) >= MIN_ROUND_TIME {
            self.finish_round(now, sample);
        }
    }

    fn finish_round(&mut self, now: Timestamp, last_sample: &LinkSample) {
        let round = std::mem::replace(&mut self.round, Round::new(now, self.bytes_per_s));
        self.previous_max_path_rtt = round.max_path_rtt;
        let negligible_s = if self.is_probing() { NEGLIGIBLE_QUEUE_BYTES / self.bytes_per_s } else { 0.0 };
        let negligible = Duration::from_secs_f64(negligible_s);
        let has_spare_capacity = round.min_queue_delay < NO_QUEUE_DELAY + negligible
            && round.max_queue_delay < LONG_QUEUE_DELAY + negligible;
        let has_grown = self.bytes_per_s > MIN_GROWTH_FACTOR * round.initial_bytes_per_s;
        let may_be_slow_start = last_sample.queue_delay < 2 * last_sample.path_rtt + SLOW_START_MARGIN;
        let is_still_growing = self.is_probing() && has_grown && may_be_slow_start;
        if !has_spare_capacity && !is_still_growing {
            self.headroom = Duration::ZERO;
        } else if round.is_link_limited {
            self.headroom = (2 * self.headroom + INITIAL_HEADROOM).min(MAX_HEADROOM);
        }
    }
}
