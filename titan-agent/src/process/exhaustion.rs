//! Tells whether the machine has run out of memory. The kernel then kills processes of its own choice, which is
//! no fault of the killed task.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use titan_platform::machine::oom_kills;
use titan_platform::sync::lock;

/// Time for which a kill counts as recent, so that all tasks that are killed together are seen.
const JUST_NOW: Duration = Duration::from_secs(2);

/// Kills that were seen so far. Reading the counter for each task would cost too much, so that is done now and then.
#[derive(Debug)]
pub(super) struct Exhaustion(Mutex<Seen>);

#[derive(Debug)]
struct Seen {
    kills: Option<u64>,
    /// Time at which there were last more kills than before.
    at: Option<Instant>,
}

impl Default for Exhaustion {
    fn default() -> Self {
        Self(Mutex::new(Seen { kills: oom_kills(), at: None }))
    }
}

impl Exhaustion {
    /// Returns true if the kernel has killed anything for want of memory since the last call, or a moment before. Must be called
    /// now and then, so that an old kill isn't taken for the reason of what happens now.
    pub(super) fn was_just_now(&self) -> bool {
        lock(&self.0).look(oom_kills(), Instant::now())
    }
}

impl Seen {
    fn look(&mut self, kills: Option<u64>, now: Instant) -> bool {
        if kills > self.kills {
            self.at = Some(now);
        }
        self.kills = kills;
        self.at.is_some_and(|at| now.duration_since(at) < JUST_NOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_are_ended_together_are_all_seen_and_later_ones_are_not() {
        let begun = Instant::now();
        let mut seen = Seen { kills: Some(3), at: None };
        assert!(!seen.look(Some(3), begun));
        assert!(seen.look(Some(5), begun) && seen.look(Some(5), begun + JUST_NOW / 2));
        assert!(!seen.look(Some(5), begun + JUST_NOW));
        assert!(seen.look(Some(6), begun + JUST_NOW));
    }

    #[test]
    fn a_kernel_that_does_not_count_says_nothing() {
        assert!(!Seen { kills: None, at: None }.look(None, Instant::now()));
    }
}
