//! Tracks the periods during which a manager ran the batch, and the gaps caused by interruptions and handovers.
//!
//! A download does not count as a run.

use titan_manager::journal::BootId;

/// Minimum interval between two stored event times.
const EVENT_RESOLUTION_MS: u64 = 100;

/// Times are Unix milliseconds. They are not monotonic, because downloaded entries keep their original timestamps.
#[derive(Debug, Default)]
pub(super) struct ManagerRuns {
    runs: Vec<ManagerRun>,
    /// Sampled times of journal events, used to find when each run was last active.
    event_times_ms: Vec<u64>,
    is_downloading: bool,
    has_resumed_locally: bool,
}

#[derive(Debug)]
struct ManagerRun {
    started_at_ms: u64,
    /// Whether the manager ran on the hosts of a detached batch.
    is_remote: bool,
    may_be_download: bool,
    is_download: bool,
}

impl ManagerRuns {
    pub(super) fn record_start(&mut self, boot: &BootId, started_at_ms: u64) {
        let is_remote = *boot == BootId::Replicated;
        // Titan 0.2.0 logged a manager start for each download. That entry always follows a remote run or another
        // download.
        let follows_remote = self.runs.last().is_some_and(|run| run.is_remote || run.is_download);
        let may_be_download = !is_remote && follows_remote && !std::mem::take(&mut self.has_resumed_locally);
        self.runs.push(ManagerRun { started_at_ms, is_remote, may_be_download, is_download: false });
        self.is_downloading &= is_remote;
    }

    /// Records that the replicated log was downloaded up to `position`. A manager resets the position to 0 when it
    /// starts locally.
    pub(super) fn record_download(&mut self, position: u64) {
        self.is_downloading = position > 0;
        self.has_resumed_locally = position == 0;
        if let Some(local_run) = self.runs.iter_mut().rev().find(|run| !run.is_remote) {
            local_run.is_download |= local_run.may_be_download && position > 0;
        }
    }

    /// Returns `true` if the latest entries were downloaded. An exit entry that follows then marks the end of the
    /// download, not of a run.
    pub(super) fn is_downloading(&self) -> bool {
        self.is_downloading
    }

    pub(super) fn record_event(&mut self, at_ms: u64) {
        if self.event_times_ms.last().is_none_or(|last| at_ms.abs_diff(*last) >= EVENT_RESOLUTION_MS) {
            self.event_times_ms.push(at_ms);
        }
    }

    /// Returns the start time of each run, in ascending order.
    pub(super) fn start_times_ms(&self) -> Vec<u64> {
        let mut start_times: Vec<u64> =
            self.runs.iter().filter(|run| !run.is_download).map(|run| run.started_at_ms).collect();
        titan_collections::sort(&mut start_times);
        start_times
    }

    /// Returns the total time during which no manager was running.
    pub(super) fn paused_ms(&self) -> u64 {
        let start_times = self.start_times_ms();
        let mut events = [&self.event_times_ms[..], &start_times].concat();
        titan_collections::sort(&mut events);
        let pause_before = |start_ms: &u64| {
            let previous = events.partition_point(|at_ms| at_ms < start_ms).checked_sub(1);
            previous.map_or(0, |previous| start_ms - events[previous])
        };
        start_times.iter().skip(1).map(pause_before).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_between_runs_counts_as_pause() {
        let mut runs = ManagerRuns::default();
        runs.record_start(&"one".into(), 1_000);
        [1_500, 3_000].iter().for_each(|at_ms| runs.record_event(*at_ms));
        runs.record_start(&"two".into(), 10_000);
        runs.record_event(12_000);
        assert_eq!((runs.start_times_ms(), runs.paused_ms()), (vec![1_000, 10_000], 7_000));
    }

    #[test]
    fn detached_run_does_not_count_as_pause() {
        let mut runs = ManagerRuns::default();
        runs.record_start(&BootId::Replicated, 1_000);
        // The entries are downloaded later, with their original times.
        runs.record_start(&"here".into(), 90_000);
        runs.record_start(&BootId::Replicated, 3_000);
        [4_000, 80_000].iter().for_each(|at_ms| runs.record_event(*at_ms));
        runs.record_download(9);
        assert!(runs.is_downloading());
        assert_eq!((runs.start_times_ms(), runs.paused_ms()), (vec![1_000, 3_000], 2_000));
        // Local retries count as running.
        runs.record_start(&"here".into(), 95_000);
        assert!(!runs.is_downloading());
        assert_eq!(runs.paused_ms(), 2_000 + 15_000);
    }

    #[test]
    fn local_run_before_detach_is_not_mistaken_for_download() {
        let mut runs = ManagerRuns::default();
        for started_at_ms in [1_000, 50_000] {
            runs.record_start(&"here".into(), started_at_ms);
            runs.record_start(&BootId::Replicated, started_at_ms + 500);
            runs.record_download(9);
            assert!(runs.is_downloading());
            runs.record_download(0);
        }
        assert_eq!(runs.start_times_ms(), [1_000, 1_500, 50_000, 50_500]);
    }
}
