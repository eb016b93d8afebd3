//! The state of services: which jobs need them, and the endpoints (network addresses) at which their replicas are
//! ready.

mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::service::ServiceEndpoint;
use titan_proto::time::Timestamp;

use super::recovery::RecoveryTracker;
use crate::effect::{ManagerEffect, ManagerRecord};
use crate::event::{JobDependency, JobSpec};
use crate::journal::recovered::schedule::{RecoveredService, RollingUpdate};
use crate::saved_state::SavedState;

/// Once a replica has been ready for this long, its earlier failures are forgotten.
const STABILITY_THRESHOLD: Duration = Duration::from_secs(60);

/// The state of all services.
///
/// Invariants: only live attempts are ready or being replaced, and a service never returns to [`ServicePhase::Running`]
/// after it has left that phase.
#[derive(Debug, Default)]
pub(crate) struct ServiceTable {
    services: BTreeMap<JobId, ManagedService>,
    has_non_service_jobs: bool,
    /// Number of unfinished jobs that are not services.
    unfinished_job_count: usize,
    /// Services that are moving off draining hosts, and the services that depend on them.
    moving: BTreeSet<JobId>,
}

/// The lifecycle of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ServicePhase {
    #[default]
    Running,
    /// The replicas were asked to exit only because the batch is stopping. They restart when it is resumed.
    Stopped,
    /// The service is no longer needed, so its replicas become COMPLETED when they exit.
    Retired,
}

#[derive(Debug, Default)]
struct ManagedService {
    phase: ServicePhase,
    /// Number of replicas that must be ready for the service to be up.
    min_ready: usize,
    ready_replicas: BTreeMap<u32, ReadyReplica>,
    /// Number of unfinished jobs that depend on the service, or `None` if it never had dependents.
    dependent_count: Option<usize>,
    /// Why a replica has failed permanently.
    permanent_failure: Option<FailureReason>,
    /// Attempts that were asked to stop so that new attempts can replace them.
    attempts_being_replaced: BTreeSet<AttemptId>,
    update: RollingUpdate,
    /// The endpoint at which each replica was last ready.
    last_endpoints: BTreeMap<u32, ServiceEndpoint>,
    /// The reason for each replica's last failure.
    last_failures: BTreeMap<u32, String>,
    /// The attempt of each replica that most recently became ready, and when. An adopted attempt may not have reported
    /// its readiness to this manager yet.
    ready_since: BTreeMap<u32, (AttemptId, Timestamp)>,
    /// Whether a previous manager may have published endpoints without journaling them, as managers of batch format 3
    /// did.
    may_have_unjournaled_endpoints: bool,
    /// Set if a previous manager shut the service down. The value is true if it chose [`ServicePhase::Retired`].
    previous_shutdown_decision: Option<bool>,
}

/// A replica that is ready.
#[derive(Debug, Clone)]
pub(crate) struct ReadyReplica {
    pub(crate) attempt: AttemptId,
    pub(crate) endpoint: ServiceEndpoint,
}

/// How the endpoint of a newly ready replica compares with the one that was previously published to its dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressChange {
    Unchanged,
    Changed,
    /// A previous manager may have published another endpoint without journaling it.
    Unknown,
}

impl ServiceTable {
    /// Registers a job that was just submitted, and restores it if it is a service.
    pub(crate) fn add_job(
        &mut self,
        job: JobId,
        spec: &JobSpec,
        recovery: &mut RecoveryTracker,
        epoch: Epoch,
        now: Timestamp,
    ) {
        if let Some(service_spec) = &spec.service {
            let unreachable_replicas = recovery.outdated_replicas(job);
            let RecoveredService { endpoints, mut ready_since, update, shutdown_decision } =
                recovery.schedule_mut().services.remove(&job).unwrap_or_default();
            for (_, since) in ready_since.values_mut() {
                *since = now.min(*since);
            }
            let service = ManagedService {
                min_ready: service_spec.min_ready as usize,
                may_have_unjournaled_endpoints: epoch > Epoch(1) && endpoints.is_empty(),
                update: RollingUpdate { unreachable_replicas, ..update },
                last_endpoints: endpoints,
                last_failures: recovery.schedule_mut().last_failures.remove(&job).unwrap_or_default(),
                ready_since,
                previous_shutdown_decision: shutdown_decision,
                ..ManagedService::default()
            };
            self.services.insert(job, service);
        }
        self.has_non_service_jobs |= spec.service.is_none();
        self.add_unfinished_job(job, &spec.dependencies);
    }

