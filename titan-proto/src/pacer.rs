//! Congestion control for bulk data, such as file contents and task output.
//!
//! The pacer keeps the link busy and its queue short, so that control messages are not stuck behind bulk data. It
//! models the link as a queue that empties at a known rate. Each acknowledgment reports when a frame arrived. That gives
//! the delay in the queue (`queue_delay`) and the rate (`capacity`), from which the pacer predicts when the link will
//! have sent all later frames too. It sends more when that moment is about 40 ms away.
//!
//! The delay is measured against that of an empty queue, so the pacer lets the queue *drain* every ten seconds.
//! Connections that share a link see it empty together, and from then on they drain at the same time.
//!
//! The rate is sampled as in BBR (Cardwell et al., "BBR: Congestion-Based Congestion Control", 2016), but on the
//! receiver's clock. All sizes are those on the link, after any compression.

mod capacity;
mod queue_delay;

use std::collections::VecDeque;
use std::time::Duration;

use crate::time::Timestamp;
use capacity::{LinkCapacity, LinkSample};
use queue_delay::QueueDelay;

/// A write starts when the predicted queue is shorter than this.
const REFILL_QUEUE_DELAY: Duration = Duration::from_millis(40);
/// The same during a drain. A shorter queue would run empty between two ticks of a timer.
const DRAIN_QUEUE_DELAY: Duration = Duration::from_millis(5);
/// A write may extend the queue by this much, because large writes cost less CPU time and compress better.
const WRITE_QUEUE_DELAY: Duration = Duration::from_millis(15);
/// The queue may also hold this much. It is more time for a slower connection, so the shares of a link converge.
const FAIRNESS_BYTES: u64 = 4 << 10;

/// The *window* limits the bytes in flight, in case the acknowledgments stop. It has this size before the first sample.
const MIN_WINDOW_BYTES: u64 = 33 << 10;
/// Maximum window size, which bounds the memory used by unacknowledged data.
pub const MAX_WINDOW_BYTES: u64 = 8 << 20;
/// The window covers a round trip and this much more time.
const WINDOW_MARGIN: Duration = Duration::from_millis(100);
/// Less data than this measures only the latency.
const MIN_SAMPLE_BYTES: u64 = 16 << 10;
/// Limits on the time that a rate sample covers, which keep the rate finite whatever the peer reports.
const MIN_SAMPLE_TIME: Duration = Duration::from_micros(100);
const MAX_SAMPLE_TIME: Duration = Duration::from_secs(60);

/// The queue is drained after it has not been empty for this long, or for this many round trips if they take longer.
const DRAIN_INTERVAL: Duration = Duration::from_secs(10);
const MIN_ROUND_TRIPS_PER_DRAIN: u32 = 8;
/// How long the queue stays short after a drain's pause, so that other connections can measure it too.
const DRAIN_HOLD_TIME: Duration = Duration::from_millis(400);
/// A shorter round trip cannot hide a queue that matters.
const MIN_RTT_FOR_FIRST_DRAIN: Duration = Duration::from_millis(10);

/// Decides when a connection may send bulk frames.
#[derive(Debug)]
pub struct Pacer {
    in_flight: VecDeque<InFlightFrame>,
    in_flight_bytes: u64,
    window_bytes: u64,
    /// The start of the next rate sample.
    delivery: DeliveryMark,
    /// The link is not fully used until more than this many bytes have been delivered.
    underused_until_bytes: u64,
    queue_delay: QueueDelay,
    last_queue_delay: Duration,
    capacity: LinkCapacity,
    min_rtt: Duration,
    /// When the link had sent the last acknowledged frame.
    acked_departure: Timestamp,
    /// When the link is predicted to have sent all frames in flight.
    link_idle_at: Timestamp,
    last_drain: Option<Drain>,
}

#[derive(Debug)]
struct InFlightFrame {
    sequence: u64,
    size_bytes: u64,
    sent_at: Timestamp,
    /// The pacer's `delivery` when this frame was sent.
    prior_delivery: DeliveryMark,
    is_link_limited: bool,
}

/// The total number of bytes that the peer had received at some time.
#[derive(Debug, Clone, Copy)]
struct DeliveryMark {
    bytes: u64,
    time: MarkTime,
}

#[derive(Debug, Clone, Copy)]
enum MarkTime {
    /// The last of the bytes arrived at this time on the peer's clock.
    Arrival(Timestamp),
    /// Sending restarted at this local time, after the link was idle.
    Restart(Timestamp),
}

#[derive(Debug, Clone, Copy)]
struct Drain {
    /// Nothing is sent before this time.
    paused_until: Timestamp,
    ends_at: Timestamp,
}

