//! Detects when the host has run out of memory (OOM). The Linux OOM killer then picks its own victims, so a killed task
//! is not necessarily at fault.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use titan_platform::machine::oom_kills;
use titan_platform::sync::lock;

/// How long an OOM kill counts as recent. The window lets all tasks that were killed together detect the same event.
const RECENT_KILL_WINDOW: Duration = Duration::from_secs(2);

/// Tracks the host's count of OOM kills. The counter is polled periodically, because reading it for every task would be
/// too expensive.
#[derive(Debug)]
pub(super) struct OomDetector(Mutex<OomKillHistory>);

#[derive(Debug)]
struct OomKillHistory {
    /// The latest value of the counter, or `None` if it is unavailable.
    kill_count: Option<u64>,
    /// When the counter was last seen to increase.
    last_kill_at: Option<Instant>,
}

impl Default for OomDetector {
    fn default() -> Self {
        Self(Mutex::new(OomKillHistory { kill_count: oom_kills(), last_kill_at: None }))
    }
}

impl OomDetector {
    /// Returns true if an OOM kill happened since the previous call, or was detected within [`RECENT_KILL_WINDOW`].
    ///
    /// Must be called periodically, so that an old kill is not mistaken for the cause of a new failure.
    pub(super) fn poll_recent_kill(&self) -> bool {
        lock(&self.0).observe(oom_kills(), Instant::now())
    }
}

impl OomKillHistory {
    /// Records a reading of the counter. Returns true if the counter has increased within [`RECENT_KILL_WINDOW`].
    fn observe(&mut self, kill_count: Option<u64>, now: Instant) -> bool {
        if kill_count > self.kill_count {
            self.last_kill_at = Some(now);
        }
        self.kill_count = kill_count;
        self.last_kill_at.is_some_and(|last_kill_at| now.duration_since(last_kill_at) < RECENT_KILL_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_counts_as_recent_only_within_window() {
        let start = Instant::now();
        let mut history = OomKillHistory { kill_count: Some(3), last_kill_at: None };
        assert!(!history.observe(Some(3), start));
        assert!(history.observe(Some(5), start) && history.observe(Some(5), start + RECENT_KILL_WINDOW / 2));
        assert!(!history.observe(Some(5), start + RECENT_KILL_WINDOW));
        assert!(history.observe(Some(6), start + RECENT_KILL_WINDOW));
    }

    #[test]
    fn missing_counter_reports_no_kill() {
        assert!(!OomKillHistory { kill_count: None, last_kill_at: None }.observe(None, Instant::now()));
    }
}
