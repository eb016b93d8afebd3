//! Handles failed attempts: decides whether a task is retried, and which hosts the retry must avoid.
//!
//! Two special cases apply to service replicas. A service is *retired* once no job needs it, and its replicas then no
//! longer restart. During a rolling update, a replica that would fail permanently is *suspended* until the next update
//! instead.

use std::time::Duration;

use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::FailureCause;

use super::Manager;
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport};
use crate::event::HostId;
use crate::row_limits::MemoryRaise;
use crate::saved_state::{AttemptInfo, SavedState};
use crate::state::retries::retry_delay;
use crate::worker::AttemptPhase;

impl Manager {
    /// Handles a failed attempt. `has_result` is true if the output that it produced before failing was received.
    pub(super) fn on_attempt_failed(
        &mut self,
        attempt_info: AttemptInfo,
        cause: FailureCause,
        reason: &FailureReason,
        has_result: bool,
    ) {
        let AttemptInfo { task, attempt, host, .. } = attempt_info;
        if let Some(memory_bytes) = self.jobs.next_memory_bytes(task, attempt)
            && reason.kind() == FailureKind::MemoryLimitExceeded
        {
            return self.rerun_with_memory(attempt_info, reason, memory_bytes);
        }
        let is_task_fault = match cause {
            // A failed speculative attempt does not count against the task, because the first attempt is still running.
            FailureCause::Task | FailureCause::InputsChanged | FailureCause::CacheEvicted => {
                !self.is_speculative(task, attempt)
            }
            // The failure uses up a retry only if the task cannot move to another host.
            FailureCause::HostDegraded => !self.has_alternative_host(task, host),
            FailureCause::HostUnsuitable | FailureCause::Setup | FailureCause::GpuBusy | FailureCause::Preempted => {
                false
            }
        };
        // A failed setup is reported for each task of the job, but counts as only one host fault.
        let is_repeated_setup_failure =
            cause == FailureCause::Setup && self.jobs[task.job].excluded_hosts.contains_key(&host);
        self.jobs.remove_attempt(task, attempt);
        self.host_health.record_failure(attempt_info, reason, is_task_fault, self.now);
        let (report, mut final_error) = if is_task_fault {
            self.record_task_failure(attempt_info, reason)
        } else {
            self.exclude_host(attempt_info, cause, reason)
        };
        if self.is_updating(task.job) {
            self.services.record_update_failure(task, attempt, reason);
        }
        if let Some(reason) = &final_error {
            let is_suspended = self.try_suspend_replica(task, reason);
            if is_suspended {
                // A suspended replica stays PENDING, so it has no final error.
                final_error = None;
            }
        }
        // Only the output of the task's final attempt is stored.
        let accepted_attempt = (final_error.is_some() && has_result).then_some(attempt_info);
        self.effects.push(match accepted_attempt {
            Some(_) => ManagerEffect::AcceptResult { attempt, task, is_empty: false },
            None => ManagerEffect::DiscardResult { attempt },
        });
        self.services.record_replica_failure(task, reason);
        let record = ManagerRecord::AttemptFailed { task, attempt, host, reason: reason.to_string(), is_task_fault };
        self.effects.extend([ManagerEffect::Record(record), ManagerEffect::Report(report)]);
        match final_error {
            Some(reason) => {
                self.services.record_permanent_failure(task, &reason);
                self.fail_task(task, reason, accepted_attempt);
            }
            None => {
                self.save_retry_state(task);
                self.ping_service_hosts(task.job);
                self.reschedule(task);
            }
        }
        if matches!(cause, FailureCause::HostDegraded | FailureCause::Setup) && !is_repeated_setup_failure {
            self.record_host_fault(host, reason);
        }
    }

    /// Gives a task more memory, after an attempt was killed for exceeding its limit. The user has planned for this, so
    /// it counts against neither the task nor the host.
    fn rerun_with_memory(&mut self, attempt_info: AttemptInfo, reason: &FailureReason, memory_bytes: u64) {
        let AttemptInfo { task, attempt, host, .. } = attempt_info;
        let raise = MemoryRaise { memory_bytes, last_old_attempt: self.workers.newest_attempt(self.config.epoch) };
        self.jobs.remove_attempt(task, attempt);
        self.jobs.raise_memory(task, raise);
        let record = ManagerRecord::MemoryRaised { task, attempt, host, reason: reason.to_string(), raise };
        let report = ManagerReport::MemoryRaised { task, host, reason: reason.to_string(), memory_bytes };
        self.effects.extend([
            ManagerEffect::DiscardResult { attempt },
            ManagerEffect::Record(record),
            ManagerEffect::Report(report),
        ]);
        self.save_retry_state(task);
        self.reschedule(task);
        self.queue.request_schedulability_check();
    }

