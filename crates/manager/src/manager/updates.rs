//! Rolling updates, which replace the outdated replicas of a service one at a time.
//!
//! A replica is outdated if its service's definition has changed since it started, or if a service that it references
//! has a new address. An update stops when a replica of the new version fails. It continues after the next change to
//! the service, or once that replica has restarted and is *stable* (has stayed ready for a while).
//!
//! A FAILED task cannot be restarted, because its outcome is delivered, counted and journaled. During an update, a
//! replica that has exhausted its restarts is therefore *suspended* instead of failing. It stays PENDING until the next
//! change to the service restarts it, and fails only if no other replicas keep the service alive.

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::effect::ManagerEffect;
use crate::event::JobSpec;
use crate::journal::recovered::schedule::RollingUpdate;
use crate::state::services::ReadyReplica;

impl Manager {
    /// Starts a rolling update, which supersedes any update in progress.
    pub(super) fn on_update_service(&mut self, job: JobId, spec: JobSpec) {
        if !self.services.is_running(job) {
            return;
        }
        let unreachable_replicas = self.jobs.tasks(job).filter(|task| self.fencing.waits_for_agent(*task)).collect();
        let last_attempt = self.workers.newest_attempt(self.config.epoch);
        let suspended_replicas = self.services.start_update(job, &spec, last_attempt, unreachable_replicas);
        self.jobs.update_service(job, spec);
        // Each worker gets the new definition with its next attempt of the service.
        self.workers.forget_job(job);
        for task in self.jobs.tasks(job) {
            if self.jobs.state(task).is_final() {
                continue;
            }
            let should_restart = self.retries.is_delayed(task) || suspended_replicas.contains_key(&task.index);
            if should_restart {
                self.cancel_requeue(task);
            }
            self.retries.remove(task);
            self.jobs[task].failures = 0;
            self.jobs[task].losses = 0;
            self.save_retry_state(task);
            if should_restart {
                self.reschedule(task);
            }
        }
    }

    /// Marks the attempts up to `last_attempt` as outdated in each service that references the address of
    /// `changed_service`.
    pub(super) fn mark_referencing_services_outdated(&mut self, changed_service: JobId, last_attempt: AttemptId) {
        for job in self.services.ids().collect::<Vec<_>>() {
            if self.jobs[job]
                .spec
                .service
                .as_ref()
                .is_some_and(|service| service.referenced_services.contains(&changed_service))
            {
                let saved_state = self.services.mark_outdated(job, last_attempt);
                self.save_state(saved_state);
            }
        }
    }

    /// Advances each rolling update by stopping the next outdated replicas.
    pub(super) fn advance_rolling_updates(&mut self) {
        let may_have_outdated_attempts =
            |update: &RollingUpdate| update.last_old_version_attempt.or(update.last_stale_address_attempt).is_some();
        let services = self
            .services
            .ids()
            .filter(|job| self.services.current_update(*job).is_some_and(may_have_outdated_attempts));
        for job in services.collect::<Vec<_>>() {
            if self.services.current_update(job).is_some_and(|update| update.is_in_progress)
                && self.is_ready_and_up_to_date(job)
            {
                let saved_state = self.services.finish_update(job);
                self.save_state(saved_state);
            }
            self.clear_resolved_update_failures(job);
            let outdated_attempts: Vec<AttemptId> =
                self.outdated_attempts(job).filter(|attempt| self.is_healthy_attempt(*attempt)).collect();
            for &attempt in &outdated_attempts {
                // A replica that is still starting has no clients, so it can be replaced immediately. Attempts from an
                // earlier epoch were adopted from a previous manager. They are skipped, because they may be ready
                // without having reported it yet.
                if attempt.epoch == self.config.epoch && !self.is_serving(self.workers.attempt(attempt).task) {
                    self.stop_for_replacement(attempt);
                }
            }
            let may_continue = self.services.current_update(job).is_some_and(|update| update.failures.is_empty());
            if may_continue
                && let Some(&next_attempt) = outdated_attempts.first()
                && self.are_all_replicas_serving(job)
            {
                self.stop_for_replacement(next_attempt);
            }
        }
    }

