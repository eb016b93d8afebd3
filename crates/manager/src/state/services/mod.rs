//! What the manager knows about services beyond their jobs: who needs them, and where their replicas are ready.

mod updates;

use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::service::Endpoint;
use titan_proto::time::Timestamp;

use super::recovery::Recovery;
use crate::effect::{Effect, Record};
use crate::event::{Dependency, JobSpec};
use crate::journal::past::schedule::{PastService, Update};
use crate::saved::Saved;

/// Time for which a replica has to be ready so that its failures before that are forgotten.
const STEADY_SPAN: Duration = Duration::from_secs(60);

/// All services. Only live attempts are ready or leaving, and a service that has left [`Stage::Running`] never returns to it.
#[derive(Debug, Default)]
pub(crate) struct Services {
    all: SortedMap<JobId, Service>,
    has_other_jobs: bool,
    /// Number of other jobs that aren't over.
    unfinished_jobs: usize,
    /// Services that are moving off draining hosts, and the services that depend on them.
    moving: SortedSet<JobId>,
}

/// The lifecycle of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Running,
    /// Its replicas were told to exit only because the batch stops. They restart when it is resumed.
    Stopped,
    /// Nothing needs it any more, so its replicas are COMPLETED when they exit.
    Retired,
}

#[derive(Debug, Default)]
struct Service {
    stage: Stage,
    /// Number of replicas that have to be ready.
    enough: usize,
    ready: SortedMap<u32, Ready>,
    /// Number of unfinished jobs that depend on it; `None` if no job does.
    needed_by: Option<usize>,
    /// Reason why a replica can't be kept up.
    failure: Option<String>,
    /// Attempts that were told to stop so that another attempt can take their place.
    leaving: SortedSet<AttemptId>,
    update: Update,
    /// Place where each replica was ready last.
    last: SortedMap<u32, Endpoint>,
    /// Reason of each replica's last failure.
    failures: SortedMap<u32, String>,
    /// The attempt of each replica that became ready last, and when. An adopted one may not have reported that again yet.
    ready_since: SortedMap<u32, (AttemptId, Timestamp)>,
    /// True if an earlier manager may have given out addresses that the log does not have, as in format 3.
    may_have_unlogged_endpoints: bool,
    /// Set if an earlier manager has shut it down, to true if it was retired.
    was_retired: Option<bool>,
}

/// A replica that is ready.
#[derive(Debug, Clone)]
pub(crate) struct Ready {
    pub(crate) attempt: AttemptId,
    pub(crate) endpoint: Endpoint,
}

/// How the address of a replica that has become ready compares with the one that was given out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Address {
    Same,
    Moved,
    /// An earlier manager may have given out another address without logging it.
    Unlogged,
}

impl Services {
    /// Registers a job that was just submitted, and restores it if it is a service.
    pub(crate) fn add_job(
        &mut self,
        job: JobId,
        spec: &JobSpec,
        recovery: &mut Recovery,
        epoch: Epoch,
        now: Timestamp,
    ) {
        if let Some(serves) = &spec.service {
            let unreached = recovery.outdated_replicas(job);
            let PastService { endpoints, mut ready_since, update, is_retired } =
                recovery.schedule().services.remove(&job).unwrap_or_default();
            ready_since.values_mut().for_each(|(_, since)| *since = now.min(*since));
            let service = Service {
                enough: serves.enough as usize,
                may_have_unlogged_endpoints: epoch > Epoch(1) && endpoints.is_empty(),
                update: Update { unreached, ..update },
                last: endpoints,
                failures: recovery.schedule().last_failures.remove(&job).unwrap_or_default(),
                ready_since,
                was_retired: is_retired,
                ..Service::default()
            };
            self.all.insert(job, service);
        }
        self.has_other_jobs |= spec.service.is_none();
        self.add_user(job, &spec.after);
    }

    /// Counts a job that is new or runs again as a user of the services that it depends on.
    pub(crate) fn add_user(&mut self, job: JobId, after: &[Dependency]) {
        self.count_user(job, after, |count| *count += 1);
    }

    /// Undoes [`Services::add_user`], because the job is over.
    pub(crate) fn remove_user(&mut self, job: JobId, after: &[Dependency]) {
        self.count_user(job, after, |count| *count -= 1);
    }

    fn count_user(&mut self, job: JobId, after: &[Dependency], change: fn(&mut usize)) {
        if !self.contains(job) {
            change(&mut self.unfinished_jobs);
        }
        for after in after {
            if let Some(service) = self.all.get_mut(&after.job) {
                change(service.needed_by.get_or_insert(0));
            }
        }
    }

    /// Returns the last running service that nothing needs any more.
    pub(crate) fn unneeded(&self, is_stopping: bool) -> Option<JobId> {
        // Without other jobs, services run until somebody stops them.
        let is_time = self.unfinished_jobs == 0 && (self.has_other_jobs || is_stopping);
        let is_unneeded = |it: &Service| it.stage == Stage::Running && it.needed_by.map_or(is_time, |jobs| jobs == 0);
        self.all.iter().rev().find(|(_, service)| is_unneeded(service)).map(|(job, _)| *job)
    }

