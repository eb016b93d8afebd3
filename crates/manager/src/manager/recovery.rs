//! Restores the journaled state of previous managers as jobs and tasks are resubmitted.
//!
//! [`Manager::resumed`] initializes every field explicitly, so that adding a component forces a decision about how it
//! is recovered.

use std::collections::BTreeSet;
use std::ops::Range;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use super::control::CANCELLED_BY_USER;
use crate::config::ManagerConfig;
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport};
use crate::host_health::HostHealth;
use crate::journal::RecoveredState;
use crate::journal::recovered::{RecoveredTask, RecoveredTaskState};
use crate::saved_state::SavedState;
use crate::state::admission::AdmissionControl;
use crate::state::jobs::{JobTable, TaskState};
use crate::state::recovery::RecoveryTracker;
use crate::state::workers::WorkerTable;
use crate::status::TaskLifecycle;

impl Manager {
    /// Creates a manager that resumes a batch.
    ///
    /// The new epoch must be higher than the previous one. Timestamps passed to the manager must be Unix times, like
    /// those in the journal.
    pub fn resumed(config: ManagerConfig, recovered: RecoveredState) -> Self {
        assert!(config.epoch > recovered.epoch, "each manager must have a higher epoch than the previous one");
        let has_started_tasks = !config.is_follower
            && recovered.previous_finish_reason.is_none()
            && recovered.schedule.last_start.is_some();
        Self {
            // The comments below state where each component's state comes from.
            //
            // The user's commands are journaled. `recovery` stores the remaining journaled state, which the other
            // components restore as jobs are submitted.
            controls: recovered.controls.clone(),
            recovery: RecoveryTracker::new(recovered, config.is_follower),
            // The time of the last task start is journaled. The driver (the manager's caller) resends the backpressure.
            admission: AdmissionControl::new(has_started_tasks),
            // Outcomes, commits, counters, durations and excluded hosts are journaled. Dependency states and totals are
            // derived.
            jobs: JobTable::new(config.task_ids.clone()),
            // Retry states are journaled. The set of delayed tasks is derived.
            retries: Default::default(),
            // Assigned attempts are journaled, as are failures that the user has retried. Agents report the attempts
            // that must be stopped.
            fencing: Default::default(),
            // Addresses, failures, updates and shutdowns are journaled. Agents report readiness. The numbers of
            // dependent jobs, and which services are moving off draining hosts, are derived.
            services: Default::default(),
            // Journaled.
            leases: Default::default(),
            // Quarantines are journaled. The evidence against hosts is derived from the journaled outcomes.
            host_health: HostHealth::new(config.quarantine_duration),
            // The journal lists them among the attempts that may still be running.
            lost_attempts: Default::default(),
            // A halt and inherited failures are journaled. The driver resends any other reason to stop.
            shutdown: Default::default(),
            // Derived from the components above.
            queue: Default::default(),
            scheduler: Default::default(),
            // Reported by the driver and the agents. Attempt numbers and timeouts are reset.
            hosts: Default::default(),
            workers: WorkerTable::new(config.policy),
            // The driver reports where a task's inputs are when it stages an attempt. The waits start again.
            locality: Default::default(),
            // Valid only within one event.
            now: Default::default(),
            effects: Vec::new(),
            config,
        }
    }

    /// Journals scheduling state for the next manager.
    pub(super) fn save_state(&mut self, state: SavedState) {
        self.effects.push(ManagerEffect::Record(ManagerRecord::Saved(state)));
    }

    /// Restores the batch-wide state, and starts the phase in which the previous manager's running attempts are
    /// adopted.
    pub(super) fn restore_batch_state(&mut self) {
        self.admission.restore(self.recovery.schedule_mut(), self.now);
        self.host_health.restore(self.recovery.schedule_mut(), self.now, &mut self.effects);
        self.leases.restore(self.recovery.schedule_mut());
        self.shutdown.inherited_failures.append(&mut self.recovery.schedule_mut().inherited_failures);
        self.retries.restore_failed_hosts(self.recovery.schedule_mut(), self.now);
        self.recovery.start_adoption(self.now + self.config.unhealthy_after);
        self.lost_attempts.record_contact(self.now);
    }

