//! Rolling updates: replacing the outdated replicas of a service one at a time.
//!
//! A replica is outdated if its service has changed since it started, or if a service whose address it was given has moved. An update
//! stops when the new version fails, and continues after the next change or once the failed replica has been ready for a while.
//!
//! FAILED is final: it is delivered, counted and journaled. So during an update, a replica that has used up its restarts is *suspended*
//! instead. It stays PENDING until the next change restarts it, and fails only when no other replicas keep the service alive.

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::effect::{Effect, Record};
use crate::event::JobSpec;
use crate::journal::past::schedule::PastUpdate;
use crate::saved::Saved;

/// The update state of a service. Attempt ids only grow, so one id separates the outdated attempts from the rest, including attempts on
/// agents that have not reconnected yet.
#[derive(Debug, Default)]
pub(super) struct Update {
    /// Attempts up to and including this one run an older version of the service.
    last_before_change: Option<AttemptId>,
    /// Attempts up to and including this one were given an address that is no longer valid.
    last_before_move: Option<AttemptId>,
    /// Replicas that may run an older version on an agent that is not connected.
    unreached: SortedSet<TaskId>,
    /// True from a change until all replicas are ready with the new version.
    is_unfinished: bool,
    /// Why the new version last failed, by replica. Any entry stops the update.
    failures: SortedMap<u32, String>,
    /// Suspended replicas, each with the reason that it fails with if no change comes.
    suspended: SortedMap<u32, String>,
}

impl Update {
    /// Restores the update of an earlier manager.
    pub(super) fn restored(past: PastUpdate, unreached: SortedSet<TaskId>) -> Self {
        let PastUpdate { last_before_change, last_before_move, is_unfinished, failures, suspended } = past;
        Self { last_before_change, last_before_move, unreached, is_unfinished, failures, suspended }
    }

    fn is_old_version(&self, attempt: AttemptId) -> bool {
        Some(attempt) <= self.last_before_change
    }

    fn is_outdated(&self, attempt: AttemptId) -> bool {
        Some(attempt) <= self.last_before_change.max(self.last_before_move)
    }
}

impl Manager {
    /// Starts a rolling update, which supersedes any update in progress.
    pub(super) fn on_change(&mut self, job: JobId, spec: JobSpec) {
        if self.services.all.get(&job).is_none_or(|service| service.is_ending) {
            return;
        }
        let update = Update {
            last_before_change: Some(AttemptId { epoch: self.config.epoch, number: self.started }),
            unreached: self.replicas_of(job).filter(|task| self.waits_for_agent(*task)).collect(),
            is_unfinished: true,
            ..Update::default()
        };
        let service = self.services.all.get_mut(&job).expect("the job is a service");
        let suspended = std::mem::replace(&mut service.update, update).suspended;
        service.failure = None;
        let known = &mut self.jobs[job.0 as usize].spec;
        (known.work, known.service) = (spec.work, spec.service);
        (known.retries, known.retry_wait) = (spec.retries, spec.retry_wait);
        // Each worker gets the new description with its next replica.
        for worker in self.workers.which(|worker| worker.jobs.contains(&job)) {
            self.workers.change(worker, |worker| worker.jobs.remove(&job));
        }
        // Failures of the previous version say nothing about this one.
        self.jobs[job.0 as usize].lacks.clear();
        for host in std::mem::take(&mut self.jobs[job.0 as usize].unusable).into_keys() {
            if let Some(jobs) = self.failed_setups.get_mut(&host) {
                *jobs -= 1;
            }
        }
        for task in self.replicas_of(job) {
            if self.task(task).state.is_final() {
                continue;
            }
            let restarts = self.is_delayed(task) || suspended.contains_key(&task.index);
            if restarts {
                self.withdraw(task);
            }
            self.troubles.remove(&task);
            let replica = self.task_mut(task);
            (replica.failures, replica.losses) = (0, 0);
            self.save_retries(task);
            if restarts {
                self.wait_again(task);
            }
        }
    }