    /// Counts a new or reopened job as unfinished, and as a dependent of the services that it needs.
    pub(crate) fn add_unfinished_job(&mut self, job: JobId, dependencies: &[JobDependency]) {
        self.update_job_counts(job, dependencies, |count| *count += 1);
    }

    /// Undoes [`ServiceTable::add_unfinished_job`] when the job has finished.
    pub(crate) fn remove_unfinished_job(&mut self, job: JobId, dependencies: &[JobDependency]) {
        self.update_job_counts(job, dependencies, |count| *count -= 1);
    }

    fn update_job_counts(&mut self, job: JobId, dependencies: &[JobDependency], update_count: fn(&mut usize)) {
        if !self.contains(job) {
            update_count(&mut self.unfinished_job_count);
        }
        for dependency in dependencies {
            if let Some(service) = self.services.get_mut(&dependency.job) {
                update_count(service.dependent_count.get_or_insert(0));
            }
        }
    }

    /// Returns a running service that is no longer needed. The latest job comes first, so that a service shuts down
    /// before the services that it depends on.
    pub(crate) fn next_unneeded(&self, is_stopping: bool) -> Option<JobId> {
        // In a batch that has only services, they run until the batch is stopped.
        let is_batch_done = self.unfinished_job_count == 0 && (self.has_non_service_jobs || is_stopping);
        let is_unneeded = |service: &ManagedService| {
            service.phase == ServicePhase::Running && service.dependent_count.map_or(is_batch_done, |count| count == 0)
        };
        self.services.iter().rev().find(|(_, service)| is_unneeded(service)).map(|(job, _)| *job)
    }

    /// Shuts a service down and returns whether it is retired. A previous manager's decision overrides `is_retired`.
    pub(crate) fn shut_down(&mut self, job: JobId, is_retired: bool) -> bool {
        let service = self.service_mut(job);
        service.phase = if service.previous_shutdown_decision.unwrap_or(is_retired) {
            ServicePhase::Retired
        } else {
            ServicePhase::Stopped
        };
        service.phase == ServicePhase::Retired
    }

