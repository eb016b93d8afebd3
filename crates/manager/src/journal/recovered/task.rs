//! The state of one task, according to the journal.

use titan_proto::id::TaskId;
use titan_proto::message::ResultSummary;

use crate::effect::{AcceptedResult, TaskOutcome};
use crate::status::TaskLifecycle;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RecoveredTask {
    pub(crate) state: RecoveredTaskState,
    /// Number of attempts that failed through the task's fault.
    pub(crate) failures: u32,
    /// Number of attempts that were started.
    pub(crate) attempt_count: u32,
    /// Whether `attempt_count` includes the latest attempt, as it does once that attempt was lost or cancelled.
    pub(crate) is_latest_attempt_counted: bool,
    /// Whether the entry that set `state` is known to have been synced, along with all data that it depends on.
    pub(super) is_synced: bool,
}

/// The state of a task, according to the journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum RecoveredTaskState {
    #[default]
    Unfinished,
    /// An attempt succeeded, but its output files are not committed yet.
    Committing(Box<AcceptedResult>),
    /// The task has reached a final state.
    Finished(Box<RecoveredOutcome>),
    /// The task is COMPLETED and fully reported, so no details are retained.
    Reported,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecoveredOutcome {
    pub(crate) outcome: TaskOutcome,
    /// The length and checksum of the result, if the task is COMPLETED.
    pub(crate) summary: Option<ResultSummary>,
    /// Whether the outcome has been fully reported. It is retained afterward for summaries.
    pub(crate) is_reported: bool,
    /// The result that was accepted before the task finished, if any.
    pub(super) accepted_result: Option<AcceptedResult>,
}

impl RecoveredOutcome {
    /// Creates an unreported outcome.
    pub(crate) fn new(outcome: TaskOutcome, summary: Option<ResultSummary>) -> Self {
        Self { outcome, summary, is_reported: false, accepted_result: None }
    }
}

impl RecoveredTask {
    pub(crate) fn new(state: RecoveredTaskState, attempt_count: u32) -> Self {
        Self { state, attempt_count, is_synced: true, ..Self::default() }
    }

    /// Applies a journaled count. It rises when an attempt is lost or cancelled, and falls when that one is adopted.
    pub(super) fn set_attempt_count(&mut self, attempt_count: u32) {
        if attempt_count != self.attempt_count {
            self.is_latest_attempt_counted = attempt_count > self.attempt_count;
        }
        self.attempt_count = attempt_count;
    }

    /// Reopens the task if it is CANCELLED, or if it is FAILED and `should_retry_failed` is set. Returns true if it
    /// must run again, and false if it is unchanged or only needs its commit repeated.
    pub(super) fn reopen_for_resume(&mut self, should_retry_failed: bool) -> bool {
        let accepted_result = match &self.state {
            RecoveredTaskState::Finished(finished) if finished.outcome.state == TaskLifecycle::Cancelled => {
                finished.accepted_result
            }
            RecoveredTaskState::Finished(finished)
                if finished.outcome.state == TaskLifecycle::Failed && should_retry_failed =>
            {
                finished.accepted_result
            }
            _ => return false,
        };
        if should_retry_failed {
            self.failures = 0;
        }
        self.state = accepted_result
            .map_or(RecoveredTaskState::Unfinished, |result| RecoveredTaskState::Committing(Box::new(result)));
        accepted_result.is_none()
    }

    /// Returns the outcome if the task is FAILED, has not been reported, and has no accepted result.
    pub(super) fn unreported_failure(&self) -> Option<(TaskId, TaskOutcome)> {
        let RecoveredTaskState::Finished(finished) = &self.state else { return None };
        let is_unreported = finished.outcome.state == TaskLifecycle::Failed
            && !finished.is_reported
            && finished.accepted_result.is_none();
        is_unreported.then(|| (finished.outcome.task, finished.outcome.clone()))
    }

    pub(super) fn is_reported(&self) -> bool {
        match &self.state {
            RecoveredTaskState::Reported => true,
            RecoveredTaskState::Finished(finished) => finished.is_reported,
            RecoveredTaskState::Unfinished | RecoveredTaskState::Committing(_) => false,
        }
    }
}
