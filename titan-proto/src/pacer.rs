//! Congestion control for bulk data, such as file contents and task output.
//!
//! The *window* limits how many bytes may be in flight (sent, but not yet acknowledged). Its size is the delivery rate
//! × (round-trip time + 50 ms). A slow link therefore buffers only about 50 ms of bulk data, and control messages are
//! not stuck behind a long queue.
//!
//! The delivery rate is sampled as in BBR (Cardwell et al., "BBR: Congestion-Based Congestion Control", 2016): the
//! bytes delivered between sending a frame and receiving its acknowledgment, divided by that interval.
//! All sizes are those on the link, after any compression.

use std::collections::VecDeque;
use std::time::Duration;

use crate::time::Timestamp;

/// Queuing delay that the window allows on top of the round-trip time.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(50);
/// Minimum window size. Measuring a rate requires at least two bulk frames in flight.
pub const MIN_WINDOW_BYTES: u64 = 32 << 10;
/// Maximum window size, which bounds the memory used by unacknowledged data.
pub const MAX_WINDOW_BYTES: u64 = 8 << 20;
/// Window size before the first rate sample.
const INITIAL_WINDOW_BYTES: u64 = 64 << 10;
/// How long the lowest measured round-trip time stays valid. It expires because network routes can change.
const MIN_RTT_LIFETIME: Duration = Duration::from_secs(10);

/// A link below this rate is slow enough that compression speeds it up, using a fraction of one core.
pub const SLOW_LINK_BYTES_PER_S: u64 = 16_000_000;
/// After queued data has waited for the link, the link counts as saturated for this many times as long. A full window
/// would be no evidence: a sender that is busy compressing reads its acknowledgments late, and a link with a small
/// buffer blocks the writes first.
const SATURATION_PER_WAIT: u32 = 20;
const MAX_SATURATION_LIFETIME: Duration = Duration::from_secs(2);

/// Estimates a connection's delivery rate and round-trip time, and limits the bytes in flight accordingly.
#[derive(Debug)]
pub struct Pacer {
    in_flight: VecDeque<InFlightFrame>,
    in_flight_bytes: u64,
    /// Total number of bytes that the peer has acknowledged.
    delivered_bytes: u64,
    /// Time of the last acknowledgment, or of the first send after an idle period.
    last_delivery_at: Timestamp,
    rate_bytes_per_s: u64,
    /// The lowest recent round-trip time, and when it was measured.
    min_rtt_sample: Option<(Duration, Timestamp)>,
    window_bytes: u64,
    /// From when on the queued data waits for the link, if there is any.
    waiting_since: Option<Timestamp>,
    saturated_until: Timestamp,
}

#[derive(Debug)]
struct InFlightFrame {
    sequence: u64,
    size_bytes: u64,
    sent_at: Timestamp,
    /// The pacer's `delivered_bytes` when this frame was sent.
    prior_delivered_bytes: u64,
    /// The pacer's `last_delivery_at` when this frame was sent.
    prior_delivery_at: Timestamp,
    /// Whether the link was saturated, or more than half of the window in use, when this frame was sent.
    is_link_limited: bool,
}

