//! Measures how long the agent was suspended, for example by Slurm's `scontrol suspend`, so that task timeouts can
//! exclude that time.
//!
//! A process cannot observe SIGSTOP or a frozen cgroup directly, so suspensions are inferred from gaps between the
//! regular calls to [`tick`].

use std::sync::Mutex;
use std::time::{Duration, Instant};

use titan_platform::sync::lock;

/// A gap between two ticks that is longer than this counts as a suspension.
const MAX_GAP: Duration = Duration::from_secs(1);

static TRACKER: Mutex<SuspensionTracker> =
    Mutex::new(SuspensionTracker { last_observed_at: None, total_suspended: Duration::ZERO });

struct SuspensionTracker {
    /// `None` before the first tick.
    last_observed_at: Option<Instant>,
    total_suspended: Duration,
}

impl SuspensionTracker {
    /// Records that the process is running at `now`, and returns the total time suspended so far.
    fn observe(&mut self, now: Instant) -> Duration {
        if let Some(last_observed_at) = &mut self.last_observed_at {
            let gap = now.saturating_duration_since(std::mem::replace(last_observed_at, now));
            self.total_suspended += if gap > MAX_GAP { gap } else { Duration::ZERO };
        }
        self.total_suspended
    }
}

/// Records that the process is running. Must be called several times per second.
pub(crate) fn tick() {
    let mut tracker = lock(&TRACKER);
    let now = Instant::now();
    tracker.observe(now);
    // This starts the tracking on the first tick. Until then, `observe` records nothing.
    tracker.last_observed_at = Some(now);
}

/// A stopwatch that does not advance while the agent is suspended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SuspendAwareStopwatch {
    started_at: Instant,
    total_suspended_at_start: Duration,
}

impl SuspendAwareStopwatch {
    pub(crate) fn start() -> Self {
        let total_suspended_at_start = lock(&TRACKER).observe(Instant::now());
        Self { started_at: Instant::now(), total_suspended_at_start }
    }

    /// Returns the instant at which the stopwatch will reach `duration`, assuming no further suspension.
    ///
    /// Returns `None` on overflow.
    pub(crate) fn deadline_for(&self, duration: Duration) -> Option<Instant> {
        // Update the tracker here too, because after a suspension the caller may run before the next tick.
        let suspended_since_start = lock(&TRACKER).observe(Instant::now()) - self.total_suspended_at_start;
        self.started_at.checked_add(duration.saturating_add(suspended_since_start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_gaps_are_counted_exactly_once() {
        let start = Instant::now();
        let mut tracker = SuspensionTracker { last_observed_at: Some(start), total_suspended: Duration::ZERO };
        let totals_ms =
            [250, 1_000, 6_000, 6_000, 6_250].map(|ms| tracker.observe(start + Duration::from_millis(ms)).as_millis());
        assert_eq!(totals_ms, [0, 0, 5_000, 5_000, 5_000]);
    }
}
