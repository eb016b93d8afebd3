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
        let job = self.scenario.job_plan(task);
        let start_delay = self.scenario.start_delay;
        let check_min_delay = |delay_name: &str, elapsed: Duration, min_delay: Duration| {
            self.count_event(format!("wait: {delay_name}"));
            if elapsed < min_delay {
                self.fail(
                    OracleRule::Wait,
                    format!("task {task} started after {elapsed:?}, but its {delay_name} is {min_delay:?}"),
                );
            }
        };
        if !start_delay.is_zero()
            && let Some(previous_start) = history.executions.values().map(|execution| execution.started_at).max()
        {
            check_min_delay("start delay", previous_start.elapsed(), start_delay - MAX_START_LATENCY);
        }
        // A speculative attempt may start before the failure is known. A manual retry skips the retry delay, and so may
        // a resume after Ctrl-C or a full local disk.
        let are_attempts_sequential = job.kind == JobKind::SideEffects || !self.scenario.speculates;
        let may_skip_retry_delay = history.controls.retry_request_count > 0 || !history.interruptions.is_empty();
        let failures = history
            .executions_of(task)
            .filter(|execution| execution.exit == Some(CommandExit::Failure) && !history.is_outcome_lost(execution));
        if are_attempts_sequential
            && !may_skip_retry_delay
            && let Some(initial_delay) = job.retry_wait
            && let Some((failure_index, failed_at)) =
                failures.filter_map(|execution| execution.exited_at).enumerate().last()
        {
            // The delay doubles with each failure.
            check_min_delay("retry wait", failed_at.elapsed(), initial_delay * (1 << failure_index));
        }
    }
}
