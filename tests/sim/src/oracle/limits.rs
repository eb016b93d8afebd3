//! Checks the cores, memory and timeout with which commands start.

use super::executions::ExecutionRecord;
use super::{CommandExit, CommandStart, Oracle, OracleHistory};
use crate::outcome::OracleRule;
use crate::scenario::limits::HOST_MEMORY_BYTES;

impl Oracle {
    pub(super) fn check_limits(&self, history: &OracleHistory, start: &CommandStart) {
        let CommandStart { task, limits, agent, .. } = *start;
        let expected = self.scenario.expected_limits(task);
        let was_killed_with = |previous| {
            history.executions_of(task).any(|execution| {
                execution.exit == Some(CommandExit::OutOfMemory) && execution.start.limits == Some(previous)
            })
        };
        let is_raised = expected.windows(2).any(|pair| limits == Some(pair[1]) && was_killed_with(pair[0]));
        if is_raised {
            self.count_event("task: got more memory");
        } else if limits != expected.first().copied() {
            self.fail(OracleRule::Limits, format!("task {task} started with {limits:?}"));
        }
        // After a fault, an agent may still be stopping commands of which its manager knows nothing.
        let are_hosts_healthy = history.disrupted_until.is_none() || !self.scenario.manager_changes.is_empty();
        let is_neighbor = |execution: &&ExecutionRecord| execution.start.agent == agent && execution.exit.is_none();
        let used_bytes: u64 =
            history.executions.values().filter(is_neighbor).map(|execution| execution.start.memory_bytes()).sum();
        if are_hosts_healthy && used_bytes + start.memory_bytes() > HOST_MEMORY_BYTES {
            self.fail(OracleRule::Limits, format!("task {task} started on a host with {used_bytes} bytes in use"));
        }
    }
}