    /// Restores the tasks that were just added to a job. Returns true if some of them may now be finished or held back,
    /// and false if there was nothing to restore.
    pub(super) fn restore_tasks(&mut self, job: JobId, indexes: Range<u32>) -> bool {
        if !self.recovery.may_have_unrestored_tasks() && self.controls.cancelled_tasks.is_empty() {
            return false;
        }
        let task_range = TaskId { job, index: indexes.start }..TaskId { job, index: indexes.end };
        for (task, recovered) in self.recovery.take_tasks(task_range.clone()) {
            self.restore_task(task, recovered);
            if self.jobs.is_pending(task) {
                self.retries.restore(task, &mut self.jobs, self.recovery.schedule_mut(), self.now);
                self.restore_reopening(task);
            }
        }
        if let Some(&index) =
            self.recovery.schedule_mut().first_failed_index.get(&job).filter(|index| indexes.contains(index))
        {
            self.jobs.restore_failure_cause(TaskId { job, index });
        }
        for task in self.controls.cancelled_tasks.range(task_range.clone()).copied().collect::<Vec<_>>() {
            self.on_cancel_task(task, Some(CANCELLED_BY_USER));
        }
        self.hold_for_adoption(task_range);
        true
    }

    /// Handles a FAILED task that the user retried before its failure was reported: delivers that failure, and then
    /// reopens the task so that it runs again. Does nothing for other tasks.
    fn restore_reopening(&mut self, task: TaskId) {
        if let Some(outcome) = self.recovery.take_superseded_failure(task) {
            self.fencing.start_reopening(task, &self.config, self.now);
            let report = ManagerReport::Reopened { tasks: BTreeSet::from([task]) };
            self.effects.extend([
                ManagerEffect::Deliver(outcome),
                ManagerEffect::Reopen { task },
                ManagerEffect::Report(report),
            ]);
        }
    }

    /// Returns true while results that a previous manager accepted are still being committed.
    pub(super) fn has_recovered_commits(&self) -> bool {
        self.jobs.commits().values().any(|result| result.attempt.epoch < self.config.epoch)
    }

    pub(super) fn restore_task(
        &mut self,
        task: TaskId,
        RecoveredTask { state, failures, attempt_count, .. }: RecoveredTask,
    ) {
        self.jobs[task].failures = failures;
        self.jobs[task].attempt_count = attempt_count;
        match state {
            RecoveredTaskState::Unfinished => {}
            RecoveredTaskState::Committing(result) => {
                self.jobs.start_commit(*result);
                self.effects.push(ManagerEffect::Commit { task });
            }
            RecoveredTaskState::Finished(recovered) => {
                self.restore_final_state(task, recovered.outcome.state);
                if let (TaskLifecycle::Failed, Some(reason)) = (recovered.outcome.state, &recovered.outcome.reason) {
                    self.services.record_permanent_failure(task, reason);
                }
                if !recovered.is_reported {
                    self.effects.push(ManagerEffect::Deliver(recovered.outcome));
                }
            }
            // This state means that the task is COMPLETED and its outcome has been reported.
            RecoveredTaskState::Reported => self.restore_final_state(task, TaskLifecycle::Completed),
        }
    }

    fn restore_final_state(&mut self, task: TaskId, lifecycle: TaskLifecycle) {
        let state = match lifecycle {
            TaskLifecycle::Completed => TaskState::Completed,
            TaskLifecycle::Failed => TaskState::Failed,
            // A CANCELLED task runs again, and the other states are not final.
            _ => return,
        };
        self.set_final_state(task, state);
    }
}
