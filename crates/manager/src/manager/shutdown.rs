//! Stops and finishes a batch: when the user cancels it, `--halt` triggers, no usable worker remains, or all tasks have
//! finished.

use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::config::HaltPolicy;
use crate::effect::{FinishReason, ManagerEffect};
use crate::saved_state::SavedState;
use crate::state::shutdown::{StopReason, is_halt_triggered};
use crate::status::TaskCounts;

/// How long an interrupted batch waits for the results that are being downloaded.
const DOWNLOAD_GRACE_PERIOD: Duration = Duration::from_secs(1);

impl Manager {
    /// Returns true if no more tasks will start, because the batch is cancelled or halted.
    pub fn is_stopping(&self) -> bool {
        self.shutdown.reason().is_some()
    }

    /// Returns true if the batch is stopping its running tasks, instead of letting them finish.
    pub fn is_stopping_running_tasks(&self) -> bool {
        matches!(
            self.shutdown.reason(),
            Some(StopReason::Cancelled | StopReason::Halted(HaltPolicy { is_immediate: true, .. }))
        )
    }

    /// Returns true once the batch has finished and ignores all events. [`ManagerEffect::Finished`] may still be
    /// waiting for a journal sync.
    pub fn has_finished(&self) -> bool {
        self.shutdown.completion().is_some()
    }

    pub(super) fn on_cancel(&mut self) {
        self.save_state(SavedState::Interrupted);
        self.shutdown.cancelled_at.get_or_insert(self.now);
        self.stop_batch(StopReason::Cancelled);
    }

    /// Returns true if the batch was interrupted while only the attempt's result remained to be downloaded. Such an
    /// attempt is not cancelled, so its agent stores the result when it exits, and the next manager adopts it.
    pub(super) fn should_keep_result_on_host(&self, attempt: AttemptId) -> bool {
        self.shutdown.cancelled_at.is_some() && self.workers.attempt(attempt).is_sending_result
    }

    /// Stops waiting for downloads once an interrupted batch has nothing else to wait for.
    fn abandon_downloads_if_interrupted(&mut self) {
        if self.shutdown.cancelled_at.is_none_or(|cancelled_at| self.now.since(cancelled_at) < DOWNLOAD_GRACE_PERIOD) {
            return;
        }
        let assignments = self.workers.attempts().values();
        let live_assignments =
            assignments.filter(|held| held.phase.is_live() && !self.services.contains(held.task.job));
        let tasks: Option<Vec<TaskId>> =
            live_assignments.map(|held| held.is_sending_result.then_some(held.task)).collect();
        for task in tasks.unwrap_or_default() {
            self.on_cancel_task(task, None);
        }
    }

    /// Cancels the tasks that have not stopped within the grace period, without waiting for their hosts to confirm.
    pub(super) fn on_stop_timed_out(&mut self) {
        let assigned_tasks = self.workers.attempts().values().map(|assignment| assignment.task);
        let held_tasks = self.fencing.holds().flat_map(|hold| hold.tasks.iter().copied());
        // Skip replicas: a service shuts down only after the tasks that use it have finished.
        let tasks: Vec<TaskId> =
            assigned_tasks.chain(held_tasks).filter(|task| !self.services.contains(task.job)).collect();
        for task in tasks {
            self.on_cancel_task(task, None);
        }
        if self.shutdown.is_interrupted() {
            self.recovery.stop_awaiting_all();
            self.cancel_all_pending_tasks();
        }
    }

    /// After an immediate halt, abandons unresponsive workers instead of waiting for their leases. Their results are no
    /// longer needed.
    pub(super) fn abandon_unresponsive_workers(&mut self) {
        if !matches!(self.shutdown.reason(), Some(StopReason::Halted(HaltPolicy { is_immediate: true, .. }))) {
            return;
        }
        for worker in self.workers.ids_where(|worker| !worker.is_healthy()) {
            self.on_session_lost(worker, /* is_dead */ false);
            self.effects.push(ManagerEffect::CloseSession { worker });
        }
        if !self.recovery.is_adopting() {
            self.release_holds_where(|_| true);
        }
    }

    /// Cancels a task and its attempts, unless it has already finished running.
    pub(super) fn on_cancel_task(&mut self, task: TaskId, reason: Option<&str>) {
        if self.can_cancel(task) {
            self.queue.remove(task);
            self.cancel_task(task, reason.map(str::to_owned));
        }
    }

    pub(super) fn halt_if_triggered(&mut self) {
        // A follower, which replays the leading manager's records, never halts on its own. It must still receive the
        // outcomes of tasks that were running when the leader halted.
        let may_halt = !self.is_stopping() && !self.config.is_follower;
        if !may_halt {
            return;
        }
        let Some(halt) = self.config.halt else { return };
        let was_halted_before_resume = self.recovery.schedule_mut().is_halted && !self.jobs.is_empty();
        let counts = self.shutdown.without_inherited_failures(self.jobs.counts());
        if was_halted_before_resume || is_halt_triggered(halt.condition, counts.completed, counts.failed) {
            self.save_state(SavedState::Halted);
            self.stop_batch(StopReason::Halted(halt));
        }
    }

