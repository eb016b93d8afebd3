//! Tracks the large file transfers of a batch, from the reports of its agents and launchers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use titan_manager::HostId;
use titan_proto::message::{TransferReport, TransferSample};
use titan_store::transfer_progress::{TransferMeter, TransferProgress};

/// The transfers between the manager and all hosts.
#[derive(Debug, Clone, Default)]
pub struct TransferTally {
    inputs: DirectionTally,
    results: DirectionTally,
    /// For each host, the size of its inputs that another host also needs.
    repeated_input_bytes: BTreeMap<HostId, u64>,
    /// Since when there has been data to transfer in either direction. `None` while there is none.
    busy_since: Option<Instant>,
    past_busy_time: Duration,
}

/// What a series of samples measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TransferKey {
    FilesOf(HostId),
    Executables,
}

#[derive(Debug, Clone, Default)]
struct DirectionTally {
    remaining_bytes: BTreeMap<TransferKey, u64>,
    /// Covers the time since no host had anything left to transfer. `None` while that is so.
    meter: Option<TransferMeter>,
}

impl DirectionTally {
    fn add(&mut self, now: Instant, key: TransferKey, sample: TransferSample) {
        self.remaining_bytes.insert(key, sample.remaining_bytes);
        self.remaining_bytes.retain(|_, bytes| *bytes > 0);
        if self.remaining_bytes.is_empty() {
            self.meter = None;
        } else {
            self.meter.get_or_insert_with(|| TransferMeter::new(now)).add(now, sample.transferred_bytes);
        }
    }

    fn progress(&self, now: Instant) -> Option<TransferProgress> {
        let remaining_bytes = self.remaining_bytes.values().copied().fold(0, u64::saturating_add);
        Some(self.meter.as_ref()?.progress(now, remaining_bytes))
    }
}

impl TransferTally {
    pub(super) fn add(&mut self, now: Instant, host: HostId, report: TransferReport, repeated_input_bytes: u64) {
        self.inputs.add(now, TransferKey::FilesOf(host), report.inputs);
        self.results.add(now, TransferKey::FilesOf(host), report.results);
        self.repeated_input_bytes.insert(host, repeated_input_bytes);
        self.update_busy_time(now);
    }

    pub(super) fn add_executables(&mut self, now: Instant, sample: TransferSample) {
        self.inputs.add(now, TransferKey::Executables, sample);
        self.update_busy_time(now);
    }

    fn update_busy_time(&mut self, now: Instant) {
        self.past_busy_time = self.busy_time(now);
        self.busy_since = (self.inputs.meter.is_some() || self.results.meter.is_some()).then_some(now);
    }

    pub fn upload(&self, now: Instant) -> Option<TransferProgress> {
        self.inputs.progress(now)
    }

    pub fn is_uploading_executables(&self) -> bool {
        self.inputs.remaining_bytes.contains_key(&TransferKey::Executables)
    }

    pub fn download(&self, now: Instant) -> Option<TransferProgress> {
        self.results.progress(now)
    }

    /// Returns how long data has waited for the link, in either direction.
    pub(super) fn busy_time(&self, now: Instant) -> Duration {
        self.past_busy_time + self.busy_since.map_or(Duration::ZERO, |since| now - since)
    }

    /// Estimates the time that the current uploads will spend on inputs that another host has also been sent.
    pub fn repeated_upload_time(&self, now: Instant) -> Option<Duration> {
        let repeated_bytes = |(host, bytes): (&HostId, &u64)| {
            self.inputs
                .remaining_bytes
                .get(&TransferKey::FilesOf(*host))
                .map_or(0, |remaining_bytes| *bytes.min(remaining_bytes))
        };
        let bytes = self.repeated_input_bytes.iter().map(repeated_bytes).fold(0, u64::saturating_add);
        self.upload(now)?.time_for(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_of_all_hosts_add_up() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let report = |transferred_bytes, remaining_bytes| TransferReport {
            inputs: TransferSample { transferred_bytes, remaining_bytes },
            results: TransferSample::default(),
        };
        let mut tally = TransferTally::default();
        for second in 0..=4 {
            tally.add(at(second), HostId(0), report(if second == 0 { 0 } else { 10 }, 100 - 10 * second), 0);
            tally.add(at(second), HostId(1), report(0, 100), 70);
        }
        let expected = TransferProgress { bytes: 40, total_bytes: 200, bytes_per_s: 10, seconds_left: Some(16) };
        assert_eq!((tally.upload(at(4)), tally.download(at(4))), (Some(expected), None));
        assert_eq!(tally.repeated_upload_time(at(4)), Some(Duration::from_secs(7)));

        for host in [0, 1] {
            tally.add(at(5), HostId(host), TransferReport::default(), 0);
        }
        assert_eq!((tally.upload(at(9)), tally.busy_time(at(9))), (None, Duration::from_secs(5)));
    }

    #[test]
    fn busy_time_covers_both_directions_and_counts_their_overlap_once() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let sample = |remaining_bytes| TransferSample { transferred_bytes: 0, remaining_bytes };
        let mut tally = TransferTally::default();
        for (seconds, input_bytes, result_bytes) in [(0, 1, 0), (4, 1, 1), (5, 0, 1), (9, 0, 0), (20, 0, 1)] {
            let report = TransferReport { inputs: sample(input_bytes), results: sample(result_bytes) };
            tally.add(at(seconds), HostId(0), report, 0);
        }
        assert_eq!(tally.busy_time(at(21)), Duration::from_secs(10));
    }
}