    /// Returns true if an attempt is a speculative duplicate: an earlier attempt of the same task is still running on a
    /// HEALTHY worker.
    fn is_speculative(&self, task: TaskId, attempt: AttemptId) -> bool {
        let is_running = |other| {
            self.workers.attempt(other).phase == AttemptPhase::Running && self.workers.is_on_healthy_worker(other)
        };
        self.jobs.state(task).live_attempts().any(|other| other < attempt && is_running(other))
    }

    /// Records a failure that the task caused. Returns the report, and the task's final error if no retries remain.
    fn record_task_failure(
        &mut self,
        attempt_info: AttemptInfo,
        reason: &FailureReason,
    ) -> (ManagerReport, Option<FailureReason>) {
        let AttemptInfo { task, host, process, .. } = attempt_info;
        let data_loss_reason = self.data_loss_reason(task);
        self.jobs[task].failures += 1;
        let spec = &self.jobs[task.job].spec;
        let max_retries =
            if self.services.is_retired(task.job) || data_loss_reason.is_some() { 0 } else { spec.retries };
        let attempt_number = self.jobs[task].failures;
        let max_attempts = max_retries.saturating_add(1);
        let retry_after = if attempt_number < max_attempts {
            retry_delay(spec, attempt_number, process.is_some())
        } else {
            Duration::ZERO
        };
        self.retries.record_failure(attempt_info, (!retry_after.is_zero()).then_some(self.now + retry_after), self.now);
        let report = ManagerReport::AttemptFailed {
            task,
            host,
            reason: reason.to_string(),
            attempt_number,
            max_attempts,
            retry_after,
            process,
        };
        let final_reason = data_loss_reason.map_or_else(
            || reason.clone(),
            |loss| {
                let kind = if loss.kind() == FailureKind::Other { reason.kind() } else { loss.kind() };
                FailureReason::new(kind, format!("{reason}; {loss}"))
            },
        );
        (report, (attempt_number >= max_attempts).then_some(final_reason))
    }

    /// Returns true if another host can run the task, or is still starting and may be able to.
    fn has_alternative_host(&self, task: TaskId, host: HostId) -> bool {
        let is_alternative = |other: HostId| other != host && !self.controls.drained_hosts.contains(&other);
        let may_run_once_started = |other: HostId| is_alternative(other) && !self.cluster().is_excluded(task, other);
        self.hosts.starting().any(may_run_once_started)
            || self.workers.values().any(|worker| is_alternative(worker.host) && self.cluster().can_run(task, worker))
    }

    /// Permanently excludes a host for a task, or for the entire job if its setup failed. Returns the report, and the
    /// task's final error if no suitable host remains.
    fn exclude_host(
        &mut self,
        attempt_info: AttemptInfo,
        cause: FailureCause,
        reason: &FailureReason,
    ) -> (ManagerReport, Option<FailureReason>) {
        let AttemptInfo { task, host, .. } = attempt_info;
        // The queue groups jobs that can run on the same hosts into a class. A job must leave that class once it
        // excludes a host.
        if cause == FailureCause::Setup {
            let is_newly_excluded = self.jobs.exclude_host(task.job, host, reason.to_string());
            if is_newly_excluded {
                self.queue.assign_unique_class(task.job);
            }
        }
        self.retries.record_host_failure(attempt_info, (cause != FailureCause::Setup).then_some(reason));
        let report = if cause == FailureCause::Setup {
            self.save_state(SavedState::JobExcluded { job: task.job, host, reason: reason.to_string() });
            self.queue.request_schedulability_check();
            ManagerReport::SetupFailed { task, host, reason: reason.to_string() }
        } else {
            self.save_state(SavedState::TaskExcluded { task, host, reason: reason.clone() });
            ManagerReport::HostExcluded { task, host, reason: reason.to_string() }
        };
        (report, (self.jobs.is_pending(task) && self.is_unschedulable(task)).then(|| self.unschedulable_reason(task)))
    }