impl Pacer {
    /// Creates a pacer for a connection that was established at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            delivered_bytes: 0,
            last_delivery_at: now,
            rate_bytes_per_s: 0,
            min_rtt_sample: None,
            window_bytes: INITIAL_WINDOW_BYTES,
            waiting_since: None,
            saturated_until: now,
        }
    }

    /// Records a bulk frame as sent if the window allows it. Returns false if the frame has to wait.
    pub fn try_send(&mut self, now: Timestamp, sequence: u64, size_bytes: usize) -> bool {
        if !self.in_flight.is_empty() && self.in_flight_bytes + size_bytes as u64 > self.window_bytes {
            return false;
        }
        if self.in_flight.is_empty() {
            self.last_delivery_at = now;
        }
        self.in_flight_bytes += size_bytes as u64;
        self.in_flight.push_back(InFlightFrame {
            sequence,
            size_bytes: size_bytes as u64,
            sent_at: now,
            prior_delivered_bytes: self.delivered_bytes,
            prior_delivery_at: self.last_delivery_at,
            is_link_limited: self.in_flight_bytes * 2 > self.window_bytes || now < self.saturated_until,
        });
        true
    }

    /// Scales the sizes of the frames from `first_sequence` onward by `compressed_bytes / original_bytes`.
    pub fn on_compressed(&mut self, first_sequence: u64, original_bytes: usize, compressed_bytes: usize) {
        for frame in self.in_flight.iter_mut().rev().take_while(|frame| frame.sequence >= first_sequence) {
            let size_bytes = frame.size_bytes * compressed_bytes as u64 / original_bytes as u64;
            self.in_flight_bytes = self.in_flight_bytes - frame.size_bytes + size_bytes;
            frame.size_bytes = size_bytes;
        }
    }

    /// Records that the sender leaves data queued while it writes `write_bytes`, which may be 0. The time that a fast link
    /// needs for them does not count as waiting.
    pub fn start_wait(&mut self, now: Timestamp, write_bytes: usize) {
        self.waiting_since = Some(now + Duration::from_micros(write_bytes as u64 * 1_000_000 / SLOW_LINK_BYTES_PER_S));
    }

    /// Returns true if the link is slow, and the sender has recently spent time waiting for it.
    pub fn is_slow_and_saturated(&self, now: Timestamp) -> bool {
        (1..SLOW_LINK_BYTES_PER_S).contains(&self.rate_bytes_per_s) && now < self.saturated_until
    }

    /// Records that the sender is ready to write again.
    pub fn end_wait(&mut self, now: Timestamp) {
        if let Some(waiting_since) = self.waiting_since.take() {
            let lifetime = self.saturated_until.since(now) + now.since(waiting_since) * SATURATION_PER_WAIT;
            self.saturated_until = now + lifetime.min(MAX_SATURATION_LIFETIME);
        }
    }

    /// Records that the peer has received all frames up to `sequence`. Returns the number of newly delivered bytes.
    pub fn on_acknowledged(&mut self, now: Timestamp, sequence: u64) -> u64 {
        let prior_delivered_bytes = self.delivered_bytes;
        let mut newest_acked = None;
        while let Some(frame) = self.in_flight.pop_front_if(|frame| frame.sequence <= sequence) {
            self.in_flight_bytes -= frame.size_bytes;
            self.delivered_bytes += frame.size_bytes;
            newest_acked = Some(frame);
        }
        let acked_bytes = self.delivered_bytes - prior_delivered_bytes;
        if let Some(frame) = newest_acked {
            self.last_delivery_at = now;
            // Grow no faster than TCP's slow start. A link may pass a short burst far above its sustained rate.
            let max_window_bytes = self.window_bytes + acked_bytes;
            self.update_window(now, &frame);
            self.window_bytes = self.window_bytes.min(max_window_bytes);
        }
        acked_bytes
    }

    /// Updates the round-trip time, the delivery rate and the window from `frame`, which has just been acknowledged.
    fn update_window(&mut self, now: Timestamp, frame: &InFlightFrame) {
        let rtt = now.since(frame.sent_at);
        match self.min_rtt_sample {
            Some((min_rtt, measured_at)) if rtt > min_rtt && now.since(measured_at) < MIN_RTT_LIFETIME => {}
            _ => self.min_rtt_sample = Some((rtt, now)),
        }
        let interval_us = now.since(frame.prior_delivery_at).as_micros().max(1);
        let interval_bytes = u128::from(self.delivered_bytes - frame.prior_delivered_bytes);
        let rate_sample = u64::try_from(interval_bytes * 1_000_000 / interval_us).unwrap_or(u64::MAX);
        if rate_sample > self.rate_bytes_per_s {
            self.rate_bytes_per_s = rate_sample;
        } else if frame.is_link_limited {
            // Lower the rate gradually, and only if the link was well used: a sample from a mostly idle link
            // underestimates its capacity.
            self.rate_bytes_per_s -= (self.rate_bytes_per_s - rate_sample) / 8;
        }
        let target_delay = self.min_rtt() + TARGET_QUEUE_DELAY;
        let window_bytes = u128::from(self.rate_bytes_per_s) * target_delay.as_micros() / 1_000_000;
        self.window_bytes = u64::try_from(window_bytes).unwrap_or(u64::MAX).clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }

    /// Returns the lowest recent round-trip time, or zero before the first sample.
    fn min_rtt(&self) -> Duration {
        self.min_rtt_sample.map_or(Duration::ZERO, |(min_rtt, _)| min_rtt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME_BYTES: usize = 16 << 10;

    /// Sends as fast as the pacer allows over a simulated link.
    ///
    /// Returns the maximum queuing delay and the link utilization, both measured over the second half of `duration`.
    fn simulate_link(rate_bytes_per_s: u64, rtt: Duration, duration: Duration) -> (Duration, f64) {
        let mut now = Timestamp::default();
        let mut pacer = Pacer::new(now);
        let mut link_idle_at = now;
        let mut pending_acks: VecDeque<(Timestamp, u64)> = VecDeque::new();
        let mut sequence = 0;
        let mut max_queue_delay = Duration::ZERO;
        let mut sent_bytes = 0;
        let end = now + duration;
        let warmup_end = now + duration / 2;
        while now < end {
            while pacer.try_send(now, sequence + 1, FRAME_BYTES) {
                sequence += 1;
                let transmit_at = link_idle_at.max(now);
                if now > warmup_end {
                    max_queue_delay = max_queue_delay.max(transmit_at.since(now));
                    sent_bytes += FRAME_BYTES as u64;
                }
                link_idle_at = transmit_at + Duration::from_micros(FRAME_BYTES as u64 * 1_000_000 / rate_bytes_per_s);
                pending_acks.push_back((link_idle_at + rtt, sequence));
            }
            let (acked_at, acked_sequence) = pending_acks.pop_front().unwrap();
            now = acked_at;
            pacer.on_acknowledged(now, acked_sequence);
        }
        (max_queue_delay, sent_bytes as f64 / (rate_bytes_per_s as f64 * duration.as_secs_f64() / 2.0))
    }

    #[test]
    fn pacer_saturates_link_with_short_queue_delay() {
        for (rate_bytes_per_s, rtt_ms, duration_s, max_queue_delay_ms, min_utilization) in [
            (1 << 20, 40, 20, 120, 0.9),
            (40 << 20, 100, 20, 120, 0.9),
            // At this rate, even the minimum window takes half a second to transmit.
            (64 << 10, 300, 60, 800, 0.8),
        ] {
            let (queue_delay, utilization) =
                simulate_link(rate_bytes_per_s, Duration::from_millis(rtt_ms), Duration::from_secs(duration_s));
            assert!(
                queue_delay < Duration::from_millis(max_queue_delay_ms),
                "{rate_bytes_per_s} bytes/s: {queue_delay:?}"
            );
            assert!(utilization > min_utilization, "{rate_bytes_per_s} bytes/s: {utilization}");
        }
    }
}
