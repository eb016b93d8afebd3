//! Schedules services: jobs whose tasks, called replicas, run for as long as other jobs need them.
//!
//! A replica occupies no slot, and is restarted when it exits. Dependent jobs start once enough replicas are ready, and
//! their workers receive the replicas' endpoints (network addresses). A service that is no longer needed is *retired*:
//! its replicas are stopped and become COMPLETED.

use std::collections::BTreeSet;

use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;
use titan_proto::service::ServiceEndpoint;

use super::Manager;
use crate::effect::{ManagerEffect, ManagerReport};
use crate::event::{ServiceState, WorkerId};
use crate::saved_state::SavedState;
use crate::scheduler::Eligibility;
use crate::state::jobs::TaskState;
use crate::state::services::{AddressChange, ReadyReplica};
use crate::worker::Worker;

/// Failure reason for a replica of a retired service whose output files were lost.
pub(super) const OUTPUTS_LOST_REASON: &str =
    "the service was killed or lost its host before its outputs were downloaded";
/// Failure reason for a replica of a stateful service that exited after tasks had used it.
const DATA_LOST_REASON: &str =
    "the service lost the data that tasks had stored in it; resuming with --retry-failed reruns those tasks";

/// Why a service fails whose batch file does not say whether it is stateful.
const UNDECLARED_STATE_REASON: &str = "the service would restart without any data that tasks have stored in it; \
    set stateful = true to rerun those tasks after a loss, or stateful = false if a restart is harmless";

impl Manager {
    /// Returns true if all services that a job depends on are reachable, and none is moving off a draining host.
    pub(super) fn are_services_available(&self, job: JobId) -> bool {
        self.services.is_empty()
            || (self.services_of(job).all(|service| self.is_service_reachable(service))
                && !self.uses_moving_service(job))
    }

    pub(super) fn services_of(&self, job: JobId) -> impl Iterator<Item = JobId> {
        self.jobs[job]
            .spec
            .dependencies
            .iter()
            .map(|dependency| dependency.job)
            .filter(|job| self.services.contains(*job))
    }

    /// Returns true if a service is up, and the host of at least one ready replica responds.
    pub(super) fn is_service_reachable(&self, service: JobId) -> bool {
        self.services.is_up(service) && self.responsive_replicas(service).next().is_some()
    }

    /// Returns the attempts of a service's ready replicas that are on HEALTHY workers.
    fn responsive_replicas(&self, service: JobId) -> impl Iterator<Item = AttemptId> {
        let replicas = self.jobs.tasks(service).filter_map(|task| self.services.ready_replica(task));
        replicas.map(|replica| replica.attempt).filter(|attempt| self.workers.is_on_healthy_worker(*attempt))
    }

    /// Returns true if a task has failed, and the host of a replica that it may have used has been silent since. That
    /// host may be the cause, long before it counts as UNHEALTHY.
    pub(super) fn waits_for_service_contact(&self, task: TaskId) -> bool {
        let Some(failed_at) = self.retries.failed_at(task) else { return false };
        let mut replicas = self.services_of(task.job).flat_map(|service| self.responsive_replicas(service));
        replicas.any(|attempt| self.workers.worker_of(attempt).is_some_and(|worker| worker.last_seen < failed_at))
    }

