//! Handles messages from workers, and applies the outcome of each attempt to its task.
//!
//! An attempt is *live* while its outcome can still affect its task. A service is *retired* once no job needs it, and
//! its replicas then no longer restart.

use std::time::Duration;

use titan_proto::command::ProcessExit;
use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, FailureCause, ResultSummary, ToAgent, ToManager};

use super::Manager;
use crate::effect::{
    AcceptedResult, AttemptEnd, EndCause, ManagerEffect, ManagerRecord, ManagerReport, TaskOutcome, UnstartedTasks,
    WasteReason,
};
use crate::event::{HostId, WorkerId};
use crate::saved_state::{AttemptInfo, SavedState};
use crate::state::jobs::TaskState;
use crate::worker::{AssignedAttempt, AttemptPhase, WorkerLoad};

impl Manager {
    pub(super) fn on_message(&mut self, worker: WorkerId, message: ToManager) {
        if self.workers.get(worker).is_none() {
            // Ignore late messages from a lost worker.
            if let ToManager::Finished { attempt, .. } = message {
                self.discard_late_result(attempt);
            }
            return;
        }
        match message {
            ToManager::Started { attempt } => self.on_attempt_started(worker, attempt),
            ToManager::Finished { attempt, outcome, process } => {
                self.on_attempt_finished(worker, attempt, outcome, process);
            }
            ToManager::Recalled { attempt } => self.on_attempt_recalled(worker, attempt),
            ToManager::AlreadyStarted { attempt } => {
                if self
                    .workers
                    .record_started(worker, attempt, self.now)
                    .is_some_and(|assignment| assignment.phase == AttemptPhase::Recalling)
                {
                    self.workers.set_phase(attempt, AttemptPhase::Running);
                }
            }
            ToManager::SendingResults { attempts } => self.workers.record_sending_results(worker, &attempts),
            ToManager::LeaseSet => self.on_lease_set(worker),
            ToManager::Draining => self.on_agent_draining(worker),
            // The manager's caller handles file transfers, user-facing messages and the end of a session.
            ToManager::RequestBlob(_)
            | ToManager::Transfers(_)
            | ToManager::Drained
            | ToManager::WorkersStopped
            | ToManager::ResultsLost { .. }
            | ToManager::InputCopied { .. }
            | ToManager::HeldAttempts { .. }
            | ToManager::LeftoverProcesses { .. }
            | ToManager::ReplicaOutput { .. }
            | ToManager::FilesRetained(_)
            | ToManager::Checkpoint { .. }
            | ToManager::Warning { .. } => {}
            ToManager::Gpus(status) => {
                self.workers.set_gpus(worker, &status);
                self.queue.request_schedulability_check();
            }
            ToManager::ReplicaReady { attempt, endpoint } => self.on_replica_ready(worker, attempt, endpoint),
            ToManager::CapacityChanged { max_tasks, reason } => self.on_capacity_changed(worker, max_tasks, reason),
            ToManager::Load { load_hundredths, free_memory_bytes } => {
                self.workers.set_load(worker, WorkerLoad { load_hundredths, free_memory_bytes });
            }
        }
    }

    pub(super) fn on_unsent_attempt_finished(&mut self, worker: WorkerId, attempt: AttemptId, outcome: AttemptOutcome) {
        if self.workers.get(worker).is_some() {
            self.on_attempt_finished(worker, attempt, outcome, None);
        } else {
            self.discard_late_result(attempt);
        }
    }

    pub(super) fn on_staging_recalled(&mut self, worker: WorkerId, attempt: AttemptId) {
        if self.workers.get(worker).is_some() {
            self.on_attempt_recalled(worker, attempt);
        }
    }

    /// Discards the result of a lost worker's attempt, unless the next agent may still offer its outcome.
    fn discard_late_result(&mut self, attempt: AttemptId) {
        if !self.workers.attempts().contains_key(&attempt) && !self.lost_attempts.contains_attempt(attempt) {
            self.effects.push(ManagerEffect::DiscardResult { attempt });
        }
    }

