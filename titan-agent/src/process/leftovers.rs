//! Decides how long the processes that outlive a task's root process get to exit on their own.
//!
//! Typical leftovers are `tee` in bash's `cmd > >(tee log)`, or a cleanup helper. They exit within milliseconds of CPU
//! time, but on a loaded host they may first wait for a core. A daemon, in contrast, sleeps.

use std::time::{Duration, Instant};

/// How long all leftover processes may sleep without interruption.
const MAX_IDLE_TIME: Duration = Duration::from_millis(50);
/// The limit for leftover processes that keep running or waiting for disk I/O.
const MAX_TOTAL_TIME: Duration = Duration::from_millis(500);

/// The grace period of one task's leftover processes.
#[derive(Debug)]
pub(super) struct GracePeriod {
    root_exited_at: Instant,
    /// The first observation in the current series in which all processes were asleep.
    idle_since: Option<Instant>,
}

impl GracePeriod {
    pub(super) fn new(root_exited_at: Instant) -> Self {
        Self { root_exited_at, idle_since: None }
    }

    /// Records whether any process is runnable or waiting for disk I/O.
    pub(super) fn observe(&mut self, is_busy: bool, now: Instant) {
        if is_busy {
            self.idle_since = None;
        } else {
            self.idle_since.get_or_insert(now);
        }
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        let has_slept_too_long = self.idle_since.is_some_and(|idle_since| now - idle_since >= MAX_IDLE_TIME);
        has_slept_too_long || now - self.root_exited_at >= MAX_TOTAL_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of the observations, in milliseconds after the root's exit, at which the period has expired.
    fn expiry_ms(times_ms: impl IntoIterator<Item = u64>, is_busy: impl Fn(u64) -> bool) -> Option<u64> {
        let start = Instant::now();
        let mut grace_period = GracePeriod::new(start);
        for time_ms in times_ms {
            let now = start + Duration::from_millis(time_ms);
            grace_period.observe(is_busy(time_ms), now);
            if grace_period.has_expired(now) {
                return Some(time_ms);
            }
        }
        None
    }

    #[test]
    fn sleeping_process_gets_a_short_period_and_busy_one_a_long_period() {
        assert_eq!(expiry_ms(0.., |_| false), Some(50));
        assert_eq!(expiry_ms(0.., |_| true), Some(500));
    }

    #[test]
    fn time_spent_waiting_for_a_core_does_not_count_as_sleep() {
        assert_eq!(expiry_ms(0.., |time_ms| time_ms < 80), Some(130));
        assert_eq!(expiry_ms(0.., |time_ms| time_ms == 40), Some(91));
    }

    #[test]
    fn single_late_observation_does_not_end_the_period() {
        assert_eq!(expiry_ms([200, 202], |_| false), None);
    }
}
