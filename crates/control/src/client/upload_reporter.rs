//! Reports the progress of a handover's uploads to the user, and publishes it for `titan status`.

use std::path::Path;
use std::time::{Duration, Instant};

use titan_proto::message::TransferSample;
use titan_store::transfer_progress::{HandoverUploadFile, TransferMeter, TransferProgress};

/// Upload size above which the upload is reported.
const REPORT_THRESHOLD_BYTES: u64 = 1 << 20;
/// The interval between reports to the user doubles within this range.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(2);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the progress is published for other processes.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct UploadReporter {
    meter: TransferMeter,
    file: Option<HandoverUploadFile>,
    is_large: bool,
    next_publish_at: Instant,
    next_report_at: Instant,
    report_interval: Duration,
}

impl UploadReporter {
    /// `batch_dir` is `None` if the upload belongs to no batch.
    pub(super) fn new(now: Instant, batch_dir: Option<&Path>) -> Self {
        Self {
            meter: TransferMeter::new(now),
            file: batch_dir.map(HandoverUploadFile::new),
            is_large: false,
            next_publish_at: now,
            next_report_at: now,
            report_interval: MIN_REPORT_INTERVAL,
        }
    }

    /// Counts a sample. Returns the progress if it is time to show it to the user.
    pub(super) fn add(&mut self, now: Instant, sample: TransferSample) -> Option<TransferProgress> {
        self.meter.add(now, sample.transferred_bytes);
        let progress = self.meter.progress(now, sample.remaining_bytes);
        let is_rest_large = sample.remaining_bytes > REPORT_THRESHOLD_BYTES;
        self.is_large |= is_rest_large;
        if self.is_large
            && now >= self.next_publish_at
            && let Some(file) = self.file.as_ref()
        {
            file.write(progress);
            self.next_publish_at = now + PUBLISH_INTERVAL;
        }
        if !is_rest_large || now < self.next_report_at {
            return None;
        }
        self.next_report_at = now + self.report_interval;
        self.report_interval = MAX_REPORT_INTERVAL.min(2 * self.report_interval);
        Some(progress)
    }

    /// Returns the duration of the upload, if it was large enough to be reported.
    pub(super) fn finish(self, now: Instant) -> Option<Duration> {
        self.is_large.then(|| self.meter.elapsed(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_upload_is_reported_and_at_growing_intervals() {
        let report_times = |remaining_bytes| {
            let start = Instant::now();
            let mut reporter = UploadReporter::new(start, None);
            let sample = TransferSample { transferred_bytes: 1, remaining_bytes };
            Vec::from_iter((0..100).filter(|time| reporter.add(start + Duration::from_secs(*time), sample).is_some()))
        };
        assert!(report_times(REPORT_THRESHOLD_BYTES).is_empty());
        assert_eq!(report_times(REPORT_THRESHOLD_BYTES + 1), [0, 2, 6, 14, 30, 60, 90]);
    }
}
