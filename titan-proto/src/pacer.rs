//! Limits how much bulk data may be sent without an acknowledgement: the measured rate × (round trip + 50 ms). So a
//! slow link's own buffers never hold more than about 50 ms of it, and control messages pass at once.
//!
//! The rate is measured as BBR does (Cardwell et al., "BBR: Congestion-Based Congestion Control", 2016): the bytes that
//! were delivered between a frame's sending and its acknowledgement, divided by that time.

use std::collections::VecDeque;
use std::time::Duration;

use crate::time::Timestamp;

/// Part of the window that stands in queues on the way.
const QUEUE_SPAN: Duration = Duration::from_millis(50);
/// Smallest window: two frames, so that a rate can be measured at all.
pub const MIN_WINDOW_BYTES: u64 = 32 << 10;
/// Largest window, however fast the link is, because unacknowledged data stays in memory.
pub const MAX_WINDOW_BYTES: u64 = 8 << 20;
/// Window before anything has been measured.
const INITIAL_WINDOW_BYTES: u64 = 64 << 10;
/// Time after which the shortest round trip is measured anew, since routes change.
const ROUND_TRIP_MEMORY: Duration = Duration::from_secs(10);

/// Measures a connection and bounds what is in flight on it.
#[derive(Debug)]
pub struct Pacer {
    in_flight: VecDeque<Flight>,
    in_flight_bytes: u64,
    delivered_bytes: u64,
    delivered_at: Timestamp,
    rate_bytes_per_s: u64,
    round_trip: Option<(Duration, Timestamp)>,
    window_bytes: u64,
}

#[derive(Debug)]
struct Flight {
    sequence: u64,
    bytes: u64,
    sent_at: Timestamp,
    delivered_before: u64,
    delivered_before_at: Timestamp,
    filled_window: bool,
}

impl Pacer {
    /// Starts to measure a connection that begins at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            delivered_bytes: 0,
            delivered_at: now,
            rate_bytes_per_s: 0,
            round_trip: None,
            window_bytes: INITIAL_WINDOW_BYTES,
        }
    }

    /// Returns true if another bulk frame of that size may be sent now, and counts it as sent.
    pub fn admits(&mut self, now: Timestamp, sequence: u64, bytes: usize) -> bool {
        if !self.in_flight.is_empty() && self.in_flight_bytes + bytes as u64 > self.window_bytes {
            return false;
        }
        if self.in_flight.is_empty() {
            self.delivered_at = now;
        }
        self.in_flight_bytes += bytes as u64;
        self.in_flight.push_back(Flight {
            sequence,
            bytes: bytes as u64,
            sent_at: now,
            delivered_before: self.delivered_bytes,
            delivered_before_at: self.delivered_at,
            filled_window: self.in_flight_bytes * 2 > self.window_bytes,
        });
        true
    }

    /// Notes that the other side has seen everything up to `sequence`.
    pub fn on_acknowledged(&mut self, now: Timestamp, sequence: u64) {
        let mut newest = None;
        while let Some(flight) = self.in_flight.pop_front_if(|flight| flight.sequence <= sequence) {
            self.in_flight_bytes -= flight.bytes;
            self.delivered_bytes += flight.bytes;
            newest = Some(flight);
        }
        if let Some(flight) = newest {
            self.delivered_at = now;
            self.measure(now, &flight);
        }
    }

    fn measure(&mut self, now: Timestamp, flight: &Flight) {
        let trip = now.since(flight.sent_at);
        match self.round_trip {
            Some((shortest, at)) if trip > shortest && now.since(at) < ROUND_TRIP_MEMORY => {}
            _ => self.round_trip = Some((trip, now)),
        }
        let span_us = now.since(flight.delivered_before_at).as_micros().max(1);
        let delivered = u128::from(self.delivered_bytes - flight.delivered_before);
        let sample = u64::try_from(delivered * 1_000_000 / span_us).unwrap_or(u64::MAX);
        if sample > self.rate_bytes_per_s {
            self.rate_bytes_per_s = sample;
        } else if flight.filled_window {
            // A sample taken with little in flight says nothing of the link.
            self.rate_bytes_per_s -= (self.rate_bytes_per_s - sample) / 8;
        }
        let span = self.round_trip() + QUEUE_SPAN;
        let window = u128::from(self.rate_bytes_per_s) * span.as_micros() / 1_000_000;
        self.window_bytes = u64::try_from(window).unwrap_or(u64::MAX).clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }

    /// The shortest round trip measured lately; zero before the first.
    fn round_trip(&self) -> Duration {
        self.round_trip.map_or(Duration::ZERO, |(shortest, _)| shortest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: usize = 16 << 10;

    /// Sends as much as the pacer allows over a link of that rate and round trip for that time. Returns two values for the last half of the
    /// time: the longest time that a byte stood in the link's queue, and the share of the link's rate that was used.
    fn drive(rate_bytes_per_s: u64, round_trip: Duration, span: Duration) -> (Duration, f64) {
        let mut now = Timestamp::default();
        let mut pacer = Pacer::new(now);
        let mut link_free = now;
        let mut acknowledgements: VecDeque<(Timestamp, u64)> = VecDeque::new();
        let mut sequence = 0;
        let mut longest = Duration::ZERO;
        let mut used = 0;
        let end = now + span;
        let half = now + span / 2;
        while now < end {
            while pacer.admits(now, sequence + 1, FRAME) {
                sequence += 1;
                let starts = link_free.max(now);
                if now > half {
                    longest = longest.max(starts.since(now));
                    used += FRAME as u64;
                }
                link_free = starts + Duration::from_micros(FRAME as u64 * 1_000_000 / rate_bytes_per_s);
                acknowledgements.push_back((link_free + round_trip, sequence));
            }
            let (at, seen) = acknowledgements.pop_front().unwrap();
            now = at;
            pacer.on_acknowledged(now, seen);
        }
        (longest, used as f64 / (rate_bytes_per_s as f64 * span.as_secs_f64() / 2.0))
    }

    #[test]
    fn links_of_any_rate_and_length_are_kept_busy_with_short_queues() {
        for (rate_bytes_per_s, round_trip_ms, seconds, most_queue_ms, least_share) in [
            (1 << 20, 40, 20, 120, 0.9),
            (40 << 20, 100, 20, 120, 0.9),
            // The smallest window is half a second of this link.
            (64 << 10, 300, 60, 800, 0.8),
        ] {
            let (queue, share) =
                drive(rate_bytes_per_s, Duration::from_millis(round_trip_ms), Duration::from_secs(seconds));
            assert!(queue < Duration::from_millis(most_queue_ms), "{rate_bytes_per_s} bytes/s: {queue:?}");
            assert!(share > least_share, "{rate_bytes_per_s} bytes/s: {share}");
        }
    }
}