    fn on_attempt_started(&mut self, worker: WorkerId, attempt: AttemptId) {
        let assignment = self.workers.record_started(worker, attempt, self.now);
        let Some(AssignedAttempt { task, .. }) = assignment.filter(|assignment| assignment.phase.is_live()) else {
            return;
        };
        self.workers.set_phase(attempt, AttemptPhase::Running);
        self.locality.remove(task);
        self.effects.push(ManagerEffect::Report(ManagerReport::Started {
            task,
            attempt,
            host: self.workers[&worker].host,
        }));
        if self.lost_attempts.take_unknown_effects(task) {
            self.effects.push(ManagerEffect::Report(ManagerReport::RunsAgain { task }));
        }
        // Journaling every start would slow down short tasks. `save_deferred_starts` covers those that run longer.
        if !self.jobs[task.job].durations.are_short() {
            self.save_state(SavedState::Running { attempt, elapsed: Duration::ZERO });
        }
    }

    /// Sets the number of tasks that a worker can currently run. Excess attempts stay queued on the worker and may be
    /// recalled.
    fn on_capacity_changed(&mut self, worker: WorkerId, max_tasks: u32, reason: String) {
        let slots = self.workers[&worker].capacity.slots;
        let usable_slots = max_tasks.clamp(1, slots);
        self.workers.set_usable_slots(worker, usable_slots);
        self.workers.update_slot_limit(worker, &mut self.effects);
        if usable_slots < slots {
            let host = self.workers[&worker].host;
            self.effects.push(ManagerEffect::Report(ManagerReport::SlotsReduced { host, usable_slots, slots, reason }));
        }
    }

    pub(super) fn on_attempt_recalled(&mut self, worker: WorkerId, attempt: AttemptId) {
        // An agent cannot return an attempt that it has reported as started. Ignore such a message, because the attempt
        // may still be running.
        if self.workers.attempt_on(worker, attempt).is_none_or(|assignment| assignment.started_at.is_some()) {
            return;
        }
        let assignment = self.release_attempt(attempt);
        self.record_attempt_dropped(attempt);
        self.uncount_attempt(assignment.task, attempt);
        if assignment.phase.is_live() {
            self.jobs.remove_attempt(assignment.task, attempt);
            self.reschedule(assignment.task);
        } else {
            self.reschedule_if_waiting_for(assignment.task, attempt);
        }
    }

