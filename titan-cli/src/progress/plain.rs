//! Progress for logs and pipes: the status line and the jobs after 10 seconds, then at intervals that double up to 5 minutes.

use std::time::{Duration, Instant};

use super::renderer::{ProgressSnapshot, Renderer};

const INITIAL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(300);

/// A renderer that prints the status line at increasing intervals.
pub(super) struct PlainRenderer {
    last_printed_at: Instant,
    interval: Duration,
}

impl PlainRenderer {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_printed_at: now, interval: INITIAL_INTERVAL }
    }

    /// Returns `true` and starts the next interval if the current one has elapsed.
    fn advance_if_due(&mut self, now: Instant) -> bool {
        if now.duration_since(self.last_printed_at) < self.interval {
            return false;
        }
        self.last_printed_at = now;
        self.interval = (self.interval * 2).min(MAX_INTERVAL);
        true
    }
}

impl Renderer for PlainRenderer {
    fn tick(&mut self, snapshot: &ProgressSnapshot) {
        if self.advance_if_due(Instant::now()) {
            self.print_line(&format!("titan: {}", snapshot.status_line));
            for line in snapshot.jobs.lines() {
                self.print_line(&line);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_doubles_up_to_five_minutes() {
        let started = Instant::now();
        let mut renderer = PlainRenderer::new(started);
        let mut due_secs = Vec::new();
        for secs in 0..1_500 {
            if renderer.advance_if_due(started + Duration::from_secs(secs)) {
                due_secs.push(secs);
            }
        }
        assert_eq!(due_secs, [10, 30, 70, 150, 310, 610, 910, 1_210]);
    }
}
