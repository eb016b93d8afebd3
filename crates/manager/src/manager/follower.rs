//! Follower mode, in which another manager (the leader) owns the workers, and this manager replays its journal records.
//!
//! A follower schedules nothing, so each task stays PENDING until the leader's record of its outcome arrives. The
//! follower still stores results and commits output files locally.

use std::time::Duration;

use titan_proto::id::TaskId;

use super::Manager;
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport, TaskOutcome};
use crate::event::HostId;
use crate::journal::recovered::{RecoveredOutcome, RecoveredTask, RecoveredTaskState};
use crate::saved_state::SavedState;
use crate::state::retries::retry_delay;
use crate::status::TaskLifecycle;

impl Manager {
    /// Returns true if this manager only replays the records of a leader.
    pub fn is_follower(&self) -> bool {
        self.config.is_follower
    }
    /// Applies one of the leader's records. Outcomes of tasks that are no longer pending are ignored.
    pub(super) fn on_replicated(&mut self, record: ManagerRecord) {
        let (task, state, attempt_count) = match &record {
            ManagerRecord::ResultAccepted(result) if self.is_pending(result.task) => (
                result.task,
                RecoveredTaskState::Committing(Box::new(*result)),
                self.jobs[result.task].attempt_count + 1,
            ),
            ManagerRecord::ResultAccepted(_) => return,
            ManagerRecord::TaskFinished { outcome, summary } => {
                let recovered_outcome = RecoveredOutcome::new(outcome.clone(), *summary);
                (outcome.task, RecoveredTaskState::Finished(Box::new(recovered_outcome)), outcome.attempt_count)
            }
            ManagerRecord::Control { request, control } => return self.on_control(*request, control.clone()),
            ManagerRecord::ValuesAppended { request, first_task, values } => {
                return self.append_values(*request, *first_task, values.clone());
            }
            ManagerRecord::AttemptFailed { task, host, reason, is_task_fault, .. } if self.is_pending(*task) => {
                let report = if *is_task_fault {
                    self.record_replicated_failure(*task, *host, reason.clone())
                } else {
                    ManagerReport::HostExcluded { task: *task, host: *host, reason: reason.clone() }
                };
                return self.effects.extend([ManagerEffect::Record(record), ManagerEffect::Report(report)]);
            }
            ManagerRecord::MemoryRaised { task, host, reason, raise, .. } if self.is_pending(*task) => {
                let report = ManagerReport::MemoryRaised {
                    task: *task,
                    host: *host,
                    reason: reason.clone(),
                    memory_bytes: raise.memory_bytes,
                };
                return self.effects.extend([ManagerEffect::Record(record), ManagerEffect::Report(report)]);
            }
            ManagerRecord::Saved(SavedState::Retries { task, state }) if self.is_pending(*task) => {
                self.jobs[*task].attempt_count = state.finished_attempts;
                self.jobs[*task].failures = state.failures;
                return self.effects.push(ManagerEffect::Record(record));
            }
            // The follower has reopened the task itself, when it replayed the retry.
            ManagerRecord::Saved(SavedState::DependentReopened { .. }) => return,
            _ => return self.effects.push(ManagerEffect::Record(record)),
        };
        if !self.is_pending(task) {
            return;
        }
        self.cancel_requeue(task);
        self.queue.remove(task);
        self.clear_task_holds(task);
        if let ManagerRecord::TaskFinished {
            outcome: TaskOutcome { state: TaskLifecycle::Cancelled, reason, .. },
            ..
        } = record
        {
            self.jobs[task].attempt_count = attempt_count;
            return self.cancel_task(task, reason.map(|reason| reason.to_string()));
        }
        // The attempt whose result must be stored, and whether that result is empty.
        let result_to_accept = match &record {
            ManagerRecord::ResultAccepted(result) => Some((result.attempt, result.summary.size_bytes == 0)),
            ManagerRecord::TaskFinished { outcome: TaskOutcome { attempt, has_result: true, .. }, summary } => {
                attempt.map(|attempt| (attempt, summary.is_some_and(|summary| summary.size_bytes == 0)))
            }
            _ => None,
        };
        self.effects.extend(result_to_accept.map(|(attempt, is_empty)| ManagerEffect::AcceptResult {
            attempt,
            task,
            is_empty,
        }));
        if let ManagerRecord::TaskFinished {
            outcome: TaskOutcome { state: TaskLifecycle::Completed, attempt, host, process, .. },
            summary,
        } = &record
        {
            let run_time = Duration::from_micros(summary.map_or(0, |summary| summary.run_time_us));
            self.jobs.record_run_time(task.job, run_time);
            let attempt_and_host = attempt.zip(*host);
            let report = attempt_and_host.map(|(attempt, host)| ManagerReport::Completed {
                task,
                attempt,
                host,
                run_time,
                process: *process,
            });
            self.effects.extend(report.map(ManagerEffect::Report));
        }
        self.effects.push(ManagerEffect::Record(record));
        // Apply the outcome in the same way as one that is recovered from the journal.
        self.restore_task(task, RecoveredTask::new(state, attempt_count));
    }

    /// Counts a failed attempt and returns its report. The report is rebuilt from the record, because the user may not
    /// have been attached to the batch when the leader sent the original report.
    fn record_replicated_failure(&mut self, task: TaskId, host: HostId, reason: String) -> ManagerReport {
        self.jobs[task].failures += 1;
        let attempt_number = self.jobs[task].failures;
        let max_attempts = self.jobs[task.job].spec.retries.saturating_add(1);
        let retry_after = if attempt_number < max_attempts {
            retry_delay(&self.jobs[task.job].spec, attempt_number, /* had_process */ true)
        } else {
            Duration::ZERO
        };
        ManagerReport::AttemptFailed { task, host, reason, attempt_number, max_attempts, retry_after, process: None }
    }

    /// Returns true if a task exists and is PENDING.
    pub fn is_pending(&self, task: TaskId) -> bool {
        self.jobs.contains(task) && self.jobs.is_pending(task)
    }
}