    /// Decides what happens to an unfinished task after an attempt has ended or its retry delay has elapsed. Usually
    /// the task is requeued; it is cancelled if the batch is stopping.
    pub(super) fn reschedule(&mut self, task: TaskId) {
        if !self.jobs.is_pending(task) {
            self.requeue_if_unresponsive(task);
        } else if self.is_awaited(task) {
            // An attempt of a previous manager may still be running, and will be adopted when its host reports.
        } else if self.is_stopping() {
            self.cancel_task(task, None);
        } else if self.services.is_retired(task.job) {
            self.complete_stopped_replica(task);
        } else if self.is_held(task) {
            // The task must not start yet, for example because it may still be running elsewhere. It is rescheduled
            // when its hold is released.
        } else if self.jobs.are_dependencies_satisfied(task) {
            self.enqueue_or_delay(task);
        } else {
            // A previous manager started the task when its dependencies were satisfied, which may no longer be the
            // case.
            self.reevaluate_task(task);
        }
    }

    /// Requeues a task if its only attempt is on an unresponsive worker and may overlap with a new one. Returns true if
    /// the task was requeued.
    pub(super) fn requeue_if_unresponsive(&mut self, task: TaskId) -> bool {
        let is_unresponsive = |attempt| self.workers.worker_of(attempt).is_some_and(|worker| !worker.is_healthy());
        let is_only_attempt_unresponsive = self.jobs.state(task).live_attempts().count() == 1
            && self.jobs.state(task).live_attempts().all(is_unresponsive);
        let should_requeue =
            is_only_attempt_unresponsive && self.may_start_concurrent_attempt(task) && !self.is_stopping();
        if should_requeue {
            self.enqueue_or_delay(task);
        }
        should_requeue
    }

    /// Returns true if a task that already has a live attempt may get a second one.
    fn may_start_concurrent_attempt(&self, task: TaskId) -> bool {
        let is_replaceable_replica = self.services.is_running(task.job) && !self.services.is_suspended(task);
        (is_replaceable_replica || !self.services.contains(task.job))
            && self.jobs.allows_overlap(task)
            && self.jobs.are_dependencies_satisfied(task)
    }

    /// Queues a task, or delays it until its retry is due. Fails the task if its row has no valid limits.
    ///
    /// The queue groups interchangeable tasks into classes, and placement examines only the first task of each class. A
    /// task with retry state, raised memory or a preferred host is queued individually instead, because it may have to
    /// avoid hosts that the other tasks can use.
    pub(super) fn enqueue_or_delay(&mut self, task: TaskId) {
        if let Some(error) = self.jobs.row_error(task) {
            return self.fail_task(task, error.into(), None);
        }
        let is_delayed = self.retries.try_delay(task);
        // The task may have been queued while its previous attempt was still live.
        if is_delayed || self.queue.contains(task) {
            return;
        }
        let is_like_new_task = self.jobs.is_pending(task)
            && !self.retries.contains(task)
            && !self.jobs.has_raised_memory(task)
            && self.locality.get(task).is_none();
        if is_like_new_task {
            // A lost host may return thousands of tasks. Add them to their class, so that placement examines only the
            // first one.
            self.queue.add(task);
            self.jobs.request_row_check(task.job);
        } else {
            self.queue.requeue(task);
        }
    }

    /// Removes a task from the queue if it was queued individually (see [`Self::enqueue_or_delay`]), and cancels its
    /// retry delay.
    pub(super) fn cancel_requeue(&mut self, task: TaskId) {
        self.queue.remove_requeued(task);
        self.retries.cancel_delay(task);
    }

    /// Journals a task's counters and retry delay, unless the task has finished running.
    pub(super) fn save_retry_state(&mut self, task: TaskId) {
        if !self.jobs.state(task).is_done_running() {
            self.save_state(self.retries.saved_state(task, &self.jobs, self.now));
            if self.jobs.state(task).live_attempts().next().is_some() {
                self.save_state(SavedState::AttemptUncounted { task });
            }
        }
    }
}
