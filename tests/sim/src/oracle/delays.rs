//! Checks that a task starts no earlier than its retry delay and `--delay` allow.

use std::time::Duration;

use titan_proto::id::TaskId;

use super::{CommandExit, Oracle, OracleHistory};
use crate::outcome::OracleRule;
use crate::scenario::JobKind;

/// Maximum time from a manager's decision to start a task until the start on a healthy host.
///
/// `--delay` spaces out the decisions, so the actual starts may be closer together by this much.
const MAX_START_LATENCY: Duration = Duration::from_millis(500);

impl Oracle {
    pub(super) fn check_delays(&self, history: &OracleHistory, task: TaskId) {
        let job = self.scenario.job(task);
        let delay = self.scenario.start_delay;
        let check = |name: &str, elapsed: Duration, minimum: Duration| {
            self.count_event(format!("wait: {name}"));
            if elapsed < minimum {
                self.fail(
                    OracleRule::Wait,
                    format!("task {task} started after {elapsed:?}, but its {name} is {minimum:?}"),
                );
            }
        };
        if !delay.is_zero()
            && let Some(previous_start) = history.executions.values().map(|execution| execution.started_at).max()
        {
            check("start delay", previous_start.elapsed(), delay - MAX_START_LATENCY);
        }
        // A speculative copy may start before the failure is known, and a manual retry skips the delay.
        let is_sequential = job.kind == JobKind::SideEffects || !self.scenario.speculates;
        let is_reset = history.controls.retry_requests > 0 || !history.interruptions.is_empty();
        let failures = history
            .executions_of(task)
            .filter(|execution| execution.exit == Some(CommandExit::Failure) && !history.is_outcome_lost(execution));
        if let Some(initial_delay) = job.retry_wait.filter(|_| is_sequential && !is_reset)
            && let Some((failure_index, failed_at)) =
                failures.filter_map(|execution| execution.exited_at).enumerate().last()
        {
            check("retry wait", failed_at.elapsed(), initial_delay * (1 << failure_index));
        }
    }
}