/// The answer to a request to send a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendPermission {
    /// The frame counts as sent.
    Granted,
    /// Ask again at this time, or after an acknowledgment.
    WaitUntil(Timestamp),
    /// Ask again after an acknowledgment.
    WaitForAck,
}

impl Pacer {
    /// Creates a pacer for a connection that was established at `now`.
    pub fn new(now: Timestamp) -> Self {
        Self {
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            window_bytes: MIN_WINDOW_BYTES,
            delivery: DeliveryMark { bytes: 0, time: MarkTime::Restart(now) },
            underused_until_bytes: 0,
            queue_delay: QueueDelay::new(now),
            last_queue_delay: Duration::ZERO,
            capacity: LinkCapacity::new(now),
            min_rtt: Duration::MAX,
            acked_departure: now,
            link_idle_at: now,
            last_drain: None,
        }
    }

    /// Returns the delivery rate, or `None` if it has not been measured yet.
    pub fn bytes_per_s(&self) -> Option<f64> {
        self.capacity.bytes_per_s()
    }

    /// Returns how long the last acknowledged frame has waited in the link's queue.
    pub(crate) fn last_queue_delay(&self) -> Duration {
        self.last_queue_delay
    }

    /// Records a bulk frame as sent, unless it has to wait.
    pub fn try_send(&mut self, now: Timestamp, sequence: u64, size_bytes: usize) -> SendPermission {
        let size_bytes = size_bytes as u64;
        if self.in_flight_bytes + size_bytes > self.window_bytes {
            return SendPermission::WaitForAck;
        }
        let release_time = self.release_time(now);
        if now < release_time {
            return SendPermission::WaitUntil(release_time);
        }
        let is_link_limited = self.delivery.bytes > self.underused_until_bytes;
        if self.in_flight.is_empty() && !is_link_limited {
            self.delivery.time = MarkTime::Restart(now);
        }
        let prior_delivery = self.delivery;
        self.in_flight.push_back(InFlightFrame { sequence, size_bytes, sent_at: now, prior_delivery, is_link_limited });
        self.in_flight_bytes += size_bytes;
        self.link_idle_at = self.link_idle_at.max(now) + self.sending_time(size_bytes);
        if self.active_drain(now).is_some() {
            self.on_underused();
        }
        SendPermission::Granted
    }

    /// Returns the earliest time at which the next frame may be sent.
    fn release_time(&self, now: Timestamp) -> Timestamp {
        let continues_write = self.in_flight.back().is_some_and(|frame| frame.sent_at == now);
        let write_delay = if continues_write { WRITE_QUEUE_DELAY } else { Duration::ZERO };
        match self.active_drain(now) {
            Some(drain) if self.in_flight.is_empty() => drain.paused_until,
            Some(drain) => drain.paused_until.max(self.link_idle_at - DRAIN_QUEUE_DELAY),
            None if self.in_flight.is_empty() => now,
            None => self.link_idle_at - REFILL_QUEUE_DELAY - write_delay - self.sending_time(FAIRNESS_BYTES),
        }
    }

    fn active_drain(&self, now: Timestamp) -> Option<Drain> {
        self.last_drain.filter(|drain| now < drain.ends_at)
    }

    /// Returns how long `size_bytes` occupy the link, or zero if the rate is unknown.
    fn sending_time(&self, size_bytes: u64) -> Duration {
        let bytes_per_s = self.capacity.sending_bytes_per_s();
        bytes_per_s.map_or(Duration::ZERO, |bytes_per_s| Duration::from_secs_f64(size_bytes as f64 / bytes_per_s))
    }

    /// Records that the sender leaves capacity unused, so that the resulting low samples do not lower the rate.
    pub fn on_underused(&mut self) {
        self.underused_until_bytes = self.delivery.bytes + self.in_flight_bytes;
    }

    /// Scales the sizes of the frames from `first_sequence` onward by `compressed_bytes / original_bytes`.
    pub fn on_compressed(&mut self, first_sequence: u64, original_bytes: usize, compressed_bytes: usize) {
        for frame in self.in_flight.iter_mut().rev().take_while(|frame| frame.sequence >= first_sequence) {
            let size_bytes = frame.size_bytes * compressed_bytes as u64 / original_bytes as u64;
            self.in_flight_bytes = self.in_flight_bytes - frame.size_bytes + size_bytes;
            frame.size_bytes = size_bytes;
        }
        self.underused_until_bytes = self.underused_until_bytes.min(self.delivery.bytes + self.in_flight_bytes);
        self.predict_idle_time();
    }

