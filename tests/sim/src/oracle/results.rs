//! Checks the results that the user receives. Every task must be reported with its true final state, and with the
//! complete output of a single attempt. One such report is called a *delivery*.

use titan_manager::{HaltCondition, TaskLifecycle, TaskOutcome};
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, TaskId};
use tokio::time::Instant;
use tracing::info;

use super::{CommandExit, Oracle, OracleHistory};
use crate::outcome::OracleRule;
use crate::scenario::JobKind;

/// The state and the attempt with which a task was reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DeliveryRecord {
    pub(super) state: TaskLifecycle,
    pub(super) attempt: Option<AttemptId>,
}

impl Oracle {
    /// Checks and records the result that Titan has reported for a task.
    pub(crate) fn record_delivery(&self, outcome: &TaskOutcome, output: &[u8]) {
        let task = outcome.task;
        let delivery = DeliveryRecord { state: outcome.state, attempt: outcome.attempt };
        info!(%task, state = ?outcome.state, attempt = outcome.attempt.map(tracing::field::display), "delivered");
        let mut history = lock(&self.history);
        if let Err((rule, reason)) = self.check_delivery(&history, task, delivery, output) {
            self.fail(
                rule,
                format!("task {task} was reported as {:?} ({:?}), but {reason}", outcome.state, outcome.reason),
            );
        }
        self.check_output_file(&history, task, delivery);
        // A manager that cannot commit a retry request reports the affected tasks as cancelled. The retry never took
        // effect, so the next manager still sees them as failed.
        let is_cancelled_without_reason = outcome.state == TaskLifecycle::Cancelled && outcome.reason.is_none();
        let has_unanswered_retry = history.controls.retry_response_count < history.controls.retry_request_count;
        let has_failed_before =
            history.deliveries.get(&task).is_some_and(|previous| previous.state == TaskLifecycle::Failed);
        let stays_failed = is_cancelled_without_reason && has_unanswered_retry && has_failed_before;
        if !stays_failed {
            history.deliveries.insert(task, delivery);
        }
    }

    /// Returns the violated rule and the reason if `delivery` contradicts what the oracle has observed.
    fn check_delivery(
        &self,
        history: &OracleHistory,
        task: TaskId,
        delivery: DeliveryRecord,
        output: &[u8],
    ) -> Result<(), (OracleRule, String)> {
        let job = self.scenario.job_plan(task);
        // A resumed batch restarts its services, so a replica may be reported more than once.
        if job.kind == JobKind::Service && delivery.state != TaskLifecycle::Failed {
            return Ok(());
        }
        // A replica fails if a fault makes its host unavailable before its outputs are downloaded. This cannot happen
        // in scenarios with manager changes, whose hosts stay healthy.
        let may_lose_host = self.scenario.manager_changes.is_empty() && history.disrupted_until.is_some();
        if job.kind == JobKind::Service && job.files.has_output_file() && delivery.attempt.is_none() && may_lose_host {
            return Ok(());
        }
        // If a task failed, was retried and was then cancelled, downloading the detached batch also reports the
        // original failure.
        let may_precede_retry = delivery.state == TaskLifecycle::Failed && history.controls.retry_request_count > 0;
        if history.controls.is_task_cancel_acked(task)
            && delivery.state != TaskLifecycle::Cancelled
            && !may_precede_retry
        {
            return Err((OracleRule::Control, "its cancellation was acknowledged".to_owned()));
        }
        // A task with invalid rows has no attempt, so it is reported identically after a retry.
        let has_invalid_rows = self.has_invalid_rows(history, task);
        let was_retried = |previous: &DeliveryRecord| {
            previous.state == TaskLifecycle::Failed
                && history.controls.retry_request_count > 0
                && (*previous != delivery || has_invalid_rows)
        };
        // A final result may be reported again only if it is unchanged and a crash may have lost the first delivery.
        let is_final =
            |previous: &&DeliveryRecord| previous.state != TaskLifecycle::Cancelled && !was_retried(previous);
        if let Some(previous) = history.deliveries.get(&task).filter(is_final)
            && (*previous != delivery || !history.may_redeliver)
        {
            return Err((OracleRule::Result, format!("it was already reported as {previous:?}")));
        }
        let expected_exit = match delivery.state {
            TaskLifecycle::Completed => CommandExit::Success,
            TaskLifecycle::Failed if has_invalid_rows => return Ok(()),
            TaskLifecycle::Failed if history.failure_count(task) > job.retries => CommandExit::Failure,
            TaskLifecycle::Cancelled => return Ok(()),
            _ => return Err((OracleRule::Result, format!("it failed only {} times", history.failure_count(task)))),
        };
        let execution = delivery.attempt.and_then(|attempt| history.executions.get(&attempt));
        let Some(execution) =
            execution.filter(|execution| execution.start.task == task && execution.exit == Some(expected_exit))
        else {
            return Err((OracleRule::Result, format!("attempt {:?} did not end that way", delivery.attempt)));
        };
        let expected_output = &execution.behavior.output;
        if output != expected_output {
            return Err((
                OracleRule::Output,
                format!("its {} bytes differ from the {} written", output.len(), expected_output.len()),
            ));
        }
        Ok(())
    }

