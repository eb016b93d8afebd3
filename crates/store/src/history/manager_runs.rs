//! Tracks the periods during which a manager ran the batch (runs), and the pauses between them.
//!
//! A pause occurs when the batch is interrupted or handed over to its hosts. A *download* copies the journal entries of
//! a detached batch from its hosts to the local journal, and does not count as a run. The *download position* records
//! how far downloading has progressed. A local manager resets it to 0 before it writes its start entry.

use titan_manager::journal::BootId;

/// Minimum interval between two stored event times.
const EVENT_RESOLUTION_MS: u64 = 100;

/// Why a run follows another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManagerChange {
    Resume,
    Detach,
    Failover,
}

/// The runs that a journal records.
///
/// Times are Unix milliseconds. They are not monotonic, because downloaded entries keep their original timestamps.
#[derive(Debug, Default)]
pub(super) struct ManagerRuns {
    start_entries: Vec<ManagerStartEntry>,
    /// Sampled times of journal events, used to find when each run was last active.
    event_times_ms: Vec<u64>,
    is_downloading: bool,
    /// Whether the download position was just reset, which shows that the next start entry belongs to a local manager
    /// and not to a download.
    was_download_position_reset: bool,
}

/// A manager start entry in the journal. It marks the start of a run, unless it was written for a download.
#[derive(Debug)]
struct ManagerStartEntry {
    started_at_ms: u64,
    /// Whether the manager ran on the hosts of a detached batch.
    is_remote: bool,
    /// Whether Titan 0.2.0 may have written this entry for a download, without running a manager.
    may_be_download: bool,
    /// Whether a later download position has confirmed `may_be_download`.
    is_download: bool,
}

impl ManagerRuns {
    pub(super) fn record_start(&mut self, boot: &BootId, started_at_ms: u64) {
        let is_remote = *boot == BootId::Replicated;
        // Titan 0.2.0 wrote a manager start entry for each download. That entry always follows a remote run or another
        // download.
        let follows_remote = self.start_entries.last().is_some_and(|entry| entry.is_remote || entry.is_download);
        let mut may_be_download = false;
        if !is_remote && follows_remote {
            may_be_download = !self.was_download_position_reset;
            self.was_download_position_reset = false;
        }
        self.start_entries.push(ManagerStartEntry { started_at_ms, is_remote, may_be_download, is_download: false });
        // A local start ends any download, whereas a remote start is itself one of the downloaded entries.
        self.is_downloading &= is_remote;
    }

    /// Records that the journal of a detached batch was downloaded up to `position`. A manager resets the position to 0
    /// when it starts locally.
    pub(super) fn record_download(&mut self, position: u64) {
        self.is_downloading = position > 0;
        self.was_download_position_reset = position == 0;
        if let Some(local_entry) = self.start_entries.iter_mut().rev().find(|entry| !entry.is_remote) {
            local_entry.is_download |= local_entry.may_be_download && position > 0;
        }
    }

    /// Returns `true` if the latest entries were downloaded. In that case, a following exit entry marks the end of the
    /// download, not of a run.
    pub(super) fn is_downloading(&self) -> bool {
        self.is_downloading
    }

    pub(super) fn record_event(&mut self, at_ms: u64) {
        if self.event_times_ms.last().is_none_or(|last_ms| at_ms.abs_diff(*last_ms) >= EVENT_RESOLUTION_MS) {
            self.event_times_ms.push(at_ms);
        }
    }

    /// Returns the start entry of each run, oldest first.
    fn runs(&self) -> Vec<&ManagerStartEntry> {
        let mut runs: Vec<_> = self.start_entries.iter().filter(|entry| !entry.is_download).collect();
        runs.sort_by_key(|run| run.started_at_ms);
        runs
    }

    /// Returns the start time of each run, in ascending order.
    pub(super) fn start_times_ms(&self) -> Vec<u64> {
        self.runs().iter().map(|run| run.started_at_ms).collect()
    }

    /// Returns the start time and the cause of each run but the first.
    pub(super) fn changes(&self) -> Vec<(u64, ManagerChange)> {
        let cause = |previous: &ManagerStartEntry, next: &ManagerStartEntry| match (previous.is_remote, next.is_remote)
        {
            (_, false) => ManagerChange::Resume,
            (false, true) => ManagerChange::Detach,
            (true, true) => ManagerChange::Failover,
        };
        self.runs().array_windows().map(|&[previous, next]| (next.started_at_ms, cause(previous, next))).collect()
    }

    /// Returns the total time during which no manager was running.
    pub(super) fn paused_ms(&self) -> u64 {
        let start_times_ms = self.start_times_ms();
        let mut activity_times_ms = [&self.event_times_ms[..], &start_times_ms].concat();
        activity_times_ms.sort();
        let pause_before_ms = |start_ms: &u64| {
            let previous = activity_times_ms.partition_point(|at_ms| at_ms < start_ms).checked_sub(1);
            previous.map_or(0, |previous| start_ms - activity_times_ms[previous])
        };
        start_times_ms.iter().skip(1).map(pause_before_ms).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    /// Any nonzero download position.
    const DOWNLOADED_POSITION: u64 = 9;
    const RESET_POSITION: u64 = 0;

    #[test]
    fn gap_between_runs_counts_as_pause() {
        let mut runs = ManagerRuns::default();
        runs.record_start(&"one".into(), 1_000);
        for at_ms in [1_500, 3_000] {
            runs.record_event(at_ms);
        }
        runs.record_start(&"two".into(), 10_000);
        runs.record_event(12_000);
        assert_eq!((runs.start_times_ms(), runs.paused_ms()), (vec![1_000, 10_000], 7_000));
    }

    #[test]
    fn detached_run_does_not_count_as_pause() {
        let mut runs = ManagerRuns::default();
        runs.record_start(&BootId::Replicated, 1_000);
        // A download writes a local start entry. The downloaded entries follow it, with their original times.
        runs.record_start(&"here".into(), 90_000);
        runs.record_start(&BootId::Replicated, 3_000);
        for at_ms in [4_000, 80_000] {
            runs.record_event(at_ms);
        }
        runs.record_download(DOWNLOADED_POSITION);
        assert!(runs.is_downloading());
        assert_eq!((runs.start_times_ms(), runs.paused_ms()), (vec![1_000, 3_000], 2_000));
        // A later local manager counts as a run, with a pause after the last remote event at 80,000 ms.
        runs.record_start(&"here".into(), 95_000);
        assert!(!runs.is_downloading());
        assert_eq!(runs.paused_ms(), 2_000 + 15_000);
        assert_eq!(runs.changes(), [(3_000, ManagerChange::Failover), (95_000, ManagerChange::Resume)]);
    }

    #[test]
    fn local_run_before_detach_is_not_mistaken_for_download() {
        let mut runs = ManagerRuns::default();
        for started_at_ms in [1_000, 50_000] {
            runs.record_start(&"here".into(), started_at_ms);
            runs.record_start(&BootId::Replicated, started_at_ms + 500);
            runs.record_download(DOWNLOADED_POSITION);
            assert!(runs.is_downloading());
            runs.record_download(RESET_POSITION);
        }
        assert_eq!(runs.start_times_ms(), [1_000, 1_500, 50_000, 50_500]);
        assert_eq!(runs.changes()[0], (1_500, ManagerChange::Detach));
    }
}
