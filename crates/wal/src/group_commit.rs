//! Decides when a sync waits for more frames. A sync costs far more than a frame, so a busy log trades latency for throughput.

use std::time::Duration;

/// With more than this many syncs per `RATE_WINDOW`, each sync is delayed, until the rate has halved.
const MAX_IMMEDIATE_SYNCS: u32 = 8;
const RATE_WINDOW: Duration = Duration::from_millis(100);
const DELAY: Duration = Duration::from_millis(10);

/// Measures the rate of syncs.
#[derive(Debug)]
pub struct GroupCommit {
    window_start: Duration,
    syncs: u32,
    is_busy: bool,
}

impl GroupCommit {
    /// Starts to measure. Times come from any monotonic clock.
    pub fn new(now: Duration) -> Self {
        Self { window_start: now, syncs: 0, is_busy: false }
    }

    /// Counts a sync, and returns how long it should wait first.
    pub fn delay(&mut self, now: Duration) -> Option<Duration> {
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed > RATE_WINDOW {
            self.is_busy &= self.syncs > MAX_IMMEDIATE_SYNCS / 2 && elapsed < 2 * RATE_WINDOW;
            self.window_start = now;
            self.syncs = 0;
        }
        self.syncs += 1;
        self.is_busy |= self.syncs > MAX_IMMEDIATE_SYNCS;
        self.is_busy.then_some(DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a sync every `gap_ms`, and returns how many were delayed.
    fn delayed(group_commit: &mut GroupCommit, now: &mut Duration, syncs: u32, gap_ms: u64) -> usize {
        let is_delayed = |_: &u32| {
            *now += Duration::from_millis(gap_ms);
            group_commit.delay(*now).is_some()
        };
        (0..syncs).filter(is_delayed).count()
    }

    #[test]
    fn syncs_are_delayed_only_while_the_log_is_busy() {
        let mut now = Duration::ZERO;
        let group_commit = &mut GroupCommit::new(now);
        assert_eq!(delayed(group_commit, &mut now, 100, 20), 0, "five per window");
        *group_commit = GroupCommit::new(now);
        assert_eq!(delayed(group_commit, &mut now, 40, 2), 40 - 8, "all but the first eight");
        assert_eq!(delayed(group_commit, &mut now, 100, 12), 100, "as often as the delay allows");
        assert_eq!(delayed(group_commit, &mut now, 1, 1000), 0, "after a pause");
    }
}