    /// Outdates the replicas that were given the address of a service that has moved: all, or only those of earlier managers.
    pub(super) fn outdate_those_who_name(&mut self, moved: JobId, only_earlier: bool) {
        let last = AttemptId { epoch: self.config.epoch, number: if only_earlier { 0 } else { self.started } };
        for (job, service) in self.services.all.iter_mut() {
            if self.jobs[job.0 as usize].spec.service.as_ref().is_some_and(|serves| serves.names.contains(&moved)) {
                let last = service.update.last_before_move.map_or(last, |before| before.max(last));
                service.update.last_before_move = Some(last);
                self.effects.push(Effect::Record(Record::Saved(Saved::Outdated { job: *job, last })));
            }
        }
    }

    /// Retires the outdated replicas whose turn has come.
    pub(super) fn advance_updates(&mut self) {
        let may_be_outdated = |update: &Update| update.last_before_change.or(update.last_before_move).is_some();
        let services = self.services.all.iter().filter(|(_, it)| !it.is_ending && may_be_outdated(&it.update));
        for job in services.map(|(job, _)| *job).collect::<Vec<_>>() {
            if self.services.all[&job].update.is_unfinished && self.is_settled(job) {
                self.update_mut(job).is_unfinished = false;
                self.save(Saved::Updated { job });
            }
            self.forget_past_failures(job);
            let outdated: Vec<AttemptId> = self.outdated(job).filter(|attempt| self.is_staying(*attempt)).collect();
            for &attempt in &outdated {
                // A replica that is still starting serves nobody. An adopted one may be ready without having reported it yet.
                if attempt.epoch == self.config.epoch && !self.is_serving(self.attempts[&attempt].task) {
                    self.make_way(attempt);
                }
            }
            let may_continue = self.services.all[&job].update.failures.is_empty();
            if let Some(&next) = outdated.first().filter(|_| may_continue && self.are_all_serving(job)) {
                self.make_way(next);
            }
        }
    }

    /// Tells a replica to stop, so that it is started again. Its exit does not count as a failure.
    pub(super) fn make_way(&mut self, attempt: AttemptId) {
        let held = self.attempts[&attempt];
        if self.note_leaving(held.task.job, attempt) {
            self.effects.push(Effect::Send { worker: held.worker, message: ToAgent::Retire { attempt } });
        }
    }

    /// Records that a replica has been told to stop. Returns true if that is new.
    pub(super) fn note_leaving(&mut self, job: JobId, attempt: AttemptId) -> bool {
        self.services.all.get_mut(&job).is_some_and(|service| service.leaving.insert(attempt))
    }

    pub(super) fn is_leaving(&self, job: JobId, attempt: AttemptId) -> bool {
        self.services.all.get(&job).is_some_and(|service| service.leaving.contains(&attempt))
    }

    /// Returns true if all replicas of a service are ready and up to date.
    pub(super) fn is_settled(&self, job: JobId) -> bool {
        self.are_all_serving(job) && self.outdated(job).next().is_none()
    }

    /// Stops the update of a service if the attempt that failed ran the new version.
    pub(super) fn note_update_failure(&mut self, task: TaskId, attempt: AttemptId, reason: &str) {
        if self.is_updating(task.job) && !self.update_mut(task.job).is_old_version(attempt) {
            self.update_mut(task.job).failures.insert(task.index, reason.to_owned());
        }
    }

    /// Suspends a replica that is about to fail permanently during an update. Returns false if the task has to fail.
    pub(super) fn suspend(&mut self, task: TaskId, reason: &str) -> bool {
        if !self.is_updating(task.job) || self.is_stopping() || self.loses_work(task.job) {
            return false;
        }
        self.withdraw(task);
        self.note_replica_failed(task, reason);
        let update = self.update_mut(task.job);
        update.failures.entry(task.index).or_insert_with(|| reason.to_owned());
        update.suspended.insert(task.index, reason.to_owned());
        self.save(Saved::Suspended { task, reason: reason.to_owned() });
        true
    }

