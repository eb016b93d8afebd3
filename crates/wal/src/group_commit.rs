//! Group commit: delays syncs under load, so that each sync covers more frames.
//!
//! A sync costs far more than writing a frame, so a busy log trades latency for throughput.

use std::time::Duration;

/// Syncs are delayed once there are more than this many in one [`RATE_WINDOW`]. The delays stop after a window with at
/// most half as many syncs, or after an idle period.
const MAX_IMMEDIATE_SYNCS: u32 = 8;
const RATE_WINDOW: Duration = Duration::from_millis(100);
const SYNC_DELAY: Duration = Duration::from_millis(10);
/// A sync of low urgency waits for at most this many times [`SYNC_DELAY`].
const MAX_LOW_URGENCY_DELAYS: usize = 5;

/// What the delay of a sync costs the log's user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SyncUrgency {
    /// There is enough other work, and the work that follows a sync is cheaper in large groups.
    Low,
    /// A busy log delays the sync briefly.
    #[default]
    Normal,
    /// Nothing else can be done until the sync.
    High,
}

/// Decides whether to delay a sync, based on the recent sync rate.
#[derive(Debug)]
pub struct GroupCommit {
    window_start: Duration,
    syncs_in_window: u32,
    is_under_load: bool,
}

impl GroupCommit {
    /// Starts measuring at `now`, which may come from any monotonic clock.
    pub fn new(now: Duration) -> Self {
        Self { window_start: now, syncs_in_window: 0, is_under_load: false }
    }

    /// Records a sync request. Returns how long to delay the sync, or `None` to sync immediately.
    pub fn next_sync_delay(&mut self, now: Duration) -> Option<Duration> {
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed > RATE_WINDOW {
            self.is_under_load &= self.syncs_in_window > MAX_IMMEDIATE_SYNCS / 2 && elapsed < 2 * RATE_WINDOW;
            self.window_start = now;
            self.syncs_in_window = 0;
        }
        self.syncs_in_window += 1;
        self.is_under_load |= self.syncs_in_window > MAX_IMMEDIATE_SYNCS;
        self.is_under_load.then_some(SYNC_DELAY)
    }

    /// Returns the delays before a sync. The iterator consults `urgency` before each one.
    pub fn delays(&mut self, now: Duration, urgency: impl Fn() -> SyncUrgency) -> impl Iterator<Item = Duration> {
        let load_delay = if urgency() == SyncUrgency::Normal { self.next_sync_delay(now) } else { None };
        let low_urgency_delays = std::iter::repeat_n(SYNC_DELAY, MAX_LOW_URGENCY_DELAYS);
        load_delay.into_iter().chain(low_urgency_delays.take_while(move |_| urgency() == SyncUrgency::Low))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests a sync every `interval_ms`, and returns how many of them were delayed.
    fn count_delayed_syncs(
        group_commit: &mut GroupCommit,
        now: &mut Duration,
        sync_count: u32,
        interval_ms: u64,
    ) -> usize {
        let is_delayed = |_: &u32| {
            *now += Duration::from_millis(interval_ms);
            group_commit.next_sync_delay(*now).is_some()
        };
        (0..sync_count).filter(is_delayed).count()
    }

    #[test]
    fn delay_depends_on_urgency() {
        let mut group_commit = GroupCommit::new(Duration::ZERO);
        count_delayed_syncs(&mut group_commit, &mut Duration::default(), 20, 1);
        let now = Duration::from_millis(21);
        let mut count_delays = |urgency| group_commit.delays(now, move || urgency).count();
        assert_eq!([SyncUrgency::Low, SyncUrgency::Normal, SyncUrgency::High].map(&mut count_delays), [5, 1, 0]);

        let urgency = std::cell::Cell::new(SyncUrgency::Low);
        assert_eq!(group_commit.delays(now, || urgency.get()).inspect(|_| urgency.set(SyncUrgency::High)).count(), 1);
    }

    #[test]
    fn syncs_are_delayed_only_under_load() {
        let mut now = Duration::ZERO;
        let group_commit = &mut GroupCommit::new(now);
        assert_eq!(count_delayed_syncs(group_commit, &mut now, 100, 20), 0, "a low rate is not delayed");
        *group_commit = GroupCommit::new(now);
        assert_eq!(count_delayed_syncs(group_commit, &mut now, 40, 2), 40 - 8, "the first eight are immediate");
        assert_eq!(count_delayed_syncs(group_commit, &mut now, 100, 12), 100, "delays continue under sustained load");
        assert_eq!(count_delayed_syncs(group_commit, &mut now, 1, 1000), 0, "delays stop after an idle period");
    }
}
