//! Measures the time for which the agent was stopped, as by `scontrol suspend`. Task timeouts leave it out.
//!
//! A process cannot observe SIGSTOP or a frozen cgroup, but it sees the gap between two regular ticks.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use titan_platform::sync::lock;

/// A longer gap between two ticks is a suspension.
const MAX_GAP: Duration = Duration::from_secs(1);

static GAPS: Mutex<Gaps> = Mutex::new(Gaps { last_seen: None, total: Duration::ZERO });

struct Gaps {
    /// `None` before the first tick.
    last_seen: Option<Instant>,
    total: Duration,
}

impl Gaps {
    fn total_at(&mut self, now: Instant) -> Duration {
        if let Some(last_seen) = &mut self.last_seen {
            let gap = now.saturating_duration_since(std::mem::replace(last_seen, now));
            self.total += if gap > MAX_GAP { gap } else { Duration::ZERO };
        }
        self.total
    }
}

/// Must be called several times a second.
pub(crate) fn tick() {
    let mut gaps = lock(&GAPS);
    let now = Instant::now();
    gaps.total_at(now);
    gaps.last_seen = Some(now);
}

/// Measures time without the suspensions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stopwatch {
    started_at: Instant,
    suspended_before: Duration,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        let suspended_before = lock(&GAPS).total_at(Instant::now());
        Self { started_at: Instant::now(), suspended_before }
    }

    /// Returns when it shows this duration, unless another suspension follows.
    pub(crate) fn reaches(&self, duration: Duration) -> Option<Instant> {
        // After a suspension, the caller may run before the next tick.
        let suspended = lock(&GAPS).total_at(Instant::now()) - self.suspended_before;
        self.started_at.checked_add(duration.saturating_add(suspended))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_gaps_count_and_each_counts_once() {
        let start = Instant::now();
        let mut gaps = Gaps { last_seen: Some(start), total: Duration::ZERO };
        let totals =
            [250, 1_000, 6_000, 6_000, 6_250].map(|ms| gaps.total_at(start + Duration::from_millis(ms)).as_millis());
        assert_eq!(totals, [0, 0, 5_000, 5_000, 5_000]);
    }
}
