//! Services: jobs whose tasks, their replicas, run for as long as something needs them. A replica takes no slot. When it ends it is started
//! again. Jobs that need a service begin when enough replicas are ready, and are told where these are.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::ToAgent;
use titan_proto::service::Endpoint;

use super::Manager;
use crate::effect::{Effect, Report};
use crate::event::WorkerId;
use crate::saved::Saved;
use crate::state::jobs::TaskState;
use crate::state::services::{Address, Ready};
use crate::worker::Worker;

/// Reason why a replica fails that nothing needs any more, but whose files count.
pub(super) const LOST_BEFORE_KEPT: &str = "the service was killed or lost its host before its outputs were downloaded";
/// Reason for a failed replica of a stateful service that tasks have used.
pub(super) const EMPTIED: &str =
    "the service lost the data that tasks had stored in it; rerun those tasks with 'titan resume --retry-failed'";

impl Manager {
    /// Returns true if every service that a job needs is up at the moment, and none is about to move off a draining host.
    pub(super) fn is_served(&self, job: JobId) -> bool {
        self.services.is_empty()
            || (self.services.first_down(&self.jobs[job].spec.after).is_none() && !self.uses_moving_service(job))
    }

    pub(super) fn on_ready(&mut self, worker: WorkerId, attempt: AttemptId, endpoint: Endpoint) {
        let held = self.workers.attempt_on(worker, attempt).filter(|held| held.phase.is_live());
        let Some(task) = held.map(|held| held.task) else { return };
        if !self.keep_ready_copy(task, attempt) {
            return;
        }
        let ready = Ready { attempt, endpoint: endpoint.clone() };
        let epoch = self.config.epoch;
        let Some(address) = self.services.set_ready(task, ready, epoch, self.now, &mut self.effects) else { return };
        self.effects.push(Effect::Report(Report::Ready { task, attempt, host: self.workers[&worker].host, endpoint }));
        self.tell_serving(task.job);
        match address {
            Address::Same => {}
            Address::Moved => self.outdate_those_who_name(task.job, self.workers.newest_attempt(epoch)),
            Address::Unlogged => self.outdate_those_who_name(task.job, AttemptId { epoch, number: 0 }),
        }
        for dependent in self.jobs[task.job].dependents.clone() {
            self.look_at_gate(dependent, task.job);
        }
    }

    /// Notes that an attempt isn't there any more. If it was a ready replica, those who need it are told.
    pub(super) fn note_unready(&mut self, task: TaskId, attempt: AttemptId) {
        if self.services.is_steady(task, attempt, self.now) && !self.jobs.state(task).is_final() {
            self.jobs[task].failures = 0;
            self.jobs[task].losses = 0;
        }
        if self.services.remove_attempt(task, attempt) {
            self.effects.push(Effect::Report(Report::Unready { task, attempt }));
            self.tell_serving(task.job);
        }
    }

    /// Tells all workers that know of a service where it is now.
    fn tell_serving(&mut self, service: JobId) {
        // Attempts of an earlier manager belong to jobs that this one hasn't described there.
        let knows = |worker: &Worker| {
            let held = self.workers.attempts_of(worker).map(|held| held.task.job);
            worker.jobs.iter().copied().chain(held).any(|job| self.jobs[job].depends_on(service))
        };
        for worker in self.workers.which(knows) {
            self.send_serving(worker, service);
        }
        if !self.services.is_up(service) {
            // Tasks that wait in a worker's queue mustn't begin without it.
            let waiting = self.workers.attempts_where(|held| self.jobs[held.task.job].depends_on(service));
            self.workers.recall(waiting, &mut self.effects);
        }
    }

    /// Tells where services are that have replicas on a worker which has fallen silent, or speaks again.
    pub(super) fn tell_serving_of(&mut self, worker: WorkerId) {
        let held = self.workers.attempts_of(&self.workers[&worker]).map(|held| held.task.job);
        let services: SortedSet<JobId> = held.filter(|job| self.services.contains(*job)).collect();
        services.into_iter().for_each(|service| self.tell_serving(service));
    }

    fn send_serving(&mut self, worker: WorkerId, service: JobId) {
        let is_heard = |ready: &&Ready| self.workers.is_heard(ready.attempt);
        let ready = || self.jobs.tasks(service).filter_map(|task| self.services.ready(task));
        let mut endpoints: Vec<Endpoint> = ready().filter(is_heard).map(|ready| ready.endpoint.clone()).collect();
        if endpoints.is_empty() {
            // A replica on a silent host may be there all the same.
            endpoints = ready().map(|ready| ready.endpoint.clone()).collect();
        }
        let service = self.jobs[service].spec.name.clone();
        self.effects.push(Effect::Send { worker, message: ToAgent::Serving { service, endpoints } });
    }

    /// Tells a worker where the services are that a job needs, which is new there.
    pub(super) fn introduce_services(&mut self, worker: WorkerId, job: JobId) {
        let needed = self.jobs[job].spec.after.iter().map(|after| after.job).filter(|job| self.services.contains(*job));
        for service in needed.collect::<Vec<_>>() {
            self.send_serving(worker, service);
        }
    }

    /// Returns the next replica that waits, with the worker that is to run it.
    pub(super) fn next_replica(&self) -> Option<(TaskId, WorkerId)> {
        if self.services.is_empty() {
            return None;
        }
        let replicas = self.queue.heads().filter(|task| self.services.contains(task.job));
        let mut startable = replicas.filter(|task| self.is_served(task.job) && !self.services.is_retired(task.job));
        startable.find_map(|task| Some((task, self.find_replica_worker(task)?)))
    }