    pub(super) fn unsuspend(&mut self, task: TaskId) {
        if let Some(service) = self.services.all.get_mut(&task.job) {
            service.update.suspended.remove(&task.index);
        }
    }

    pub(super) fn is_suspended(&self, task: TaskId) -> bool {
        self.services.all.get(&task.job).is_some_and(|service| service.update.suspended.contains_key(&task.index))
    }

    /// Returns the suspended replicas, each with the reason for its failure.
    pub(super) fn suspended(&self) -> impl Iterator<Item = (TaskId, &str)> {
        self.services.all.iter().flat_map(|(&job, service)| {
            service.update.suspended.iter().map(move |(&index, reason)| (TaskId { job, index }, reason.as_str()))
        })
    }

    /// Fails one suspended replica whose update can no longer be fixed. Returns true if there was one.
    pub(super) fn fail_suspended(&mut self) -> bool {
        let due = self.suspended().find(|(task, _)| !self.is_updating(task.job));
        let Some((task, reason)) = due.map(|(task, reason)| (task, reason.to_owned())) else { return false };
        self.note_service_failed(task, &reason);
        self.fail_task(task, reason, None);
        true
    }

    /// Describes each update that has stopped, and why.
    pub(super) fn stopped_updates(&self) -> impl Iterator<Item = String> {
        self.services.all.iter().filter_map(|(&job, service)| {
            let (index, reason) = service.update.failures.first_key_value().filter(|_| self.is_updating(job))?;
            let (name, number) = (&self.job(job).spec.name, u64::from(*index) + 1);
            Some(format!("the update of {name} is stopped because replica {number} failed: {reason}"))
        })
    }

    /// Forgets the failures of replicas that have recovered, and all failures once the update is over.
    fn forget_past_failures(&mut self, job: JobId) {
        let mut failures = std::mem::take(&mut self.update_mut(job).failures);
        let has_recovered = |index: u32| {
            let ready = self.ready_attempt(TaskId { job, index });
            ready.is_some_and(|ready| {
                self.is_staying(ready) && self.services.all[&job].is_steady(index, ready, self.now)
            })
        };
        failures.retain(|index, _| !has_recovered(*index) && self.is_updating(job));
        self.update_mut(job).failures = failures;
    }

    /// Returns true if an update is unfinished and the service is still alive: an old replica may be running, or enough new ones are.
    fn is_updating(&self, job: JobId) -> bool {
        let Some(service) = self.services.all.get(&job).filter(|service| !service.is_ending) else { return false };
        let enough = self.job(job).spec.service.as_ref().map_or(1, |serves| serves.enough.max(1)) as usize;
        let is_running = |task: &TaskId| self.task(*task).state.live().next().is_some() || self.is_awaited(*task);
        let running = || self.replicas_of(job).filter(is_running).count();
        (service.update.is_unfinished && running() >= enough)
            || self.outdated(job).any(|attempt| service.update.is_old_version(attempt))
            || service.update.unreached.iter().any(|task| self.waits_for_agent(*task))
    }

    fn outdated(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        let update = &self.services.all[&job].update;
        self.job(job).tasks.iter().flat_map(|task| task.state.live()).filter(|attempt| update.is_outdated(*attempt))
    }

    fn are_all_serving(&self, job: JobId) -> bool {
        self.replicas_of(job).all(|task| self.task(task).state.is_final() || self.is_serving(task))
    }

    fn is_serving(&self, task: TaskId) -> bool {
        self.ready_attempt(task).is_some_and(|attempt| self.is_staying(attempt))
    }

    fn update_mut(&mut self, job: JobId) -> &mut Update {
        &mut self.services.all.get_mut(&job).expect("the job is a service").update
    }
}
