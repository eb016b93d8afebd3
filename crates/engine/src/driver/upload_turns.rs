//! Orders the large uploads to different hosts, so that some finish early instead of all finishing late.
//!
//! The hosts may share one slow link or each have their own, and only a measurement shows which. All uploads therefore
//! start at once. Their number is then halved for as long as the total rate holds, and doubled when it drops. After each
//! change, the uploads need a few round trips to speed up, so a rate that is still rising decides nothing.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use titan_manager::WorkerId;
use titan_platform::sync::lock;
use titan_proto::compression::SLOW_LINK_BYTES_PER_S;
use titan_proto::files::BlobId;
use titan_proto::time::Timestamp;
use tokio::sync::watch;

/// A rate is measured over this much time and data, or else over [`MAX_SAMPLE_TIME`].
const MIN_SAMPLE_TIME: Duration = Duration::from_millis(400);
const MIN_SAMPLE_BYTES: u64 = 512 << 10;
const MAX_SAMPLE_TIME: Duration = Duration::from_secs(3);
/// On a distant link, a sample also covers this many round trips.
const MIN_SAMPLE_ROUND_TRIPS: u32 = 4;
/// A rate is still rising if it exceeds the previous sample by this factor.
const RISING_FACTOR: f64 = 1.15;
/// The share of the best rate that fewer uploads must still reach.
const MIN_RATE_SHARE: f64 = 0.85;
/// After each drop in the rate, the next halving waits four times as long, within these limits.
const MIN_HOLD_TIME: Duration = Duration::from_secs(4);
const MAX_HOLD_TIME: Duration = Duration::from_secs(60);

/// The state of the uploads that all connections of a manager share.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedUploads {
    turns: Arc<Mutex<UploadTurns>>,
    /// Wakes the waiting connections.
    turn_changes: watch::Sender<()>,
    /// The large inputs that have been offered to any host.
    offered_inputs: Arc<Mutex<BTreeSet<BlobId>>>,
}

impl SharedUploads {
    /// Calls [`UploadTurns::request`].
    pub(super) fn request_turn(
        &self,
        now: Timestamp,
        worker: WorkerId,
        delivered_bytes: u64,
        round_trip: Duration,
    ) -> bool {
        let mut turns = lock(&self.turns);
        let previous_limit = turns.limit;
        let has_turn = turns.request(now, worker, delivered_bytes, round_trip);
        if turns.limit != previous_limit {
            self.turn_changes.send_replace(());
        }
        has_turn
    }

    /// Ends the worker's turn, or its wait for one.
    pub(super) fn end_turn(&self, worker: WorkerId) {
        lock(&self.turns).end(worker);
        self.turn_changes.send_replace(());
    }

    /// Returns a receiver that changes when another worker may have its turn.
    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.turn_changes.subscribe()
    }

    /// Records that an input is offered to a host. Returns true if it has been offered before.
    pub(super) fn record_offer(&self, input: BlobId) -> bool {
        !lock(&self.offered_inputs).insert(input)
    }
}

#[derive(Debug, Default)]
struct UploadTurns {
    /// The workers with a large upload, in the order of their turns.
    queue: VecDeque<WorkerId>,
    /// Maximum number of concurrent uploads, or `None` if all may proceed.
    limit: Option<usize>,
    sample_started_at: Timestamp,
    sample_bytes: u64,
    /// The rate of the last sample, or zero if the limit has changed since.
    previous_bytes_per_s: f64,
    best_bytes_per_s: f64,
    hold_time: Duration,
    next_halving_at: Timestamp,
}

impl UploadTurns {
    /// Queues the worker unless it is queued, and counts the bytes that it has received since the last call. Returns
    /// true if it is the worker's turn.
    fn request(&mut self, now: Timestamp, worker: WorkerId, delivered_bytes: u64, round_trip: Duration) -> bool {
        if self.queue.is_empty() {
            *self = Self { sample_started_at: now, ..Self::default() };
        }
        let position = self.queue.iter().position(|queued| *queued == worker).unwrap_or_else(|| {
            self.queue.push_back(worker);
            self.queue.len() - 1
        });
        self.sample_bytes += delivered_bytes;
        let sample_time = now.since(self.sample_started_at);
        let min_sample_time = MIN_SAMPLE_TIME.max(round_trip * MIN_SAMPLE_ROUND_TRIPS);
        if sample_time >= MAX_SAMPLE_TIME || (sample_time >= min_sample_time && self.sample_bytes >= MIN_SAMPLE_BYTES) {
            self.adjust_limit(now, self.sample_bytes as f64 / sample_time.as_secs_f64());
            (self.sample_started_at, self.sample_bytes) = (now, 0);
        }
        self.limit.is_none_or(|limit| position < limit)
    }

