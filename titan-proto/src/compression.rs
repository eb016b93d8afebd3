//! Compression of data, and of a session's frames, on links that are slower than the compressor.
//!
//! The output of one [`Session::poll_transmit`](crate::session::Session::poll_transmit) call is deflated as a whole,
//! and sent as the payload of one compressed frame. Each such frame stands alone, so the sender can start and stop
//! compressing at any time. The receiver's [`FrameDecoder`](crate::frame::FrameDecoder) yields the original frames.

use std::io::{Read, Write};
use std::time::Duration;

use flate2::Compression;
use flate2::write::DeflateEncoder;

use crate::time::Timestamp;

/// Shorter writes are not worth a call to the compressor.
const MIN_INPUT_BYTES: usize = 4 << 10;
/// Maximum length of the frames inside a compressed frame.
pub const MAX_INFLATED_BYTES: usize = 512 << 10;
const LEVEL: Compression = Compression::new(3);
/// Maximum number of writes that are sent as they are after an incompressible one.
const MAX_SKIPPED_WRITES: u32 = 15;

/// A link below this rate is slow enough that compression speeds it up, using a fraction of one core.
pub const SLOW_LINK_BYTES_PER_S: u64 = 16_000_000;
/// After queued data has waited for the link, the link counts as saturated for this many times as long. A full window
/// would be no evidence: a sender that is busy compressing reads its acknowledgments late, and a link with a small
/// buffer blocks the writes first.
const SATURATION_PER_WAIT: u32 = 20;
/// The first milliseconds of waiting do not count, because the pacer needs them to measure a fast link.
const MIN_SATURATION_LIFETIME: Duration = Duration::from_millis(100);
const MAX_SATURATION_LIFETIME: Duration = Duration::from_secs(2);

/// Data that is delayed by this much has found a queue on the link.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(5);
/// A queue shows the link's rate once it has lasted for this long and for this many acknowledgments. A receiver that
/// was briefly busy delays only one or two.
const MIN_QUEUE_LIFETIME: Duration = Duration::from_millis(20);
const MIN_QUEUE_ACK_COUNT: u64 = 4;
/// This much data is compressed after a queue has shown that the link is slow. Compression may remove the queue, so the
/// link is then measured again.
const SLOW_LINK_BUDGET_BYTES: usize = 16 << 20;
/// That budget applies only while less than this is queued in the sender. If a busy receiver has made a fast link seem
/// slow, the compressor thus cannot become the bottleneck.
const MAX_BUDGET_BACKLOG_BYTES: u64 = 512 << 10;

/// Compresses `data`. Returns `None` if that would save little.
pub fn deflate(data: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), LEVEL);
    let deflated = encoder.write_all(data).and_then(|()| encoder.finish()).ok()?;
    (deflated.len() <= data.len() - data.len() / 16).then_some(deflated)
}

/// Reverses [`deflate`]. Returns `None` if the input is damaged, or inflates to more than [`MAX_INFLATED_BYTES`].
pub fn inflate(deflated: &[u8]) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    let mut decoder = flate2::bufread::DeflateDecoder::new(deflated).take(MAX_INFLATED_BYTES as u64 + 1);
    (decoder.read_to_end(&mut data).ok()? <= MAX_INFLATED_BYTES).then_some(data)
}

/// Chooses the writes that are worth compressing: those that would wait for a slow link. The longer the data has been
/// incompressible, the fewer it tries.
///
/// A file is queued all at once, so it waits in the sender. The output of a running task arrives gradually, and the
/// pacer passes it on at once, so it waits in the link's queue. Either shows that the link is the bottleneck.
#[derive(Debug, Default)]
pub(crate) struct CompressionPolicy {
    /// From when on the queued data waits for the link, if there is any.
    waiting_since: Option<Timestamp>,
    saturated_until: Timestamp,
    link_queue: Option<LinkQueue>,
    /// The unused part of [`SLOW_LINK_BUDGET_BYTES`].
    budget_bytes: usize,
    /// Number of writes that were skipped before the last attempt.
    gap: u32,
    writes_until_attempt: u32,
}

/// What the link has delivered since its queue was last empty.
#[derive(Debug)]
struct LinkQueue {
    since: Timestamp,
    ack_count: u64,
    delivered_bytes: u64,
}

impl CompressionPolicy {
    /// Records an acknowledgment for `link_bytes`, the last of which spent `queue_delay` in the link's queue.
    pub(crate) fn on_delivered(&mut self, now: Timestamp, link_bytes: u64, queue_delay: Duration) {
        if queue_delay < MIN_QUEUE_DELAY {
            self.link_queue = None;
            return;
        }
        let Some(queue) = &mut self.link_queue else {
            self.link_queue = Some(LinkQueue { since: now, ack_count: 0, delivered_bytes: 0 });
            return;
        };
        queue.ack_count += 1;
        queue.delivered_bytes += link_bytes;
        let lifetime = now.since(queue.since);
        if lifetime >= MIN_QUEUE_LIFETIME && queue.ack_count >= MIN_QUEUE_ACK_COUNT {
            let is_slow = (queue.delivered_bytes as f64) < SLOW_LINK_BYTES_PER_S as f64 * lifetime.as_secs_f64();
            self.budget_bytes = if is_slow { SLOW_LINK_BUDGET_BYTES } else { 0 };
        }
    }

    /// Records that the sender leaves data queued while it writes `write_bytes`, which may be 0. The time that a fast link
    /// needs for them does not count as waiting.
    pub(crate) fn start_wait(&mut self, now: Timestamp, write_bytes: usize) {
        self.waiting_since = Some(now + Duration::from_micros(write_bytes as u64 * 1_000_000 / SLOW_LINK_BYTES_PER_S));
    }

    /// Records that the sender is ready to write again.
    pub(crate) fn end_wait(&mut self, now: Timestamp) {
        if let Some(waiting_since) = self.waiting_since.take() {
            let lifetime = self.saturated_until.since(now) + now.since(waiting_since) * SATURATION_PER_WAIT;
            self.saturated_until = now + lifetime.min(MAX_SATURATION_LIFETIME);
        }
    }

    pub(crate) fn poll_attempt(
        &mut self,
        now: Timestamp,
        write_bytes: usize,
        queued_bytes: u64,
        link_bytes_per_s: Option<f64>,
    ) -> bool {
        let is_slow = link_bytes_per_s.is_some_and(|bytes_per_s| bytes_per_s < SLOW_LINK_BYTES_PER_S as f64);
        let is_saturated = self.saturated_until.since(now) > MIN_SATURATION_LIFETIME;
        let has_budget = self.budget_bytes > 0 && queued_bytes < MAX_BUDGET_BACKLOG_BYTES;
        let is_link_the_bottleneck = (is_slow && is_saturated) || has_budget;
        self.budget_bytes = self.budget_bytes.saturating_sub(write_bytes);
        if !is_link_the_bottleneck || !(MIN_INPUT_BYTES..=MAX_INFLATED_BYTES).contains(&write_bytes) {
            return false;
        }
        let is_due = self.writes_until_attempt == 0;
        self.writes_until_attempt = self.writes_until_attempt.saturating_sub(1);
        is_due
    }

    pub(crate) fn on_attempt(&mut self, has_saved_bytes: bool) {
        self.gap = if has_saved_bytes { 0 } else { (2 * self.gap + 1).min(MAX_SKIPPED_WRITES) };
        self.writes_until_attempt = self.gap;
    }
}
