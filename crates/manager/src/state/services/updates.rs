//! The state of rolling updates and of moves off draining hosts.

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};

use super::{Services, Stage};
use crate::event::{Dependency, JobSpec};
use crate::journal::past::schedule::Update;
use crate::saved::Saved;

impl Services {
    /// Returns the latest update of a service that is running.
    pub(crate) fn update(&self, job: JobId) -> Option<&Update> {
        self.all.get(&job).filter(|service| service.stage == Stage::Running).map(|service| &service.update)
    }

    /// Starts an update that outdates the attempts up to `last`. Returns the replicas that the previous one had suspended.
    pub(crate) fn start_update(
        &mut self,
        job: JobId,
        spec: &JobSpec,
        last: AttemptId,
        unreached: SortedSet<TaskId>,
    ) -> SortedMap<u32, String> {
        let service = self.service_mut(job);
        service.enough = spec.service.as_ref().map_or(0, |serves| serves.enough as usize);
        service.failure = None;
        let update = Update { last_before_change: Some(last), unreached, is_unfinished: true, ..Update::default() };
        std::mem::replace(&mut service.update, update).suspended
    }

    pub(crate) fn finish_update(&mut self, job: JobId) -> Saved {
        self.service_mut(job).update.is_unfinished = false;
        Saved::Updated { job }
    }

    /// Outdates the attempts up to `last`, because an address that they were given has changed.
    pub(crate) fn outdate(&mut self, job: JobId, last: AttemptId) -> Saved {
        let before = &mut self.service_mut(job).update.last_before_move;
        Saved::Outdated { job, last: *before.insert(before.map_or(last, |before| before.max(last))) }
    }

    /// Stops the update if the attempt that failed ran the new version.
    pub(crate) fn note_update_failure(&mut self, task: TaskId, attempt: AttemptId, reason: &str) {
        let update = &mut self.service_mut(task.job).update;
        if !update.is_old_version(attempt) {
            update.failures.insert(task.index, reason.to_owned());
        }
    }

    pub(crate) fn forget_update_failure(&mut self, task: TaskId) {
        self.service_mut(task.job).update.failures.remove(&task.index);
    }

    /// Suspends a replica, which also stops the update.
    pub(crate) fn suspend(&mut self, task: TaskId, reason: &str) -> Saved {
        self.note_replica_failed(task, reason);
        let update = &mut self.service_mut(task.job).update;
        update.failures.entry(task.index).or_insert_with(|| reason.to_owned());
        update.suspended.insert(task.index, reason.to_owned());
        Saved::Suspended { task, reason: reason.to_owned() }
    }

    pub(crate) fn unsuspend(&mut self, task: TaskId) {
        if let Some(service) = self.all.get_mut(&task.job) {
            service.update.suspended.remove(&task.index);
        }
    }

    pub(crate) fn is_suspended(&self, task: TaskId) -> bool {
        self.all.get(&task.job).is_some_and(|service| service.update.suspended.contains_key(&task.index))
    }

    /// Returns the suspended replicas, each with the reason for its failure.
    pub(crate) fn suspended(&self) -> impl Iterator<Item = (TaskId, &str)> {
        self.all.iter().flat_map(|(&job, service)| {
            service.update.suspended.iter().map(move |(&index, reason)| (TaskId { job, index }, reason.as_str()))
        })
    }

    /// Records that a replica has been told to stop. Returns true if that is new.
    pub(crate) fn note_leaving(&mut self, job: JobId, attempt: AttemptId) -> bool {
        self.all.get_mut(&job).is_some_and(|service| service.leaving.insert(attempt))
    }

    pub(crate) fn is_leaving(&self, job: JobId, attempt: AttemptId) -> bool {
        self.all.get(&job).is_some_and(|service| service.leaving.contains(&attempt))
    }

    pub(crate) fn moving(&self) -> &SortedSet<JobId> {
        &self.moving
    }

    /// Marks services as moving, together with the services that depend on them.
    pub(crate) fn start_moving<'a>(
        &mut self,
        jobs: impl Iterator<Item = JobId>,
        after: impl Fn(JobId) -> &'a [Dependency],
    ) {
        self.moving.extend(jobs);
        // A service depends only on earlier jobs, so one pass finds all indirect dependents.
        for &job in self.all.keys() {
            if after(job).iter().any(|after| self.moving.contains(&after.job)) {
                self.moving.insert(job);
            }
        }
    }

    pub(crate) fn finish_moving(&mut self) {
        self.moving.clear();
    }
}