    /// Records that the peer has received all frames up to `sequence`, and the last bulk frame among them at
    /// `arrived_at` on its own clock. Returns the number of newly delivered bytes.
    pub fn on_acknowledged(&mut self, now: Timestamp, sequence: u64, arrived_at: Timestamp) -> u64 {
        let mut acked_bytes = 0;
        let mut newest_acked = None;
        while let Some(frame) = self.in_flight.pop_front_if(|frame| frame.sequence <= sequence) {
            acked_bytes += frame.size_bytes;
            newest_acked = Some(frame);
        }
        let Some(frame) = newest_acked else { return 0 };
        self.in_flight_bytes -= acked_bytes;
        self.delivery = DeliveryMark { bytes: self.delivery.bytes + acked_bytes, time: MarkTime::Arrival(arrived_at) };

        let rtt = now.since(frame.sent_at);
        let queue_delay = self.queue_delay.add_sample(now, frame.sent_at, arrived_at).min(rtt);
        self.last_queue_delay = queue_delay;
        let path_rtt = rtt.saturating_sub(queue_delay);
        self.min_rtt = self.min_rtt.min(path_rtt);
        let sample_bytes = self.delivery.bytes - frame.prior_delivery.bytes;
        let is_large_enough = sample_bytes >= MIN_SAMPLE_BYTES || (frame.is_link_limited && sample_bytes > 0);
        // While all connections drain, each would measure more than its share of the link.
        let was_draining =
            self.last_drain.is_some_and(|drain| (drain.paused_until..drain.ends_at).contains(&frame.sent_at));
        if is_large_enough && !was_draining {
            let sample_time = match frame.prior_delivery.time {
                MarkTime::Arrival(prior_arrival) => arrived_at.since(prior_arrival),
                MarkTime::Restart(restarted_at) => now.since(restarted_at),
            };
            // A receiver that was busy reports many arrivals at once.
            let sample_time = sample_time.max(path_rtt / 2).clamp(MIN_SAMPLE_TIME, MAX_SAMPLE_TIME);
            let sample = LinkSample {
                sent_at: frame.sent_at,
                bytes_per_s: sample_bytes as f64 / sample_time.as_secs_f64(),
                new_share: acked_bytes as f64 / sample_bytes as f64,
                queue_delay,
                path_rtt,
                is_link_limited: frame.is_link_limited,
            };
            self.capacity.add_sample(now, &sample);
        }
        self.acked_departure = frame.sent_at + queue_delay + self.sending_time(frame.size_bytes);
        self.predict_idle_time();
        self.update_window(acked_bytes);
        if self.is_drain_due(now, rtt) {
            self.start_drain(now, rtt);
        }
        acked_bytes
    }

    fn predict_idle_time(&mut self) {
        let Some(bytes_per_s) = self.capacity.sending_bytes_per_s() else { return };
        self.link_idle_at = self.acked_departure;
        for frame in &self.in_flight {
            let sending_time = Duration::from_secs_f64(frame.size_bytes as f64 / bytes_per_s);
            self.link_idle_at = self.link_idle_at.max(frame.sent_at) + sending_time;
        }
    }

    fn update_window(&mut self, acked_bytes: u64) {
        let Some(bytes_per_s) = self.capacity.sending_bytes_per_s() else { return };
        let needed_bytes = (bytes_per_s * (self.capacity.path_rtt() + WINDOW_MARGIN).as_secs_f64()) as u64;
        // Grow no faster than TCP's slow start. A link may pass a short burst far above its sustained rate.
        let max_window_bytes = (self.window_bytes + acked_bytes).min(MAX_WINDOW_BYTES);
        self.window_bytes = needed_bytes.saturating_add(MIN_WINDOW_BYTES).min(max_window_bytes);
    }

    fn is_drain_due(&self, now: Timestamp, rtt: Duration) -> bool {
        // A connection that starts on a busy link has never seen it empty, so it drains as soon as it has its share.
        let has_just_started = self.last_drain.is_none() && !self.capacity.is_probing();
        let needs_first_drain = has_just_started && self.min_rtt >= MIN_RTT_FOR_FIRST_DRAIN;
        needs_first_drain || self.queue_delay.base_age(now) > DRAIN_INTERVAL.max(rtt * MIN_ROUND_TRIPS_PER_DRAIN)
    }

    fn start_drain(&mut self, now: Timestamp, rtt: Duration) {
        self.queue_delay.start_period(now);
        // The base may include a queue of other connections. That queue is part of the round trip, so a pause of half a
        // round trip removes much of it. On a nearby link, it costs nothing.
        let extra_pause = self.min_rtt / 2;
        let paused_until = self.link_idle_at.clamp(now, now + rtt) + extra_pause;
        self.last_drain = Some(Drain { paused_until, ends_at: paused_until + extra_pause + DRAIN_HOLD_TIME });
        self.on_underused();
    }
}