    /// Returns true if outcomes that are not counted yet may trigger the halt policy. These are the outcomes of a
    /// previous manager's attempts that hosts have yet to report, and results that are being committed.
    pub(super) fn may_be_about_to_halt(&self) -> bool {
        let Some(halt) = self.config.halt else { return false };
        let TaskCounts { completed, failed, .. } = self.shutdown.without_inherited_failures(self.jobs.counts());
        let committing = self.jobs.commits().len() as u64;
        self.recovery.is_adopting() || is_halt_triggered(halt.condition, completed + committing, failed)
    }

    /// Halts the batch because results can no longer be stored. Running tasks continue.
    pub(super) fn on_halt(&mut self) {
        if !self.is_stopping() {
            self.stop_batch(StopReason::StorageFailed);
        }
    }

    fn stop_batch(&mut self, reason: StopReason) {
        self.shutdown.stop(reason);
        self.cancel_all_pending_tasks();
        if self.is_stopping_running_tasks() {
            self.cancel_live_attempts();
        } else {
            // Take back the attempts that are queued on workers, so that no more tasks start.
            self.workers.recall(self.workers.attempts_where(|_| true), &mut self.effects);
        }
    }

    /// Cancels all live attempts except replicas, which shut down after the tasks that use them.
    ///
    /// The newest attempts are cancelled first, so that a queued attempt cannot start in the slot of a cancelled one.
    fn cancel_live_attempts(&mut self) {
        for (&attempt, assignment) in
            self.workers.attempts().iter().rev().filter(|(_, assignment)| assignment.phase.is_live())
        {
            if !self.services.contains(assignment.task.job) && !self.should_keep_result_on_host(attempt) {
                self.effects
                    .push(ManagerEffect::Send { worker: assignment.worker, message: ToAgent::Cancel { attempt } });
            }
        }
    }

    /// Cancels the PENDING tasks, whatever they are waiting for. Skips the tasks that a previous manager may have left
    /// running on a host that has not reconnected yet.
    pub(super) fn cancel_all_pending_tasks(&mut self) {
        let mut tasks = self.queue.drain();
        for agent in self.fencing.awaited_agents_where(|hold| !self.recovery.awaits(hold.host)) {
            tasks.extend(self.fencing.release_hold(agent).unwrap_or_default());
        }
        tasks.extend(self.retries.take_delayed());
        tasks.extend(self.fencing.stopping_or_reopening());
        tasks.extend(self.services.suspended().map(|(task, _)| task));
        // Tasks that are waiting for dependencies are not in the queue.
        let dependent_jobs = self.jobs.ids().filter(|job| !self.jobs[*job].spec.dependencies.is_empty());
        tasks.extend(dependent_jobs.flat_map(|job| self.jobs.tasks(job)));
        self.cancel_pending_tasks(tasks, None);
        self.jobs.clear_finish_events();
    }

    /// Cancels each of these tasks that is PENDING, unless a previous manager may have left it running.
    pub(super) fn cancel_pending_tasks(&mut self, tasks: impl IntoIterator<Item = TaskId>, reason: Option<&str>) {
        for task in tasks {
            if self.jobs.is_pending(task) && !self.is_awaited(task) {
                self.cancel_task(task, reason.map(str::to_owned));
            }
        }
    }

    pub(super) fn finish_batch_if_done(&mut self) {
        self.abandon_downloads_if_interrupted();
        let leader_reason = self.shutdown.leader_finish_reason();
        // Commits need no worker, so let them finish before giving up for lack of workers.
        let may_give_up = !self.is_stopping() && self.jobs.commits().is_empty() && leader_reason.is_none();
        let reason = if self.jobs.have_all_finished(self.is_stopping()) {
            // Wait for the leader, which knows why tasks were cancelled and may still retry or add tasks.
            if self.config.is_follower && leader_reason.is_none() {
                return;
            }
            self.shutdown.finish_reason(&self.config, self.jobs.counts())
        } else if leader_reason.is_some() && self.jobs.commits().is_empty() {
            // A follower finishes with the leader's reason as soon as its commits are done.
            self.cancel_all_pending_tasks();
            self.shutdown.finish_reason(&self.config, self.jobs.counts())
        } else if may_give_up && self.has_too_few_workers() {
            FinishReason::NoWorkers
        } else if may_give_up && self.has_only_unplaceable_tasks() {
            self.shutdown.unmet_requirements = self.describe_unmet_requirements();
            if !self.workers.attempts().is_empty() {
                // Shut down the running services before finishing.
                self.shutdown.stop(StopReason::NoSuitableHost);
                self.cancel_all_pending_tasks();
                return self.shut_down_unneeded_services();
            }
            FinishReason::NoWorkers
        } else {
            return;
        };
        if reason == FinishReason::NoWorkers && leader_reason.is_none() {
            self.shutdown.stop(StopReason::Cancelled);
            self.recovery.stop_awaiting_all();
            self.abandon_busy_workers();
            self.cancel_all_pending_tasks();
        }
        self.effects.push(ManagerEffect::Finished(self.shutdown.finish(reason, self.jobs.counts())));
    }

    /// Abandons all workers that still have tasks. The sessions of HEALTHY workers stay open, so that the driver can
    /// shut their agents down cleanly.
    fn abandon_busy_workers(&mut self) {
        for worker in self.workers.ids_where(|worker| worker.assigned_count() > 0) {
            let is_unresponsive = !self.workers[&worker].is_healthy();
            self.on_session_lost(worker, /* is_dead */ false);
            self.effects.extend(is_unresponsive.then_some(ManagerEffect::CloseSession { worker }));
        }
    }
}
