//! The counts of a running batch.

use std::time::Duration;

use titan_manager::journal::{BatchCounters, RecoveredState};
use titan_manager::{AttemptEnd, EndCause, ManagerEffect, ManagerReport, TaskCounts, TaskOutcome};
use titan_store::failures::FailureGroups;

/// What has happened in a batch, as of its manager's current state. Unlike notifications, the totals do not wait for
/// the journal's sync, so they always agree with the manager's task counts.
#[derive(Debug, Default)]
pub struct BatchTotals {
    pub counters: BatchCounters,
    pub failure_groups: FailureGroups,
    /// By how much the successful attempts of this run took longer for the manager than on their hosts.
    pub attempt_overhead: Duration,
    /// The task counts of each job. Empty until the run has ended.
    pub final_job_counts: Vec<TaskCounts>,
}

impl BatchTotals {
    /// Takes over what earlier managers have counted. The new manager delivers the unreported failures again.
    pub(crate) fn take_from(recovered: &mut RecoveredState) -> Self {
        let mut totals = Self { counters: std::mem::take(&mut recovered.counters), ..Self::default() };
        for outcome in recovered.reported_failures() {
            totals.add_failure(outcome);
        }
        totals
    }

    pub(super) fn on_effect(&mut self, effect: &ManagerEffect) {
        match effect {
            ManagerEffect::Deliver(outcome) => self.add_failure(outcome),
            ManagerEffect::Report(ManagerReport::Reopened { tasks }) => self.failure_groups.remove(tasks),
            ManagerEffect::AttemptEnded(AttemptEnd {
                started,
                run_time: Some(run_time),
                cause: EndCause::Succeeded,
            }) => {
                self.attempt_overhead += started.elapsed.saturating_sub(*run_time);
            }
            _ => {}
        }
    }

    fn add_failure(&mut self, outcome: &TaskOutcome) {
        // A task without a reason has completed, or was cancelled with the whole batch.
        if let Some(reason) = &outcome.reason {
            self.failure_groups.add(outcome.task, outcome.state, reason, outcome.host);
        }
    }
}