    /// Checks the number of completed tasks that `titan status` reported.
    pub(crate) fn check_status(&self, completed_count: u64) {
        let history = lock(&self.history);
        let may_count_as_completed =
            |task: &TaskId| self.scenario.job_plan(*task).kind == JobKind::Service || history.has_succeeded(*task);
        let succeeded_count = self.tasks().filter(may_count_as_completed).count();
        if completed_count > succeeded_count as u64 {
            self.fail(
                OracleRule::Status,
                format!("status counts {completed_count} completed tasks, but {succeeded_count} succeeded"),
            );
        }
    }

    /// Returns true if the reported tasks meet the condition of the batch's halt policy.
    fn may_have_halted(&self, history: &OracleHistory) -> bool {
        let count_in_state =
            |state| history.deliveries.values().filter(|delivery| delivery.state == state).count() as u64;
        self.scenario.halt.is_some_and(|halt| match halt.condition {
            HaltCondition::Failed(minimum) => count_in_state(TaskLifecycle::Failed) >= minimum,
            HaltCondition::Completed(minimum) => count_in_state(TaskLifecycle::Completed) >= minimum,
            HaltCondition::CompletedOrFailed(minimum) => {
                count_in_state(TaskLifecycle::Completed) + count_in_state(TaskLifecycle::Failed) >= minimum
            }
            HaltCondition::FailedPercent(_) => unreachable!("no scenario halts at a percentage"),
        })
    }

    /// Checks that no task or result was lost, after the batch has finished.
    pub(crate) fn check_finished_batch(&self, is_batch_cancelled: bool) {
        self.check_stdout_complete();
        let history = lock(&self.history);
        let cancel_requested_at = if is_batch_cancelled { history.cancel_requested_at } else { None };
        let state_of = |task| history.deliveries.get(&task).map(|delivery| delivery.state);
        for (job_index, job) in self.scenario.jobs.iter().enumerate().filter(|(_, job)| job.kind != JobKind::Service) {
            let lacks_upstream_rows =
                job.dependency.is_some_and(|dependency| self.reason_for_unread_rows(&history, dependency).is_some());
            let is_dependency_unmet = |task| {
                lacks_upstream_rows
                    || self.predecessors(task).any(|upstream| state_of(upstream) != Some(TaskLifecycle::Completed))
            };
            // Adding values is atomic. A manager that cannot commit the request reports the added tasks as cancelled.
            let initial_task_count = job.tasks.len() - job.added_task_count;
            let has_run = |task| state_of(task).is_some_and(|state| state != TaskLifecycle::Cancelled);
            let were_values_added =
                history.controls.has_added_values || self.tasks_of(job_index).skip(initial_task_count).any(has_run);
            let task_count = match self.reason_for_unread_rows(&history, job_index) {
                Some(reason) => {
                    self.count_event(format!("fan-out: no rows, because {reason}"));
                    1
                }
                None if were_values_added => job.tasks.len(),
                None => initial_task_count,
            };
            for task in self.tasks_of(job_index).take(task_count) {
                let has_success_acked_before = |cutoff| {
                    history.executions_of(task).any(|execution| {
                        execution.exit == Some(CommandExit::Success)
                            && execution.acked_at.is_some_and(|acked_at| acked_at < cutoff)
                            && !history.is_outcome_lost(execution)
                    })
                };
                let is_accounted_for = match (state_of(task), cancel_requested_at) {
                    (Some(TaskLifecycle::Completed | TaskLifecycle::Failed), _) => true,
                    (Some(TaskLifecycle::Cancelled), _) if history.controls.may_be_cancelled(task) => true,
                    (_, None) if self.may_have_halted(&history) => !has_success_acked_before(Instant::now()),
                    (state, None) => state.is_some() && is_dependency_unmet(task),
                    (_, Some(requested_at)) => !has_success_acked_before(requested_at),
                };
                if !is_accounted_for {
                    self.fail(
                        OracleRule::LostTask,
                        format!("the batch is over, but task {task} is {:?}", state_of(task)),
                    );
                }
            }
        }
    }
}