    /// Removes an attempt that never started from its task's attempt count. Attempts of previous managers remain
    /// counted.
    fn uncount_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        if attempt.epoch == self.config.epoch && !self.jobs.state(task).is_final() {
            self.jobs[task].attempt_count -= 1;
        }
    }

    fn on_attempt_finished(
        &mut self,
        worker: WorkerId,
        attempt: AttemptId,
        outcome: AttemptOutcome,
        process: Option<ProcessExit>,
    ) {
        let host = self.workers[&worker].host;
        let attempt_info = |task| AttemptInfo { task, attempt, host, process };
        match self.workers.attempt_on(worker, attempt) {
            Some(assignment) if assignment.phase.is_live() => {
                let run_time_us = match &outcome {
                    AttemptOutcome::Completed(summary) => Some(summary.run_time_us),
                    _ => process.map(|process| process.wall_us),
                };
                let cause = self.on_live_attempt_finished(attempt_info(assignment.task), outcome);
                self.report_end(attempt, &assignment, host, run_time_us.map(Duration::from_micros), cause);
            }
            assignment => self.on_late_outcome(host, attempt, assignment, &outcome),
        }
        self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Acknowledge { attempt } });
    }

    fn on_live_attempt_finished(&mut self, attempt_info: AttemptInfo, outcome: AttemptOutcome) -> EndCause {
        let AttemptInfo { task, attempt, .. } = attempt_info;
        let was_being_replaced = self.services.is_being_replaced(task.job, attempt);
        let AssignedAttempt { worker, phase, started_at, has_exited, slot_free_at, .. } = self.release_attempt(attempt);
        if attempt.epoch < self.config.epoch {
            self.recovery.mark_accounted_for(attempt);
        }
        if let (AttemptOutcome::Completed(summary), Some(started_at)) = (&outcome, started_at) {
            self.jobs.record_duration(task.job, self.now.since(started_at));
            // The result of an adopted attempt may have waited for a manager.
            if attempt.epoch == self.config.epoch {
                self.locality.record_result(summary, started_at, self.now);
                self.workers.record_slot_use(worker, slot_free_at, summary, self.now);
            }
        }
        let has_run = phase == AttemptPhase::Running || has_exited;
        let was_cancelled = outcome == AttemptOutcome::Cancelled;
        if was_cancelled && !has_run {
            self.uncount_attempt(task, attempt);
        }
        if matches!(outcome, AttemptOutcome::Failed { cause: FailureCause::Preempted, .. }) && !has_exited {
            // Any further task on this worker would also be preempted.
            self.workers.expire_allocation(worker, self.now);
        }
        if was_being_replaced && !self.services.is_retired(task.job) {
            // The replica was asked to stop, so its exit status does not indicate a failure of the service.
            return self.discard_and_reschedule(attempt_info);
        }
        if was_cancelled && self.workers[&worker].is_exiting && !self.is_stopping() {
            self.on_attempt_drained(attempt_info, has_run);
            return EndCause::Wasted(WasteReason::Lost);
        }
        if was_cancelled && has_exited {
            self.record_unknown_effects(task);
        }
        // Stopping a replica is always deliberate: its service is no longer needed, or it is being replaced. The
        // cancellation of a replica is therefore never unexpected.
        let is_cancellation_expected =
            self.is_stopping() || phase == AttemptPhase::Stopping || self.services.contains(task.job);
        self.on_live_outcome(attempt_info, outcome, is_cancellation_expected)
    }

    /// Ignores the outcome of an attempt that was cancelled, or that the worker does not hold (no `assignment`).
    fn on_late_outcome(
        &mut self,
        host: HostId,
        attempt: AttemptId,
        assignment: Option<AssignedAttempt>,
        outcome: &AttemptOutcome,
    ) {
        if let Some(AssignedAttempt { task, started_at, .. }) = assignment {
            self.release_attempt(attempt);
            if started_at.is_none() && *outcome == AttemptOutcome::Cancelled {
                self.uncount_attempt(task, attempt);
            }
        }
        // If another worker holds this attempt, the stored result belongs to that worker and must not be discarded.
        if !self.workers.attempts().contains_key(&attempt) {
            self.effects.push(ManagerEffect::DiscardResult { attempt });
        }
        self.effects.push(ManagerEffect::Report(ManagerReport::LateOutcome { attempt, host }));
        if let Some(AssignedAttempt { task, .. }) = assignment {
            // The outcome of a CANCELLED task does not show that its host has stopped the attempt.
            if self.jobs.state(task) == TaskState::Cancelled {
                self.record_attempt_dropped(attempt);
            }
            self.reschedule_if_waiting_for(task, attempt);
        } else if self.recovery.record_unknown_attempt_stopped(host, attempt) {
            self.mark_host_clean(host);
        }
    }

    /// Applies the outcome of a live attempt. A cancellation counts as a failure unless `is_cancellation_expected` is
    /// set.
    fn on_live_outcome(
        &mut self,
        attempt_info: AttemptInfo,
        outcome: AttemptOutcome,
        is_cancellation_expected: bool,
    ) -> EndCause {
        let is_needed_replica =
            self.services.contains(attempt_info.task.job) && !self.services.is_retired(attempt_info.task.job);
        let (cause, reason, has_result) = match outcome {
            // A replica must keep running while its service is needed, so it restarts even after a clean exit.
            AttemptOutcome::Completed(_) if is_needed_replica => return self.discard_and_reschedule(attempt_info),
            AttemptOutcome::Completed(summary) => {
                self.on_attempt_succeeded(attempt_info, summary);
                return EndCause::Succeeded;
            }
            AttemptOutcome::Cancelled if is_cancellation_expected => return self.discard_and_reschedule(attempt_info),
            AttemptOutcome::Cancelled => {
                (FailureCause::Task, "the agent cancelled the task unexpectedly".into(), false)
            }
            AttemptOutcome::Failed { reason, cause, result } => (cause, reason, result.is_some()),
        };
        let AttemptInfo { task, attempt, host, .. } = attempt_info;
        let is_excused = match cause {
            // A limited number of input changes do not use up a retry.
            FailureCause::InputsChanged => self.retries.record_input_change(task),
            FailureCause::GpuBusy | FailureCause::Preempted => {
                let is_preempted = cause == FailureCause::Preempted;
                if !is_preempted {
                    // The GPU was busy, so the attempt never started.
                    self.uncount_attempt(task, attempt);
                }
                self.effects.push(ManagerEffect::Report(ManagerReport::Requeued { task, host, is_preempted }));
                true
            }
            // The command has run in part, so repeating it needs the user's consent.
            FailureCause::CacheEvicted => self.jobs.allows_overlap(task),
            FailureCause::Task | FailureCause::HostDegraded | FailureCause::HostUnsuitable | FailureCause::Setup => {
                false
            }
        };
        if is_excused {
            return self.discard_and_reschedule(attempt_info);
        }
        self.on_attempt_failed(attempt_info, cause, &reason, has_result);
        EndCause::Wasted(WasteReason::Failed)
    }

    /// Reports the end of an attempt, if it was running in `assignment`.
    pub(super) fn report_end(
        &mut self,
        attempt: AttemptId,
        assignment: &AssignedAttempt,
        host: HostId,
        run_time: Option<Duration>,
        cause: EndCause,
    ) {
        if let Some(started) = assignment.as_running(attempt, host, self.now) {
            self.effects.push(ManagerEffect::AttemptEnded(AttemptEnd { started, run_time, cause }));
        }
    }

    /// Reports the end of an attempt that is about to be cancelled.
    pub(super) fn report_cancellation(&mut self, attempt: AttemptId, reason: WasteReason) {
        if let Some(host) = self.workers.worker_of(attempt).map(|worker| worker.host) {
            let assignment = *self.workers.attempt(attempt);
            self.report_end(attempt, &assignment, host, None, EndCause::Wasted(reason));
        }
    }

    /// Discards an attempt whose outcome counts as neither a success nor a failure, and reschedules its task.
    fn discard_and_reschedule(&mut self, AttemptInfo { task, attempt, .. }: AttemptInfo) -> EndCause {
        self.effects.push(ManagerEffect::DiscardResult { attempt });
        self.record_attempt_dropped(attempt);
        self.jobs.remove_attempt(task, attempt);
        self.reschedule(task);
        self.save_retry_state(task);
        EndCause::Wasted(WasteReason::Stopped)
    }

    fn on_attempt_succeeded(&mut self, attempt_info: AttemptInfo, summary: ResultSummary) {
        let AttemptInfo { task, attempt, host, process } = attempt_info;
        self.host_health.record_success(attempt_info, &summary, self.now, &mut self.effects);
        self.effects.push(ManagerEffect::AcceptResult { attempt, task, is_empty: summary.size_bytes == 0 });
        let result = AcceptedResult { task, attempt, host, process, summary };
        if let Some(id) = self.hosts.worker_on(host)
            && let Some(worker) = self.workers.get(id)
        {
            let run_time = Duration::from_micros(summary.run_time_us);
            self.scheduler.successor_waits.start(task, (id, worker), run_time, &self.jobs, self.now);
        }
        if self.jobs[task.job].spec.commits_outputs {
            self.start_commit(result);
        } else {
            self.complete_task(result);
        }
    }

    pub(super) fn complete_task(&mut self, result: AcceptedResult) {
        let AcceptedResult { task, attempt, host, process, summary } = result;
        self.finish_and_deliver(task, TaskState::Completed, Some(result.into()), None, Some(summary));
        let run_time = Duration::from_micros(summary.run_time_us);
        self.jobs.record_run_time(task.job, run_time);
        self.effects.push(ManagerEffect::Report(ManagerReport::Completed { task, attempt, host, run_time, process }));
    }

    pub(super) fn fail_task(&mut self, task: TaskId, reason: FailureReason, accepted_attempt: Option<AttemptInfo>) {
        self.finish_and_deliver(task, TaskState::Failed, accepted_attempt, Some(reason), None);
    }

    /// Completes a replica that is not running and whose service is no longer needed.
    pub(super) fn complete_stopped_replica(&mut self, task: TaskId) {
        self.finish_and_deliver(task, TaskState::Completed, None, None, None);
    }

    pub(super) fn cancel_task(&mut self, task: TaskId, reason: Option<String>) {
        self.finish_and_deliver(task, TaskState::Cancelled, None, reason.map(FailureReason::from), None);
    }

    /// Puts a task into a final state, journals the outcome if necessary, and delivers it to the consumer of the job's
    /// results.
    ///
    /// `accepted_attempt` is the attempt whose result was stored, if any.
    fn finish_and_deliver(
        &mut self,
        task: TaskId,
        state: TaskState,
        accepted_attempt: Option<AttemptInfo>,
        reason: Option<FailureReason>,
        summary: Option<ResultSummary>,
    ) {
        let previous_state = self.set_final_state(task, state);
        self.unschedule_task(task, previous_state, accepted_attempt.map(|attempt_info| attempt_info.attempt));
        let last_attempt = accepted_attempt.or(self.retries.remove(task));
        let outcome = TaskOutcome {
            task,
            state: self.lifecycle(task),
            attempt: last_attempt.map(|attempt_info| attempt_info.attempt),
            attempt_count: self.jobs[task].attempt_count,
            host: last_attempt.map(|attempt_info| attempt_info.host),
            has_result: accepted_attempt.is_some(),
            process: last_attempt.and_then(|attempt_info| attempt_info.process),
            reason,
        };
        // A CANCELLED task is reopened if the batch is resumed, and may then need the part of a result that has
        // arrived.
        if state != TaskState::Cancelled {
            let failed_host = if state == TaskState::Failed { outcome.host } else { None };
            self.retries.set_failed_host(task, failed_host);
            self.discard_lost_attempt(task);
        }
        if outcome.must_be_journaled() {
            self.effects.push(ManagerEffect::Record(ManagerRecord::TaskFinished { outcome: outcome.clone(), summary }));
        }
        self.deliver(outcome);
    }

    fn deliver(&mut self, outcome: TaskOutcome) {
        let Some(tasks) = UnstartedTasks::from_outcome(&outcome) else {
            return self.effects.push(ManagerEffect::Deliver(outcome));
        };
        if let Some(ManagerEffect::DeliverUnstarted(earlier_tasks)) = self.effects.last_mut()
            && earlier_tasks.try_append(&tasks)
        {
            return;
        }
        self.effects.push(ManagerEffect::DeliverUnstarted(tasks));
    }

    /// Puts a task into a final state and returns its previous state. If this finishes the job, the job no longer keeps
    /// its services running.
    pub(super) fn set_final_state(&mut self, task: TaskId, state: TaskState) -> TaskState {
        let previous_state = self.jobs.finish(task, state);
        if self.jobs[task.job].is_finished() {
            self.services.remove_unfinished_job(task.job, &self.jobs[task.job].spec.dependencies);
        }
        previous_state
    }

    /// Stops scheduling a task that needs no more attempts, and cancels all of its attempts except the accepted one.
    pub(super) fn unschedule_task(
        &mut self,
        task: TaskId,
        previous_state: TaskState,
        accepted_attempt: Option<AttemptId>,
    ) {
        self.cancel_requeue(task);
        self.locality.remove(task);
        self.clear_task_holds(task);
        let has_succeeded = matches!(self.jobs.state(task), TaskState::Committing | TaskState::Completed);
        let reason = if has_succeeded { WasteReason::Superseded } else { WasteReason::Stopped };
        for attempt in previous_state.live_attempts().filter(|&attempt| Some(attempt) != accepted_attempt) {
            self.report_cancellation(attempt, reason);
            if self.should_keep_result_on_host(attempt) {
                self.workers.set_phase(attempt, AttemptPhase::Cancelling);
            } else {
                self.workers.cancel(attempt, &mut self.effects);
            }
            self.remove_replica_attempt(task, attempt);
        }
    }

    /// Journals that an attempt can no longer be running, so that the next manager does not wait for it.
    pub(super) fn record_attempt_dropped(&mut self, attempt: AttemptId) {
        self.effects.push(ManagerEffect::Record(ManagerRecord::AttemptDropped { attempt }));
    }

    /// Removes an attempt that its worker no longer holds.
    pub(super) fn release_attempt(&mut self, attempt: AttemptId) -> AssignedAttempt {
        let assignment = self.workers.release(attempt, &self.jobs);
        self.workers.update_slot_limit(assignment.worker, &mut self.effects);
        self.remove_replica_attempt(assignment.task, attempt);
        assignment
    }
}