    /// Asks the hosts of a job's services for a sign of life, so that a retry need not wait for their next heartbeat.
    pub(super) fn ping_service_hosts(&mut self, job: JobId) {
        let replicas: Vec<AttemptId> =
            self.services_of(job).flat_map(|service| self.responsive_replicas(service)).collect();
        for attempt in replicas {
            let worker = self.workers.attempt(attempt).worker;
            if self.workers[&worker].last_seen < self.now {
                // An agent answers the recall of a running attempt, and does nothing else.
                self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Recall { attempt } });
            }
        }
    }

    pub(super) fn on_replica_ready(&mut self, worker: WorkerId, attempt: AttemptId, endpoint: ServiceEndpoint) {
        let assignment = self.workers.attempt_on(worker, attempt).filter(|assignment| assignment.phase.is_live());
        let Some(task) = assignment.map(|assignment| assignment.task) else { return };
        if !self.try_keep_ready_attempt(task, attempt) {
            return;
        }
        let replica = ReadyReplica { attempt, endpoint: endpoint.clone() };
        let epoch = self.config.epoch;
        let Some(address_change) = self.services.set_ready(task, replica, epoch, self.now, &mut self.effects) else {
            return;
        };
        self.effects.push(ManagerEffect::Report(ManagerReport::ReplicaReady {
            task,
            attempt,
            host: self.workers[&worker].host,
            endpoint,
        }));
        self.broadcast_endpoints(task.job);
        // Other services may have received this service's address at startup, and must restart if it has changed.
        match address_change {
            AddressChange::Unchanged => {}
            AddressChange::Changed => {
                self.mark_referencing_services_outdated(task.job, self.workers.newest_attempt(epoch));
            }
            // Only attempts of previous managers may have a stale address. Number 0 precedes this manager's attempts.
            AddressChange::Unknown => self.mark_referencing_services_outdated(task.job, AttemptId { epoch, number: 0 }),
        }
        for dependent in self.jobs[task.job].dependents.clone() {
            self.reevaluate_gate(dependent, task.job);
        }
    }

    /// Updates a service's state when one of its attempts is no longer live. If the replica was ready, dependent
    /// workers get the new endpoints.
    pub(super) fn remove_replica_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        // A replica that was ready for long enough gets all of its restarts back.
        if self.services.is_stable(task, attempt, self.now) && !self.jobs.state(task).is_final() {
            self.jobs[task].failures = 0;
            self.jobs[task].losses = 0;
        }
        if self.services.remove_attempt(task, attempt) {
            self.effects.push(ManagerEffect::Report(ManagerReport::ReplicaUnready { task, attempt }));
            self.broadcast_endpoints(task.job);
        }
    }

    /// Sends a service's current endpoints to all workers with a job that depends on it.
    fn broadcast_endpoints(&mut self, service: JobId) {
        // Also check the attempts: the jobs of adopted attempts may be missing from `known_jobs`.
        let uses_service = |worker: &Worker| {
            let assigned_jobs = self.workers.attempts_of(worker).map(|assignment| assignment.task.job);
            worker.known_jobs.iter().copied().chain(assigned_jobs).any(|job| self.jobs[job].depends_on(service))
        };
        for worker in self.workers.ids_where(uses_service) {
            self.send_endpoints(worker, service);
        }
        if !self.is_service_reachable(service) {
            // Queued attempts must not start while their service is down.
            let dependent_attempts =
                self.workers.attempts_where(|assignment| self.jobs[assignment.task.job].depends_on(service));
            self.workers.recall(dependent_attempts, &mut self.effects);
        }
    }

    /// Broadcasts the endpoints of all services with a replica on this worker, after the worker's health has changed.
    pub(super) fn broadcast_endpoints_hosted_by(&mut self, worker: WorkerId) {
        let jobs = self.workers.attempts_of(&self.workers[&worker]).map(|assignment| assignment.task.job);
        let services: BTreeSet<JobId> = jobs.filter(|job| self.services.contains(*job)).collect();
        for service in services {
            self.broadcast_endpoints(service);
        }
    }

    fn send_endpoints(&mut self, worker: WorkerId, service: JobId) {
        let is_responsive = |replica: &&ReadyReplica| self.workers.is_on_healthy_worker(replica.attempt);
        let ready_replicas = || self.jobs.tasks(service).filter_map(|task| self.services.ready_replica(task));
        let mut endpoints: Vec<ServiceEndpoint> =
            ready_replicas().filter(is_responsive).map(|replica| replica.endpoint.clone()).collect();
        if endpoints.is_empty() {
            // Fall back to the replicas on unresponsive hosts, which may still be reachable.
            endpoints = ready_replicas().map(|replica| replica.endpoint.clone()).collect();
        }
        let message = ToAgent::ServiceEndpoints { service: self.jobs[service].spec.name.clone(), endpoints };
        self.effects.push(ManagerEffect::Send { worker, message });
    }

    /// Sends a worker the endpoints of all services that a job depends on, before the job's first attempt there.
    pub(super) fn send_endpoints_for_job(&mut self, worker: WorkerId, job: JobId) {
        for service in self.services_of(job).collect::<Vec<_>>() {
            self.send_endpoints(worker, service);
        }
    }

    /// Returns the next queued replica that can start, with its worker.
    pub(super) fn next_replica_placement(&self) -> Option<(TaskId, WorkerId)> {
        self.startable_replicas().find_map(|task| Some((task, self.find_replica_worker(task)?)))
    }

    /// Returns the suitable worker with the fewest replicas of the same service. Ties go to the worker with the fewest
    /// replicas overall.
    ///
    /// While more hosts are about to connect, no worker gets a second replica of the same service.
    pub(super) fn find_replica_worker(&self, task: TaskId) -> Option<WorkerId> {
        // Wait while a previous manager's results are being committed. Their tasks may be the last ones that need the
        // service, in which case it does not have to restart.
        if self.has_recovered_commits() {
            return None;
        }
        let request = &self.jobs[task.job].spec.request;
        let is_suitable = self.suitability_filter(task);
        let candidates = self.workers.iter().filter(|(id, worker)| {
            is_suitable(worker)
                && worker.has_free_resources(&worker.usage, request)
                && !self.planner().would_block_task(request, *id)
        });
        let same_service_replica_count = |worker: &Worker| {
            self.workers.attempts_of(worker).filter(|assignment| assignment.task.job == task.job).count()
        };
        let max_same_service_replicas = if self.hosts.expects_connection_soon(self.now) { 0 } else { usize::MAX };
        let candidates =
            candidates.filter(|(_, worker)| same_service_replica_count(worker) <= max_same_service_replicas);
        candidates
            .min_by_key(|(id, worker)| (same_service_replica_count(worker), worker.usage.slotless_attempt_count, *id))
            .map(|(id, _)| id)
    }

    /// Shuts down the services that are no longer needed. A service shuts down only after the services that depend on
    /// it.
    pub(super) fn shut_down_unneeded_services(&mut self) {
        if self.config.is_follower {
            return;
        }
        while let Some(job) = self.services.next_unneeded(self.is_stopping()) {
            self.shut_down_service(job);
            self.process_finish_events();
        }
    }

    fn shut_down_service(&mut self, job: JobId) {
        // A service that stops only because the batch is stopping is not retired, so that it restarts on resume. A
        // service with output files is always retired, so that its files are committed.
        let is_retired = self.services.shut_down(job, !self.is_stopping() || self.jobs[job].spec.commits_outputs);
        if !self.shutdown.is_interrupted() {
            self.save_state(SavedState::ServiceShutDown { job, is_retired });
        }
        for task in self.jobs.tasks(job) {
            self.services.unsuspend(task);
            match self.jobs.state(task) {
                // The replica may still be running on a disconnected agent, with output files to download.
                TaskState::Pending if self.is_held(task) && self.jobs[job].spec.commits_outputs => {}
                // A previous manager may have left the replica running. It is stopped when its host reconnects.
                TaskState::Pending if self.is_awaited(task) && (self.recovery.is_adopting() || !is_retired) => {}
                TaskState::Pending => {
                    self.queue.remove(task);
                    self.complete_stopped_replica(task);
                }
                state => {
                    // The replica may be queued for a replacement attempt.
                    self.cancel_requeue(task);
                    for attempt in state.live_attempts() {
                        let worker = self.workers.attempt(attempt).worker;
                        self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Retire { attempt } });
                    }
                }
            }
        }
    }

    /// Fails the queued replicas that would restart without the data that tasks have stored in them. Returns true if
    /// there were any.
    pub(super) fn fail_replicas_with_lost_data(&mut self) -> bool {
        if self.services.is_empty() || self.is_stopping() {
            return false;
        }
        let with_reason = |task: TaskId| {
            // A replica that has never run has no data to lose.
            let may_have_run = self.jobs[task].attempt_count > 0 || self.recovery.is_resumed();
            let reason = if may_have_run { self.data_loss_reason(task)? } else { return None };
            self.find_replica_worker(task).map(|_| (task, reason))
        };
        let replicas: Vec<(TaskId, FailureReason)> = self.queue.heads().filter_map(with_reason).collect();
        for (task, reason) in &replicas {
            self.queue.remove(*task);
            self.services.record_permanent_failure(*task, reason);
            self.fail_task(*task, reason.clone(), None);
        }
        !replicas.is_empty()
    }

    /// Returns why a replica must not restart, if its service is still needed and tasks may have stored data in it.
    pub(super) fn data_loss_reason(&self, replica: TaskId) -> Option<FailureReason> {
        let (kind, message) = match self.jobs.service_state(replica.job) {
            ServiceState::Stateful => (FailureKind::Other, DATA_LOST_REASON),
            // The completed tasks may be reused ones, which have never seen this replica.
            ServiceState::Undeclared if self.services.has_been_ready(replica) => {
                (FailureKind::UndeclaredServiceState, UNDECLARED_STATE_REASON)
            }
            ServiceState::Undeclared | ServiceState::Stateless => return None,
        };
        (!self.services.is_retired(replica.job) && self.jobs.was_service_used(replica.job))
            .then(|| FailureReason::new(kind, message))
    }

    /// Completes the replicas of retired services whose hosts have not reconnected after a resume. Replicas with output
    /// files are skipped, because those files are worth waiting for until the lease expires.
    pub(super) fn complete_unreported_replicas(&mut self) {
        let retired_services =
            self.services.ids().filter(|job| self.services.is_retired(*job) && !self.jobs[*job].spec.commits_outputs);
        for task in retired_services.flat_map(|job| self.jobs.tasks(job)).collect::<Vec<_>>() {
            if self.jobs.is_pending(task) {
                self.complete_stopped_replica(task);
            }
        }
    }

    /// Finishes a replica of a retired service after its host was lost. The replica fails if it had output files.
    pub(super) fn finish_lost_replica(&mut self, task: TaskId) {
        if self.jobs[task.job].spec.commits_outputs {
            self.fail_task(task, OUTPUTS_LOST_REASON.into(), None);
        } else {
            self.complete_stopped_replica(task);
        }
    }

    /// Returns the failure reason for tasks that depend on a permanently failed service, or `None` if the job is not a
    /// service.
    pub(super) fn service_failure_reason(&self, job: JobId) -> Option<FailureReason> {
        let reason = self.services.failure_reason(job)?;
        let kind = match reason.kind() {
            // The advice for the other kinds would apply to the dependent's own command or limits.
            kind @ (FailureKind::NoSuitableHost | FailureKind::UndeclaredServiceState) => kind,
            _ => FailureKind::Other,
        };
        Some(FailureReason::new(kind, format!("service {} failed permanently: {reason}", self.jobs[job].spec.name)))
    }

    /// Handles the permanent failure of a service that a job has already started to use. Marks the job's dependency
    /// gate as failed, and fails its waiting tasks. Running tasks continue.
    pub(super) fn fail_gate_and_waiting_tasks(&mut self, job: JobId, cause: TaskId) {
        self.jobs.fail_gate(job, cause);
        let is_waiting = |task: &TaskId| self.queue.contains(*task) || self.retries.is_delayed(*task);
        let waiting_tasks: Vec<TaskId> = self.jobs.tasks(job).filter(is_waiting).collect();
        for task in &waiting_tasks {
            self.queue.remove(*task);
        }
        self.finish_blocked_tasks(waiting_tasks, cause);
    }
}
