//! Reports the progress of large transfers to the manager, for display.

use std::sync::Arc;
use std::time::Duration;

use titan_proto::message::{TransferReport, TransferSample};
use titan_proto::time::Timestamp;

use crate::files::FetchProgress;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A transfer is first reported when this much of it remains.
const MIN_REMAINING_BYTES: u64 = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct TransferReporter {
    /// Updated by the fetch thread.
    pub(super) inputs: Arc<FetchProgress>,
    sampled_at: Timestamp,
    last_report: TransferReport,
}

impl TransferReporter {
    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        now.since(self.sampled_at) >= REPORT_INTERVAL
    }

    /// Returns the report for the time since the last call, unless no large transfer was in progress.
    pub(super) fn report(&mut self, now: Timestamp, results: TransferSample) -> Option<TransferReport> {
        self.sampled_at = now;
        let if_large = |sample: TransferSample, last: TransferSample| {
            let is_large = sample.remaining_bytes >= MIN_REMAINING_BYTES || last.remaining_bytes > 0;
            if is_large { sample } else { TransferSample::default() }
        };
        let report = TransferReport {
            inputs: if_large(self.inputs.take_sample(), self.last_report.inputs),
            results: if_large(results, self.last_report.results),
        };
        let previous_report = std::mem::replace(&mut self.last_report, report);
        [previous_report, report].iter().any(|report| *report != TransferReport::default()).then_some(report)
    }
}
