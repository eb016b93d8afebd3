//! The tasks that prefer the host that has their inputs, and how long each may wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use titan_proto::id::{JobId, TaskId};
use titan_proto::message::ResultSummary;
use titan_proto::time::Timestamp;

use crate::event::{CachedBytes, HostId};

/// A smaller transfer is neither worth moving a task, nor long enough to measure the rate.
pub(crate) const MIN_TRANSFER_BYTES: u64 = 128 << 10;
/// The transfer rate until one has been measured: 100 Mbit/s.
const INITIAL_BYTES_PER_S: u64 = 12_500_000;
/// Limits the effect of a result that was delayed by an outage: 1 Mbit/s.
const MIN_BYTES_PER_S: u64 = 125_000;
/// Each result reduces the weight of the earlier ones by `1 / DECAY_DIVISOR`.
const DECAY_DIVISOR: u32 = 16;
const LAST_TASK: TaskId = TaskId { job: JobId(u32::MAX), index: u32::MAX };

/// The preferences of tasks that have not started. `deadlines` holds exactly the deadlines of `preferences`.
#[derive(Debug, Default)]
pub(crate) struct LocalityTable {
    preferences: BTreeMap<TaskId, HostPreference>,
    deadlines: BTreeSet<(Timestamp, TaskId)>,
    rate: TransferRate,
}

/// Where a task's inputs are, and since when it has waited for the best host.
#[derive(Debug)]
pub(crate) struct HostPreference {
    pub(crate) best_host: HostId,
    cached_bytes: CachedBytes,
    since: Timestamp,
    bytes_per_s: u64,
}

/// The recent rate of results from all hosts together, because they may share one link.
#[derive(Debug, Default)]
struct TransferRate {
    bytes: u64,
    /// The time during which any of these results was being transferred.
    busy_time: Duration,
    last_result_at: Timestamp,
}

impl HostPreference {
    /// Returns how many more bytes must be sent to `host` than to the best host, or 0 if the difference is negligible.
    pub(crate) fn extra_bytes(&self, host: HostId) -> u64 {
        self.shortfall(self.cached_bytes.get(&host).copied().unwrap_or(0))
    }

    /// Returns when the task has waited for as long as the transfer to `host` would take.
    pub(crate) fn deadline(&self, host: HostId) -> Timestamp {
        self.deadline_for(self.extra_bytes(host))
    }

    fn shortfall(&self, cached_bytes: u64) -> u64 {
        let bytes = self.cached_bytes[&self.best_host].saturating_sub(cached_bytes);
        if bytes < MIN_TRANSFER_BYTES { 0 } else { bytes }
    }

    fn deadline_for(&self, extra_bytes: u64) -> Timestamp {
        self.since + Duration::from_millis(extra_bytes.saturating_mul(1_000) / self.bytes_per_s)
    }

    /// Returns the deadlines of all hosts, including those that have none of the inputs.
    fn deadlines(&self) -> impl Iterator<Item = Timestamp> {
        self.cached_bytes.values().chain([&0]).map(|bytes| self.deadline_for(self.shortfall(*bytes)))
    }
}

impl LocalityTable {
    pub(crate) fn get(&self, task: TaskId) -> Option<&HostPreference> {
        self.preferences.get(&task)
    }

    pub(crate) fn len(&self) -> usize {
        self.preferences.len()
    }

    /// Makes a task prefer `best_host`, which must be in `cached_bytes`.
    pub(crate) fn insert(&mut self, task: TaskId, best_host: HostId, cached_bytes: CachedBytes, now: Timestamp) {
        self.remove(task);
        let preference = HostPreference { best_host, cached_bytes, since: now, bytes_per_s: self.rate.bytes_per_s() };
        self.deadlines.extend(preference.deadlines().map(|deadline| (deadline, task)));
        self.preferences.insert(task, preference);
    }

    pub(crate) fn remove(&mut self, task: TaskId) {
        if let Some(preference) = self.preferences.remove(&task) {
            for deadline in preference.deadlines() {
                self.deadlines.remove(&(deadline, task));
            }
        }
    }

    /// Returns the next time after `now` at which a task accepts another host.
    pub(crate) fn next_deadline(&self, now: Timestamp) -> Option<Timestamp> {
        let mut later = self.deadlines.range((Bound::Excluded((now, LAST_TASK)), Bound::Unbounded));
        later.next().map(|(deadline, _)| *deadline)
    }

    /// Updates the transfer rate with a result that has just arrived. Its transfer started when its attempt exited.
    pub(crate) fn record_result(&mut self, summary: &ResultSummary, started_at: Timestamp, now: Timestamp) {
        if summary.size_bytes < MIN_TRANSFER_BYTES {
            return;
        }
        let TransferRate { bytes, busy_time, last_result_at } = self.rate;
        let transfer_time = now.since(started_at).saturating_sub(Duration::from_micros(summary.run_time_us));
        self.rate = TransferRate {
            bytes: (bytes - bytes / u64::from(DECAY_DIVISOR)).saturating_add(summary.size_bytes),
            // The time before the previous result arrived is already counted.
            busy_time: busy_time - busy_time / DECAY_DIVISOR + transfer_time.min(now.since(last_result_at)),
            last_result_at: now,
        };
    }
}

impl TransferRate {
    fn bytes_per_s(&self) -> u64 {
        let measured = u128::from(self.bytes).saturating_mul(1_000_000).checked_div(self.busy_time.as_micros());
        measured.map_or(INITIAL_BYTES_PER_S, |rate| u64::try_from(rate).unwrap_or(u64::MAX).max(MIN_BYTES_PER_S))
    }
}
