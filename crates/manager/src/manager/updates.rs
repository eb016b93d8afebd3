//! Rolling updates: replacing the outdated replicas of a service one at a time.
//!
//! A replica is outdated if its service has changed since it started, or if a service whose address it was given has moved. An update
//! stops when the new version fails, and continues after the next change or once the failed replica has been ready for a while.
//!
//! FAILED is final: it is delivered, counted and journaled. So during an update, a replica that has used up its restarts is *suspended*
//! instead. It stays PENDING until the next change restarts it, and fails only when no other replicas keep the service alive.

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;

use super::Manager;
use crate::effect::Effect;
use crate::event::JobSpec;
use crate::journal::past::schedule::Update;
use crate::state::services::Ready;

impl Manager {
    /// Starts a rolling update, which supersedes any update in progress.
    pub(super) fn on_change(&mut self, job: JobId, spec: JobSpec) {
        if !self.services.is_running(job) {
            return;
        }
        let unreached = self.jobs.tasks(job).filter(|task| self.fencing.waits_for_agent(*task)).collect();
        let last = self.workers.newest_attempt(self.config.epoch);
        let suspended = self.services.start_update(job, &spec, last, unreached);
        self.jobs.change(job, spec);
        self.workers.forget_job(job);
        for task in self.jobs.tasks(job) {
            if self.jobs.state(task).is_final() {
                continue;
            }
            let restarts = self.retries.is_delayed(task) || suspended.contains_key(&task.index);
            if restarts {
                self.withdraw(task);
            }
            self.retries.remove(task);
            self.jobs[task].failures = 0;
            self.jobs[task].losses = 0;
            self.save_retries(task);
            if restarts {
                self.wait_again(task);
            }
        }
    }

    /// Outdates the replicas up to attempt `last` that were given the address of a service that has moved.
    pub(super) fn outdate_those_who_name(&mut self, moved: JobId, last: AttemptId) {
        for job in self.services.ids().collect::<Vec<_>>() {
            if self.jobs[job].spec.service.as_ref().is_some_and(|serves| serves.names.contains(&moved)) {
                let saved = self.services.outdate(job, last);
                self.save(saved);
            }
        }
    }

    /// Retires the outdated replicas whose turn has come.
    pub(super) fn advance_updates(&mut self) {
        let may_be_outdated = |update: &Update| update.last_before_change.or(update.last_before_move).is_some();
        let services = self.services.ids().filter(|job| self.services.update(*job).is_some_and(may_be_outdated));
        for job in services.collect::<Vec<_>>() {
            if self.services.update(job).is_some_and(|update| update.is_unfinished) && self.is_settled(job) {
                let saved = self.services.finish_update(job);
                self.save(saved);
            }
            self.forget_past_failures(job);
            let outdated: Vec<AttemptId> = self.outdated(job).filter(|attempt| self.is_staying(*attempt)).collect();
            for &attempt in &outdated {
                // A replica that is still starting serves nobody. An adopted one may be ready without having reported it yet.
                if attempt.epoch == self.config.epoch && !self.is_serving(self.workers.attempt(attempt).task) {
                    self.make_way(attempt);
                }
            }
            let may_continue = self.services.update(job).is_some_and(|update| update.failures.is_empty());
            if let Some(&next) = outdated.first().filter(|_| may_continue && self.are_all_serving(job)) {
                self.make_way(next);
            }
        }
    }

    /// Tells a replica to stop, so that it is started again. Its exit does not count as a failure.
    pub(super) fn make_way(&mut self, attempt: AttemptId) {
        let held = *self.workers.attempt(attempt);
        if self.services.note_leaving(held.task.job, attempt) {
            self.effects.push(Effect::Send { worker: held.worker, message: ToAgent::Retire { attempt } });
        }
    }

    /// Returns true if all replicas of a service are ready and up to date.
    pub(super) fn is_settled(&self, job: JobId) -> bool {
        self.are_all_serving(job) && self.outdated(job).next().is_none()
    }

    /// Suspends a replica that is about to fail permanently during an update. Returns false if the task has to fail.
    pub(super) fn suspend(&mut self, task: TaskId, reason: &str) -> bool {
        if !self.is_updating(task.job) || self.is_stopping() || self.loses_work(task.job) {
            return false;
        }
        self.withdraw(task);
        let saved = self.services.suspend(task, reason);
        self.save(saved);
        true
    }

    /// Fails one suspended replica whose update can no longer be fixed. Returns true if there was one.
    pub(super) fn fail_suspended(&mut self) -> bool {
        let due = self.services.suspended().find(|(task, _)| !self.is_updating(task.job));
        let Some((task, reason)) = due.map(|(task, reason)| (task, reason.to_owned())) else { return false };
        self.services.note_service_failed(task, &reason);
        self.fail_task(task, reason, None);
        true
    }

    /// Describes each update that has stopped, and why.
    pub(super) fn stopped_updates(&self) -> impl Iterator<Item = String> {
        self.services.ids().filter_map(|job| {
            let (index, reason) =
                self.services.update(job)?.failures.first_key_value().filter(|_| self.is_updating(job))?;
            let name = &self.jobs[job].spec.name;
            let number = u64::from(*index) + 1;
            Some(format!("the update of {name} is stopped because replica {number} failed: {reason}"))
        })
    }

    /// Forgets the failures of replicas that have recovered, and all failures once the update is over.
    fn forget_past_failures(&mut self, job: JobId) {
        let failed = self.services.update(job).into_iter().flat_map(|update| update.failures.keys());
        for task in failed.map(|&index| TaskId { job, index }).collect::<Vec<_>>() {
            let is_steady = |ready: &Ready| self.services.is_steady(task, ready.attempt, self.now);
            if (self.is_serving(task) && self.services.ready(task).is_some_and(is_steady)) || !self.is_updating(job) {
                self.services.forget_update_failure(task);
            }
        }
    }

    /// Returns true if an update is unfinished and the service is still alive: an old replica may be running, or enough new ones are.
    pub(super) fn is_updating(&self, job: JobId) -> bool {
        let Some(update) = self.services.update(job) else { return false };
        let enough = self.jobs[job].spec.service.as_ref().map_or(1, |serves| serves.enough.max(1)) as usize;
        let is_running = |task: &TaskId| self.jobs.state(*task).live().next().is_some() || self.is_awaited(*task);
        let running = || self.jobs.tasks(job).filter(is_running).count();
        (update.is_unfinished && running() >= enough)
            || self.outdated(job).any(|attempt| update.is_old_version(attempt))
            || update.unreached.iter().any(|task| self.fencing.waits_for_agent(*task))
    }

    fn outdated(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        let update = self.services.update(job);
        let live = self.jobs.tasks(job).flat_map(|task| self.jobs.state(task).live());
        live.filter(move |attempt| update.is_some_and(|update| update.is_outdated(*attempt)))
    }

    fn are_all_serving(&self, job: JobId) -> bool {
        self.jobs.tasks(job).all(|task| self.jobs.state(task).is_final() || self.is_serving(task))
    }

    fn is_serving(&self, task: TaskId) -> bool {
        self.services.ready(task).is_some_and(|ready| self.is_staying(ready.attempt))
    }
}