    /// Shuts a service down. Returns whether it is retired, on which the decision of an earlier manager prevails.
    pub(crate) fn shut_down(&mut self, job: JobId, is_retired: bool) -> bool {
        let service = self.service_mut(job);
        service.stage = if service.was_retired.unwrap_or(is_retired) { Stage::Retired } else { Stage::Stopped };
        service.stage == Stage::Retired
    }

    /// Returns true if an earlier manager has shut a service down. All tasks that need it had finished or were cancelled by then.
    pub(crate) fn was_shut_down(&self, job: JobId) -> bool {
        self.all.get(&job).is_some_and(|service| service.was_retired.is_some())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn contains(&self, job: JobId) -> bool {
        self.all.contains_key(&job)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = JobId> {
        self.all.keys().copied()
    }

    pub(crate) fn is_running(&self, job: JobId) -> bool {
        self.all.get(&job).is_some_and(|service| service.stage == Stage::Running)
    }

    pub(crate) fn is_retired(&self, job: JobId) -> bool {
        self.all.get(&job).is_some_and(|service| service.stage == Stage::Retired)
    }

    /// Returns true if enough replicas of a service are ready.
    pub(crate) fn is_up(&self, job: JobId) -> bool {
        self.all.get(&job).is_some_and(|service| service.ready.len() >= service.enough)
    }

    /// Returns the first service among these dependencies that is not up.
    pub(crate) fn first_down(&self, after: &[Dependency]) -> Option<JobId> {
        after.iter().map(|after| after.job).find(|job| self.contains(*job) && !self.is_up(*job))
    }

    pub(crate) fn ready(&self, task: TaskId) -> Option<&Ready> {
        self.all.get(&task.job)?.ready.get(&task.index)
    }

    /// Records that a replica is ready. Returns `None` if it already was, at this address.
    pub(crate) fn set_ready(
        &mut self,
        task: TaskId,
        ready: Ready,
        epoch: Epoch,
        now: Timestamp,
        effects: &mut Vec<Effect>,
    ) -> Option<Address> {
        let service = self.all.get_mut(&task.job)?;
        let Ready { attempt, endpoint } = ready.clone();
        if service.ready_since.get(&task.index).is_none_or(|(known, _)| *known != attempt) {
            service.ready_since.insert(task.index, (attempt, now));
            effects.push(Effect::Record(Record::Saved(Saved::Ready { task, attempt, endpoint: endpoint.clone() })));
        }
        if service.ready.insert(task.index, ready).is_some_and(|before| before.endpoint == endpoint) {
            return None;
        }
        Some(match service.last.insert(task.index, endpoint.clone()) {
            Some(last) if last != endpoint => Address::Moved,
            None if service.may_have_unlogged_endpoints && attempt.epoch == epoch => Address::Unlogged,
            _ => Address::Same,
        })
    }

    /// Forgets an attempt that is no longer live. Returns true if it was a ready replica.
    pub(crate) fn remove_attempt(&mut self, task: TaskId, attempt: AttemptId) -> bool {
        let Some(service) = self.all.get_mut(&task.job) else { return false };
        service.leaving.remove(&attempt);
        let was_ready = service.ready.get(&task.index).is_some_and(|ready| ready.attempt == attempt);
        was_ready && service.ready.remove(&task.index).is_some()
    }

    /// Returns true if this attempt of a replica has been ready for so long that earlier failures no longer count.
    pub(crate) fn is_steady(&self, task: TaskId, attempt: AttemptId, now: Timestamp) -> bool {
        let ready = self.all.get(&task.job).and_then(|service| service.ready_since.get(&task.index));
        ready.is_some_and(|&(ready, since)| ready == attempt && now.since(since) >= STEADY_SPAN)
    }

    /// Notes why an attempt at a replica has failed.
    pub(crate) fn note_replica_failed(&mut self, task: TaskId, reason: &str) {
        if let Some(service) = self.all.get_mut(&task.job) {
            service.failures.insert(task.index, reason.to_owned());
        }
    }

    /// Returns why a replica that isn't ready has failed last.
    pub(crate) fn last_failure(&self, task: TaskId) -> Option<&str> {
        let service = self.all.get(&task.job).filter(|service| !service.ready.contains_key(&task.index))?;
        service.failures.get(&task.index).map(String::as_str)
    }

    /// Notes why a replica can't be kept up.
    pub(crate) fn note_service_failed(&mut self, task: TaskId, reason: &str) {
        if let Some(service) = self.all.get_mut(&task.job) {
            service.failure.get_or_insert_with(|| reason.to_owned());
        }
    }

    /// Returns why a service cannot be kept up. `None`: the job is not a service.
    pub(crate) fn failure(&self, job: JobId) -> Option<&str> {
        Some(self.all.get(&job)?.failure.as_deref().unwrap_or("the service was cancelled"))
    }

    /// Returns the attempts of a service that are ready or leaving.
    pub(crate) fn attempts(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        let service = &self.all[&job];
        service.ready.values().map(|ready| ready.attempt).chain(service.leaving.iter().copied())
    }

    fn service_mut(&mut self, job: JobId) -> &mut Service {
        self.all.get_mut(&job).expect("the job is a service")
    }
}