    /// Asks a replica to stop so that a new attempt can replace it. Its exit does not count as a failure.
    pub(super) fn stop_for_replacement(&mut self, attempt: AttemptId) {
        let assignment = *self.workers.attempt(attempt);
        if self.services.mark_being_replaced(assignment.task.job, attempt) {
            self.effects.push(ManagerEffect::Send { worker: assignment.worker, message: ToAgent::Retire { attempt } });
        }
    }

    /// Returns true if all replicas of a service are ready and up to date.
    pub(super) fn is_ready_and_up_to_date(&self, job: JobId) -> bool {
        self.are_all_replicas_serving(job) && self.outdated_attempts(job).next().is_none()
    }

    /// Suspends a replica that would otherwise fail permanently during an update. Returns false if the task must fail.
    pub(super) fn try_suspend_replica(&mut self, task: TaskId, reason: &FailureReason) -> bool {
        if !self.is_updating(task.job) || self.is_stopping() || self.data_loss_reason(task).is_some() {
            return false;
        }
        self.cancel_requeue(task);
        let saved_state = self.services.suspend(task, reason);
        self.save_state(saved_state);
        true
    }

    /// Fails one suspended replica for whose service [`Self::is_updating`] is no longer true. Returns true if there was
    /// one.
    pub(super) fn fail_one_suspended_replica(&mut self) -> bool {
        let candidate = self.services.suspended().find(|(task, _)| !self.is_updating(task.job));
        let Some((task, reason)) = candidate.map(|(task, reason)| (task, reason.clone())) else { return false };
        self.services.record_permanent_failure(task, &reason);
        self.fail_task(task, reason, None);
        true
    }

    /// Returns a message for each update that a failed replica has stopped.
    pub(super) fn describe_stopped_updates(&self) -> impl Iterator<Item = String> {
        self.services.ids().filter_map(|job| {
            let (index, reason) = self.services.current_update(job)?.failures.first_key_value()?;
            if !self.is_updating(job) {
                return None;
            }
            let name = &self.jobs[job].spec.name;
            let replica_number = u64::from(*index) + 1;
            Some(format!("the update of {name} is stopped because replica {replica_number} failed: {reason}"))
        })
    }

    /// Clears the update failures of replicas that have become stable, or all of them if the service is no longer
    /// updating.
    fn clear_resolved_update_failures(&mut self, job: JobId) {
        let failed_indexes = self.services.current_update(job).into_iter().flat_map(|update| update.failures.keys());
        for task in failed_indexes.map(|&index| TaskId { job, index }).collect::<Vec<_>>() {
            let is_stable = |replica: &ReadyReplica| self.services.is_stable(task, replica.attempt, self.now);
            if (self.is_serving(task) && self.services.ready_replica(task).is_some_and(is_stable))
                || !self.is_updating(job)
            {
                self.services.clear_update_failure(task);
            }
        }
    }

    /// Returns true if an update is unfinished and the service is still alive: either an old replica may be running, or
    /// enough new ones are.
    pub(super) fn is_updating(&self, job: JobId) -> bool {
        let Some(update) = self.services.current_update(job) else { return false };
        let min_ready = self.jobs[job].spec.service.as_ref().map_or(1, |service| service.min_ready.max(1)) as usize;
        let may_be_running =
            |task: &TaskId| self.jobs.state(*task).live_attempts().next().is_some() || self.is_awaited(*task);
        let running_count = || self.jobs.tasks(job).filter(may_be_running).count();
        (update.is_in_progress && running_count() >= min_ready)
            || self.outdated_attempts(job).any(|attempt| update.is_old_version(attempt))
            || update.unreachable_replicas.iter().any(|task| self.fencing.waits_for_agent(*task))
    }

    fn outdated_attempts(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        let update = self.services.current_update(job);
        let live_attempts = self.jobs.tasks(job).flat_map(|task| self.jobs.state(task).live_attempts());
        live_attempts.filter(move |attempt| update.is_some_and(|update| update.is_outdated(*attempt)))
    }

    /// Returns true if all unfinished replicas of a service are serving.
    fn are_all_replicas_serving(&self, job: JobId) -> bool {
        self.jobs.tasks(job).all(|task| self.jobs.state(task).is_final() || self.is_serving(task))
    }

    /// Returns true if a replica is ready, is on a HEALTHY worker, and is not being stopped.
    fn is_serving(&self, task: TaskId) -> bool {
        self.services.ready_replica(task).is_some_and(|replica| self.is_healthy_attempt(replica.attempt))
    }
}
