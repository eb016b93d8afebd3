//! Tracks whether the batch is stopping, why, and how it finished.

use std::collections::BTreeSet;

use titan_proto::id::TaskId;
use titan_proto::time::Timestamp;

use crate::config::{HaltCondition, HaltPolicy, ManagerConfig};
use crate::effect::{BatchCompletion, FinishReason};
use crate::status::TaskCounts;

/// Minimum number of finished tasks before a failure percentage can trigger a halt.
const MIN_TASKS_FOR_PERCENTAGE: u64 = 3;

/// Why no more tasks start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    Cancelled,
    /// The halt policy has triggered.
    Halted(HaltPolicy),
    /// Results cannot be stored.
    StorageFailed,
    /// No host can run the remaining tasks.
    NoSuitableHost,
}

/// The progress of a batch's shutdown. A batch that is stopping never continues under this manager, and it finishes
/// only once.
#[derive(Debug, Default)]
pub(crate) struct ShutdownState {
    reason: Option<StopReason>,
    /// Why the leader finished, if this manager is a follower that replays the leader's records.
    leader_finish_reason: Option<FinishReason>,
    completion: Option<BatchCompletion>,
    /// What the remaining tasks need, if the batch stops because no reachable host has it.
    pub(crate) unmet_requirements: Option<String>,
    /// When the user interrupted or cancelled the batch.
    pub(crate) cancelled_at: Option<Timestamp>,
    /// See [`crate::SavedState::FailureInherited`].
    pub(crate) inherited_failures: BTreeSet<TaskId>,
}

impl ShutdownState {
    pub(crate) fn stop(&mut self, reason: StopReason) {
        self.reason = Some(reason);
    }

    pub(crate) fn reason(&self) -> Option<StopReason> {
        self.reason
    }

    /// Returns true if the batch is stopping for any reason other than its halt policy. Unlike a halt, such a reason no
    /// longer applies when the batch is resumed.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.reason.is_some_and(|reason| !matches!(reason, StopReason::Halted(_)))
    }

    pub(crate) fn record_leader_finish(&mut self, reason: FinishReason) {
        self.leader_finish_reason = Some(reason);
    }

    pub(crate) fn leader_finish_reason(&self) -> Option<FinishReason> {
        self.leader_finish_reason
    }

    /// Returns the counts that decide whether the batch halts or fails.
    pub(crate) fn without_inherited_failures(&self, counts: TaskCounts) -> TaskCounts {
        // The set is restored before the tasks are.
        TaskCounts { failed: counts.failed.saturating_sub(self.inherited_failures.len() as u64), ..counts }
    }

    /// Returns the reason to report once all tasks have finished.
    pub(crate) fn finish_reason(&self, config: &ManagerConfig, counts: TaskCounts) -> FinishReason {
        let counts = self.without_inherited_failures(counts);
        // A follower never halts on its own, so it infers a halt from the task counts.
        let triggered_halt = config
            .halt
            .filter(|halt| config.is_follower && is_halt_triggered(halt.condition, counts.completed, counts.failed));
        self.leader_finish_reason.unwrap_or(match self.reason.or(triggered_halt.map(StopReason::Halted)) {
            None if !self.inherited_failures.is_empty() && counts.failed + counts.cancelled == 0 => {
                FinishReason::DoneWithInheritedFailures
            }
            None => FinishReason::Done,
            Some(StopReason::Cancelled) => FinishReason::Cancelled,
            Some(StopReason::NoSuitableHost) => FinishReason::NoWorkers,
            // The flag of `FinishReason::Halted` is true if the halt counts as success.
            Some(StopReason::StorageFailed) => FinishReason::Halted(false),
            Some(StopReason::Halted(HaltPolicy { condition, .. })) => FinishReason::Halted(match condition {
                HaltCondition::Completed(_) => true,
                HaltCondition::CompletedOrFailed(_) => counts.failed == 0,
                HaltCondition::Failed(_) | HaltCondition::FailedPercent(_) => false,
            }),
        })
    }

    pub(crate) fn finish(
        &mut self,
        reason: FinishReason,
        TaskCounts { completed, failed, cancelled, .. }: TaskCounts,
    ) -> BatchCompletion {
        *self.completion.insert(BatchCompletion { reason, completed, failed, cancelled })
    }

    pub(crate) fn completion(&self) -> Option<BatchCompletion> {
        self.completion
    }
}

/// Returns true if a halt condition is met. Tasks that were CANCELLED because of a dependency do not count, because
/// they never ran.
pub(crate) fn is_halt_triggered(condition: HaltCondition, completed: u64, failed: u64) -> bool {
    let finished = completed + failed;
    match condition {
        HaltCondition::Failed(threshold) => failed >= threshold,
        HaltCondition::Completed(threshold) => completed >= threshold,
        HaltCondition::CompletedOrFailed(threshold) => finished >= threshold,
        HaltCondition::FailedPercent(percent) => {
            finished >= MIN_TASKS_FOR_PERCENTAGE && failed > 0 && failed * 100 >= finished * u64::from(percent)
        }
    }
}
