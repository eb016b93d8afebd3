//! Rules about when a task may start: after its retry wait, and `--delay` after the previous start.

use std::time::Duration;

use titan_proto::id::TaskId;

use super::{Exit, History, Oracle};
use crate::outcome::Rule;
use crate::scenario::JobKind;

/// Maximum time from a manager's decision to the start on a healthy host. `--delay` separates the decisions.
const START_LATENCY: Duration = Duration::from_millis(500);

impl Oracle {
    pub(super) fn check_waits(&self, history: &History, task: TaskId) {
        let job = self.scenario.job(task);
        let delay = self.scenario.start_delay;
        let check = |name: &str, waited: Duration, minimum: Duration| {
            self.count(format!("wait: {name}"));
            if waited < minimum {
                self.fail(Rule::Wait, format!("task {task} started after {waited:?}, but its {name} is {minimum:?}"));
            }
        };
        if !delay.is_zero()
            && let Some(previous) = history.executions.values().map(|execution| execution.started).max()
        {
            check("start delay", previous.elapsed(), delay - START_LATENCY);
        }
        // A second copy may start before the failure is known, and the user's retry does not wait.
        let is_sequential = job.kind == JobKind::SideEffects || !self.scenario.speculates;
        let is_reset = history.controls.retries > 0 || !history.interruptions.is_empty();
        let failures =
            history.executions_of(task).filter(|it| it.exit == Some(Exit::Failure) && !history.is_excused(it));
        if let Some(first_wait) = job.retry_wait.filter(|_| is_sequential && !is_reset)
            && let Some((earlier, failed)) = failures.filter_map(|execution| execution.exited).enumerate().last()
        {
            check("retry wait", failed.elapsed(), first_wait * (1 << earlier));
        }
    }
}
