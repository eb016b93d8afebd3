//! The periods in which a manager ran the batch, and the gaps caused by interruptions and handovers. A download does
//! not count as running.

use titan_manager::journal::Boot;

/// Minimum interval between two remembered events, in milliseconds.
const GRAIN_MS: u64 = 100;

/// Times are Unix milliseconds. Downloaded entries are older than the process that downloads them.
#[derive(Debug, Default)]
pub(super) struct Lives {
    lives: Vec<Life>,
    /// Times at which something happened.
    events_ms: Vec<u64>,
    is_downloading: bool,
    is_local_again: bool,
}

#[derive(Debug)]
struct Life {
    began_ms: u64,
    /// True if the manager ran on the hosts of a detached batch.
    is_of_hosts: bool,
    may_be_download: bool,
    is_download: bool,
}

impl Lives {
    pub(super) fn begin(&mut self, boot: &Boot, began_ms: u64) {
        let is_of_hosts = *boot == Boot::Replicated;
        // Titan 0.2.0 logged a start for each download. Such a start follows one on the hosts, or another download.
        let follows_hosts = self.lives.last().is_some_and(|life| life.is_of_hosts || life.is_download);
        let may_be_download = !is_of_hosts && follows_hosts && !std::mem::take(&mut self.is_local_again);
        self.lives.push(Life { began_ms, is_of_hosts, may_be_download, is_download: false });
        self.is_downloading &= is_of_hosts;
    }

    /// Records that the replicated log was downloaded up to a position. A manager resets that to 0 when it starts
    /// locally.
    pub(super) fn bring(&mut self, until: u64) {
        self.is_downloading = until > 0;
        self.is_local_again = until == 0;
        if let Some(local) = self.lives.iter_mut().rev().find(|life| !life.is_of_hosts) {
            local.is_download |= local.may_be_download && until > 0;
        }
    }

    /// Returns true if the last entries were downloaded, so that an end that follows is only that of the download.
    pub(super) fn is_download(&self) -> bool {
        self.is_downloading
    }

    pub(super) fn note(&mut self, at_ms: u64) {
        if self.events_ms.last().is_none_or(|last| at_ms.abs_diff(*last) >= GRAIN_MS) {
            self.events_ms.push(at_ms);
        }
    }

    /// Returns the start times of the managers, in order.
    pub(super) fn began_ms(&self) -> Vec<u64> {
        let mut began: Vec<u64> =
            self.lives.iter().filter(|life| !life.is_download).map(|life| life.began_ms).collect();
        titan_collections::sort(&mut began);
        began
    }

    /// Returns how long no manager was running, in milliseconds.
    pub(super) fn paused_ms(&self) -> u64 {
        let began = self.began_ms();
        let mut events = [&self.events_ms[..], &began].concat();
        titan_collections::sort(&mut events);
        let pause = |began: &u64| {
            let before = events.partition_point(|at| at < began).checked_sub(1);
            before.map_or(0, |before| began - events[before])
        };
        began.iter().skip(1).map(pause).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_between_two_titans_is_no_work() {
        let mut lives = Lives::default();
        lives.begin(&"one".into(), 1_000);
        [1_500, 3_000].iter().for_each(|at| lives.note(*at));
        lives.begin(&"two".into(), 10_000);
        lives.note(12_000);
        assert_eq!((lives.began_ms(), lives.paused_ms()), (vec![1_000, 10_000], 7_000));
    }

    #[test]
    fn a_detached_run_is_no_pause() {
        let mut lives = Lives::default();
        lives.begin(&Boot::Replicated, 1_000);
        // The entries are downloaded later, with their original times.
        lives.begin(&"here".into(), 90_000);
        lives.begin(&Boot::Replicated, 3_000);
        [4_000, 80_000].iter().for_each(|at| lives.note(*at));
        lives.bring(9);
        assert!(lives.is_download());
        assert_eq!((lives.began_ms(), lives.paused_ms()), (vec![1_000, 3_000], 2_000));
        // Local retries count as running.
        lives.begin(&"here".into(), 95_000);
        assert!(!lives.is_download());
        assert_eq!(lives.paused_ms(), 2_000 + 15_000);
    }

    #[test]
    fn a_manager_that_was_detached_did_work_although_a_download_follows() {
        let mut lives = Lives::default();
        for began_ms in [1_000, 50_000] {
            lives.begin(&"here".into(), began_ms);
            lives.begin(&Boot::Replicated, began_ms + 500);
            lives.bring(9);
            assert!(lives.is_download());
            lives.bring(0);
        }
        assert_eq!(lives.began_ms(), [1_000, 1_500, 50_000, 50_500]);
    }
}