    /// Returns true if a previous manager shut the service down. All tasks that need it had finished or were cancelled
    /// by then.
    pub(crate) fn was_shut_down_previously(&self, job: JobId) -> bool {
        self.services.get(&job).is_some_and(|service| service.previous_shutdown_decision.is_some())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    pub(crate) fn has_non_service_jobs(&self) -> bool {
        self.has_non_service_jobs
    }

    pub(crate) fn contains(&self, job: JobId) -> bool {
        self.services.contains_key(&job)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = JobId> {
        self.services.keys().copied()
    }

    pub(crate) fn is_running(&self, job: JobId) -> bool {
        self.services.get(&job).is_some_and(|service| service.phase == ServicePhase::Running)
    }

    pub(crate) fn is_retired(&self, job: JobId) -> bool {
        self.services.get(&job).is_some_and(|service| service.phase == ServicePhase::Retired)
    }

    /// Returns true if a replica has been ready under this manager or an earlier one.
    pub(crate) fn has_been_ready(&self, replica: TaskId) -> bool {
        self.services.get(&replica.job).is_some_and(|service| service.ready_since.contains_key(&replica.index))
    }

    /// Returns true if enough replicas of a service are ready.
    pub(crate) fn is_up(&self, job: JobId) -> bool {
        self.services.get(&job).is_some_and(|service| service.ready_replicas.len() >= service.min_ready)
    }

    pub(crate) fn ready_replica(&self, task: TaskId) -> Option<&ReadyReplica> {
        self.services.get(&task.job)?.ready_replicas.get(&task.index)
    }

    /// Records that a replica is ready. Returns `None` if it was already ready at this endpoint, or is not a replica.
    pub(crate) fn set_ready(
        &mut self,
        task: TaskId,
        replica: ReadyReplica,
        epoch: Epoch,
        now: Timestamp,
        effects: &mut Vec<ManagerEffect>,
    ) -> Option<AddressChange> {
        let service = self.services.get_mut(&task.job)?;
        let ReadyReplica { attempt, endpoint } = replica.clone();
        if service.ready_since.get(&task.index).is_none_or(|(ready_attempt, _)| *ready_attempt != attempt) {
            service.ready_since.insert(task.index, (attempt, now));
            effects.push(ManagerEffect::Record(ManagerRecord::Saved(SavedState::ReplicaReady {
                task,
                attempt,
                endpoint: endpoint.clone(),
            })));
        }
        if service.ready_replicas.insert(task.index, replica).is_some_and(|previous| previous.endpoint == endpoint) {
            return None;
        }
        Some(match service.last_endpoints.insert(task.index, endpoint.clone()) {
            Some(last_endpoint) if last_endpoint != endpoint => AddressChange::Changed,
            // Only an attempt that this manager started can have replaced an unjournaled endpoint.
            None if service.may_have_unjournaled_endpoints && attempt.epoch == epoch => AddressChange::Unknown,
            _ => AddressChange::Unchanged,
        })
    }

    /// Forgets an attempt that is no longer live. Returns true if it was a ready replica.
    pub(crate) fn remove_attempt(&mut self, task: TaskId, attempt: AttemptId) -> bool {
        let Some(service) = self.services.get_mut(&task.job) else { return false };
        service.attempts_being_replaced.remove(&attempt);
        let was_ready = service.ready_replicas.get(&task.index).is_some_and(|replica| replica.attempt == attempt);
        if was_ready {
            service.ready_replicas.remove(&task.index);
        }
        was_ready
    }

    /// Returns true if this attempt of a replica has been ready for so long that earlier failures no longer count.
    pub(crate) fn is_stable(&self, task: TaskId, attempt: AttemptId, now: Timestamp) -> bool {
        let ready_since = self.services.get(&task.job).and_then(|service| service.ready_since.get(&task.index));
        ready_since
            .is_some_and(|&(ready_attempt, since)| ready_attempt == attempt && now.since(since) >= STABILITY_THRESHOLD)
    }

    /// Records why an attempt of a replica failed.
    pub(crate) fn record_replica_failure(&mut self, task: TaskId, reason: &str) {
        if let Some(service) = self.services.get_mut(&task.job) {
            service.last_failures.insert(task.index, reason.to_owned());
        }
    }

    /// Returns the reason for a replica's last failure, unless the replica is ready.
    pub(crate) fn last_failure(&self, task: TaskId) -> Option<&str> {
        let service =
            self.services.get(&task.job).filter(|service| !service.ready_replicas.contains_key(&task.index))?;
        service.last_failures.get(&task.index).map(String::as_str)
    }

    /// Records why a replica has failed permanently. Only the first reason is retained.
    pub(crate) fn record_permanent_failure(&mut self, task: TaskId, reason: &FailureReason) {
        if let Some(service) = self.services.get_mut(&task.job) {
            service.permanent_failure.get_or_insert_with(|| reason.clone());
        }
    }

    /// Returns why a service is permanently unavailable, or `None` if the job is not a service.
    pub(crate) fn failure_reason(&self, job: JobId) -> Option<FailureReason> {
        Some(self.services.get(&job)?.permanent_failure.clone().unwrap_or_else(|| "the service was cancelled".into()))
    }

    /// Returns the attempts of a service that are ready or being replaced.
    pub(crate) fn attempts(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        let service = &self.services[&job];
        service
            .ready_replicas
            .values()
            .map(|replica| replica.attempt)
            .chain(service.attempts_being_replaced.iter().copied())
    }

    fn service_mut(&mut self, job: JobId) -> &mut ManagedService {
        self.services.get_mut(&job).expect("the job is a service")
    }
}
