//! The state of rolling updates, and of services that are moving off draining hosts.
//!
//! A replica that exhausts its restarts during an update is *suspended*: it waits for the next update instead of
//! failing. Methods that return a [`SavedState`] expect the caller to journal it.

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::{ServicePhase, ServiceTable};
use crate::event::{JobDependency, JobSpec};
use crate::journal::recovered::schedule::RollingUpdate;
use crate::saved_state::SavedState;

impl ServiceTable {
    /// Returns a service's latest update, or `None` if the job is not a running service.
    pub(crate) fn current_update(&self, job: JobId) -> Option<&RollingUpdate> {
        self.services.get(&job).filter(|service| service.phase == ServicePhase::Running).map(|service| &service.update)
    }

    /// Starts an update, which marks the attempts up to `last_attempt` as outdated. Returns the failure reasons of the
    /// replicas that the previous update had suspended, by replica index.
    pub(crate) fn start_update(
        &mut self,
        job: JobId,
        spec: &JobSpec,
        last_attempt: AttemptId,
        unreachable_replicas: BTreeSet<TaskId>,
    ) -> BTreeMap<u32, FailureReason> {
        let service = self.service_mut(job);
        service.min_ready = spec.service.as_ref().map_or(0, |service_spec| service_spec.min_ready as usize);
        service.permanent_failure = None;
        let update = RollingUpdate {
            last_old_version_attempt: Some(last_attempt),
            unreachable_replicas,
            is_in_progress: true,
            ..RollingUpdate::default()
        };
        std::mem::replace(&mut service.update, update).suspended
    }

    pub(crate) fn finish_update(&mut self, job: JobId) -> SavedState {
        self.service_mut(job).update.is_in_progress = false;
        SavedState::UpdateFinished { job }
    }

    /// Marks the attempts up to `last_attempt` as outdated, because they were given the address of another service, and
    /// that address has changed.
    pub(crate) fn mark_outdated(&mut self, job: JobId, last_attempt: AttemptId) -> SavedState {
        let update = &mut self.service_mut(job).update;
        let last_attempt =
            update.last_stale_address_attempt.map_or(last_attempt, |previous| previous.max(last_attempt));
        update.last_stale_address_attempt = Some(last_attempt);
        SavedState::ReplicasOutdated { job, last_attempt }
    }

    /// Records a replica's failure if the attempt ran the new version. Any recorded failure stops the update.
    pub(crate) fn record_update_failure(&mut self, task: TaskId, attempt: AttemptId, reason: &str) {
        let update = &mut self.service_mut(task.job).update;
        if !update.is_old_version(attempt) {
            update.failures.insert(task.index, reason.to_owned());
        }
    }

    pub(crate) fn clear_update_failure(&mut self, task: TaskId) {
        self.service_mut(task.job).update.failures.remove(&task.index);
    }

    /// Suspends a replica, which also stops the update.
    pub(crate) fn suspend(&mut self, task: TaskId, reason: &FailureReason) -> SavedState {
        self.record_replica_failure(task, reason);
        let update = &mut self.service_mut(task.job).update;
        update.failures.entry(task.index).or_insert_with(|| reason.to_string());
        update.suspended.insert(task.index, reason.clone());
        SavedState::ReplicaSuspended { task, reason: reason.clone() }
    }

    pub(crate) fn unsuspend(&mut self, task: TaskId) {
        if let Some(service) = self.services.get_mut(&task.job) {
            service.update.suspended.remove(&task.index);
        }
    }

    pub(crate) fn is_suspended(&self, task: TaskId) -> bool {
        self.services.get(&task.job).is_some_and(|service| service.update.suspended.contains_key(&task.index))
    }

    /// Returns the suspended replicas, each with the reason for its failure.
    pub(crate) fn suspended(&self) -> impl Iterator<Item = (TaskId, &FailureReason)> {
        self.services.iter().flat_map(|(&job, service)| {
            service.update.suspended.iter().map(move |(&index, reason)| (TaskId { job, index }, reason))
        })
    }

    /// Records that a replica was asked to stop so that it can be replaced. Returns false if this was already recorded.
    pub(crate) fn mark_being_replaced(&mut self, job: JobId, attempt: AttemptId) -> bool {
        let Some(service) = self.services.get_mut(&job) else { return false };
        service.attempts_being_replaced.insert(attempt)
    }

    pub(crate) fn is_being_replaced(&self, job: JobId, attempt: AttemptId) -> bool {
        self.services.get(&job).is_some_and(|service| service.attempts_being_replaced.contains(&attempt))
    }

    pub(crate) fn moving(&self) -> &BTreeSet<JobId> {
        &self.moving
    }

    /// Marks services as moving, together with the services that depend on them.
    pub(crate) fn start_moving<'a>(
        &mut self,
        jobs: impl Iterator<Item = JobId>,
        dependencies_of: impl Fn(JobId) -> &'a [JobDependency],
    ) {
        self.moving.extend(jobs);
        // A service depends only on earlier jobs, so one pass finds all indirect dependents.
        for &job in self.services.keys() {
            if dependencies_of(job).iter().any(|dependency| self.moving.contains(&dependency.job)) {
                self.moving.insert(job);
            }
        }
    }

    pub(crate) fn finish_moving(&mut self) {
        self.moving.clear();
    }
}