    /// Returns the worker that is to run a replica: the one that runs fewest of the same service, and then of all services. At the beginning a
    /// second one of the same service waits for hosts that are still being started.
    pub(super) fn find_replica_worker(&self, task: TaskId) -> Option<WorkerId> {
        // These may be the last tasks that need the service.
        if self.has_recovered_commits() {
            return None;
        }
        let request = &self.jobs[task.job].spec.request;
        let suits = self.suits(task);
        let able = self.workers.iter().filter(|(_, worker)| suits(worker) && worker.has_free(request));
        let replicas = |worker: &Worker| self.workers.attempts_of(worker).filter(|it| it.task.job == task.job).count();
        let most = if self.hosts.is_any_imminent(self.now) { 0 } else { usize::MAX };
        let able = able.filter(|(_, worker)| replicas(worker) <= most);
        able.min_by_key(|(id, worker)| (replicas(worker), worker.used.beside, *id)).map(|(id, _)| id)
    }

    /// Tells services to end that nothing needs any more. A service that others need ends after those others.
    pub(super) fn retire_unneeded(&mut self) {
        while let Some(job) = self.services.unneeded(self.is_stopping()).filter(|_| !self.config.follows) {
            self.retire(job);
            self.follow_dependencies();
        }
    }

    fn retire(&mut self, job: JobId) {
        // A replica that stops with the batch restarts with it. Its output files, if it has any, still count.
        let is_retired = self.services.shut_down(job, !self.is_stopping() || self.jobs[job].spec.commits);
        if !self.shutdown.is_interrupted() {
            self.save(Saved::ShutDown { job, is_retired });
        }
        for task in self.jobs.tasks(job) {
            self.services.unsuspend(task);
            match self.jobs.state(task) {
                // It may still be running, with output files to fetch.
                TaskState::Pending if self.is_held(task) && self.jobs[job].spec.commits => {}
                TaskState::Pending if self.is_awaited(task) && (self.recovery.is_adopting() || !is_retired) => {}
                TaskState::Pending => {
                    self.queue.remove(task);
                    self.end_unrun(task);
                }
                state => {
                    // It may be waiting for a replacement.
                    self.withdraw(task);
                    for attempt in state.live() {
                        let worker = self.workers.attempt(attempt).worker;
                        self.effects.push(Effect::Send { worker, message: ToAgent::Retire { attempt } });
                    }
                }
            }
        }
    }

    /// Fails replicas that would begin with nothing, though tasks have put something into their service that isn't there any more. Returns
    /// true if there were any.
    pub(super) fn fail_emptied(&mut self) -> bool {
        if self.services.is_empty() || self.is_stopping() {
            return false;
        }
        let is_emptied = |task: &TaskId| {
            // One that never ran has lost nothing.
            let has_run = self.jobs[*task].tried > 0 || self.recovery.is_resumed();
            has_run && self.find_replica_worker(*task).is_some() && self.loses_work(task.job)
        };
        let emptied: Vec<TaskId> = self.queue.heads().filter(is_emptied).collect();
        for &task in &emptied {
            self.queue.remove(task);
            self.services.note_service_failed(task, EMPTIED);
            self.fail_task(task, EMPTIED.to_owned(), None);
        }
        !emptied.is_empty()
    }

    /// True if tasks have put something into a service that goes with its replica, and is still needed.
    pub(super) fn loses_work(&self, service: JobId) -> bool {
        self.jobs.is_stateful(service) && !self.services.is_retired(service) && self.jobs.was_used(service)
    }

    /// Completes the unneeded replicas on hosts that have not reported. Only outputs are worth waiting for a lease.
    pub(super) fn end_unreported_replicas(&mut self) {
        let retired = self.services.ids().filter(|job| self.services.is_retired(*job) && !self.jobs[*job].spec.commits);
        for task in retired.flat_map(|job| self.jobs.tasks(job)).collect::<Vec<_>>() {
            if self.jobs.is_pending(task) {
                self.end_unrun(task);
            }
        }
    }

    /// Ends a replica that isn't needed any more, and whose host was lost with it.
    pub(super) fn end_lost_replica(&mut self, task: TaskId) {
        match self.jobs[task.job].spec.commits {
            true => self.fail_task(task, LOST_BEFORE_KEPT.to_owned(), None),
            false => self.end_unrun(task),
        }
    }

    /// Returns the reason why tasks fail that need a service which can't be kept up. None: it is no service.
    pub(super) fn service_failure(&self, job: JobId) -> Option<String> {
        let why = self.services.failure(job)?;
        Some(format!("service {} failed permanently: {why}", self.jobs[job].spec.name))
    }

    /// Shuts the gate of a job that had begun, because a service that it needs can't be kept up. What runs goes on.
    pub(super) fn shut_begun(&mut self, job: JobId, by: TaskId) {
        self.jobs.shut_gate(job, by);
        let is_waiting = |task: &TaskId| self.queue.contains(*task) || self.retries.is_delayed(*task);
        let waiting: Vec<TaskId> = self.jobs.tasks(job).filter(is_waiting).collect();
        waiting.iter().for_each(|task| self.queue.remove(*task));
        self.end_shut_out(waiting, by);
    }
}