    fn end(&mut self, worker: WorkerId) {
        self.queue.retain(|queued| *queued != worker);
    }

    fn adjust_limit(&mut self, now: Timestamp, bytes_per_s: f64) {
        let limit = self.limit.filter(|limit| *limit < self.queue.len());
        self.best_bytes_per_s = if limit.is_some() { self.best_bytes_per_s.max(bytes_per_s) } else { bytes_per_s };
        let has_dropped = bytes_per_s <= MIN_RATE_SHARE * self.best_bytes_per_s;
        // Half of the uploads start at about half of the rate. Far less means that a host has stalled.
        let has_stalled = bytes_per_s < self.best_bytes_per_s / 8.0;
        let is_rising = !has_stalled && bytes_per_s > RISING_FACTOR * self.previous_bytes_per_s;
        self.previous_bytes_per_s = bytes_per_s;
        // Fewer uploads that already reach the best rate need no more time to prove it.
        if is_rising && (has_dropped || limit.is_none()) {
            return;
        }
        let previous_limit = self.limit;
        if has_dropped {
            self.limit = limit.map(|limit| 2 * limit);
            self.hold_time = (4 * self.hold_time).clamp(MIN_HOLD_TIME, MAX_HOLD_TIME);
            self.next_halving_at = now + self.hold_time;
        } else if now >= self.next_halving_at && bytes_per_s < SLOW_LINK_BYTES_PER_S as f64 {
            self.limit = Some(limit.unwrap_or(self.queue.len()).div_ceil(2));
        }
        if self.limit != previous_limit {
            self.previous_bytes_per_s = 0.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPLOAD_BYTES: u64 = 20_000_000;

    /// Uploads to hosts with the given rates, through a link with `shared_rate`. Returns the seconds after which each
    /// upload finishes, in ascending order. A host with a rate of 0 never finishes. An upload at most doubles its rate in
    /// each round trip.
    fn finish_times(shared_rate: u64, host_rates: &[u64], round_trip_ms: u64) -> Vec<f64> {
        const STEPS_PER_S: u64 = 100;
        const MIN_RATE: u64 = 100_000;
        let round_trip = Duration::from_millis(round_trip_ms);
        let growth_per_step = 2_f64.powf(1_000.0 / (STEPS_PER_S * round_trip_ms) as f64);
        let mut turns = UploadTurns::default();
        let mut hosts: Vec<_> =
            (0..).map(WorkerId).zip(host_rates).map(|(id, rate)| (id, *rate, 0, 0, MIN_RATE)).collect();
        let mut times = Vec::new();
        for step in 0..300 * STEPS_PER_S {
            let elapsed = Duration::from_millis(step * 1_000 / STEPS_PER_S);
            let now = Timestamp::default() + elapsed;
            let mut active = Vec::new();
            for (worker, rate, total, delivered, speed) in &mut hosts {
                let has_turn = turns.request(now, *worker, std::mem::take(delivered), round_trip);
                if has_turn && *rate > 0 {
                    active.push((*rate, total, delivered, speed));
                }
            }
            let fair_rate = shared_rate / active.len().max(1) as u64;
            for (rate, total, delivered, speed) in active {
                *speed = rate.min(fair_rate).min((*speed as f64 * growth_per_step) as u64);
                *delivered = *speed / STEPS_PER_S;
                *total += *delivered;
            }
            for (worker, ..) in hosts.extract_if(.., |(_, _, total, ..)| *total >= UPLOAD_BYTES) {
                turns.end(worker);
                times.push(elapsed.as_secs_f64());
            }
        }
        times
    }

    #[test]
    fn uploads_over_shared_link_finish_one_after_another() {
        let times = finish_times(2_500_000, &[u64::MAX; 8], 1);
        assert!(times[0] < 9.5 && times[1] < 17.5 && times[7] < 65.0, "{times:?}");
    }

    #[test]
    fn slow_start_on_distant_link_is_not_mistaken_for_separate_links() {
        let times = finish_times(2_500_000, &[u64::MAX; 4], 200);
        assert!(times[0] < 12.0 && times[3] < 37.0, "{times:?}");
    }

    #[test]
    fn uploads_over_separate_links_stay_concurrent() {
        for (round_trip_ms, max_time) in [(1, 43.0), (200, 47.0)] {
            let times = finish_times(u64::MAX, &[500_000; 8], round_trip_ms);
            assert!(times[7] < max_time, "{times:?}");
        }
    }

    #[test]
    fn stalled_host_does_not_block_others() {
        let times = finish_times(2_500_000, &[0, u64::MAX, u64::MAX], 1);
        assert!(times[1] < 30.0, "{times:?}");
    }
}
