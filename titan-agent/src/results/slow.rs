//! Finds the attempts whose results are slow to reach the manager, which would otherwise take them for slow tasks.
//!
//! Reporting every exit would cost a message per task, so the event loop polls instead.

use std::collections::BTreeMap;

use titan_proto::id::AttemptId;
use titan_proto::message::MAX_HELD_ATTEMPTS;

/// The attempts that had stopped running at the previous poll, each with whether it was reported.
#[derive(Debug, Default)]
pub struct SlowResults(BTreeMap<AttemptId, bool>);

impl SlowResults {
    /// Returns those of `exited_attempts` that were also in the previous poll. Each attempt is returned once.
    pub fn poll(&mut self, exited_attempts: impl Iterator<Item = AttemptId>) -> Vec<AttemptId> {
        let mut slow_attempts = Vec::new();
        let track = |attempt| {
            let was_reported = self.0.get(&attempt).copied();
            // The limit keeps the report within the size of a message.
            let is_due = was_reported == Some(false) && slow_attempts.len() < MAX_HELD_ATTEMPTS;
            slow_attempts.extend(is_due.then_some(attempt));
            (attempt, is_due || was_reported == Some(true))
        };
        self.0 = exited_attempts.map(track).collect();
        slow_attempts
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::Epoch;

    use super::*;

    #[test]
    fn attempt_is_reported_once_at_its_second_poll() {
        let [slow, fast] = [1, 2].map(|number| AttemptId { epoch: Epoch(1), number });
        let mut results = SlowResults::default();
        assert_eq!(results.poll([slow, fast].into_iter()), []);
        assert_eq!(results.poll([slow].into_iter()), [slow]);
        assert_eq!(results.poll([slow].into_iter()), []);
    }
}
