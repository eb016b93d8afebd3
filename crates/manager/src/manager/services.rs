//! Services: jobs whose tasks, their replicas, run for as long as something needs them. A replica takes no slot. When it ends it is started
//! again. Jobs that need a service begin when enough replicas are ready, and are told where these are.

use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::ToAgent;
use titan_proto::service::Endpoint;
use titan_proto::time::Timestamp;

use super::Manager;
use super::updates::Update;
use crate::effect::{Effect, Record, Report};
use crate::event::{HostId, WorkerId};
use crate::journal::past::schedule::PastService;
use crate::saved::Saved;
use crate::task::{Gate, TaskState};
use crate::worker::{Attempt, Health, HostState, Worker};

/// Time for which a replica has to be ready so that its failures before that are forgotten.
const STEADY_SPAN: Duration = Duration::from_secs(60);
/// Reason why a replica fails that nothing needs any more, but whose files count.
pub(super) const LOST_BEFORE_KEPT: &str = "the service was killed or lost its host before its outputs were downloaded";
/// Reason for a failed replica of a stateful service that tasks have used.
pub(super) const EMPTIED: &str =
    "the service lost the data that tasks had stored in it; rerun those tasks with 'titan resume --retry-failed'";

/// All services of a batch, and what else there is.
#[derive(Debug, Default)]
pub(super) struct Services {
    pub(super) all: SortedMap<JobId, Service>,
    /// Number of other jobs, and of those that aren't over.
    jobs: usize,
    open_jobs: usize,
}

/// What the manager knows of a service beyond its job.
#[derive(Debug, Default)]
pub(super) struct Service {
    /// Replicas that are ready.
    pub(super) ready: SortedMap<u32, Ready>,
    /// Number of jobs that name it, and of those that aren't over.
    named_by: usize,
    needed_by: usize,
    /// True if its replicas were told to end for good.
    pub(super) is_ending: bool,
    /// True if nothing needs it any more, and not if it ends only because the batch stops.
    is_retired: bool,
    /// Reason why a replica can't be kept up.
    pub(super) failure: Option<String>,
    /// Attempts that were told to stop so that another attempt can take their place.
    pub(super) leaving: SortedSet<AttemptId>,
    pub(super) update: Update,
    /// Place where each replica was ready last.
    last: SortedMap<u32, Endpoint>,
    /// Reason of each replica's last failure.
    failures: SortedMap<u32, String>,
    /// The attempt of each replica that became ready last, and when. An adopted one may not have reported that again yet.
    ready_since: SortedMap<u32, (AttemptId, Timestamp)>,
    /// True if an earlier manager may have given out addresses that the log does not have, as in format 3.
    may_have_unlogged_endpoints: bool,
    /// Set if an earlier manager has shut it down, to its value of `is_retired`.
    was_retired: Option<bool>,
}

impl Service {
    /// Returns true if this attempt of a replica has been ready for so long that earlier failures no longer count.
    pub(super) fn is_steady(&self, replica: u32, attempt: AttemptId, now: Timestamp) -> bool {
        self.ready_since
            .get(&replica)
            .is_some_and(|&(ready, since)| ready == attempt && now.since(since) >= STEADY_SPAN)
    }
}

#[derive(Debug)]
pub(super) struct Ready {
    pub(super) attempt: AttemptId,
    endpoint: Endpoint,
}

impl Manager {
    /// Notes a job that was just submitted.
    pub(super) fn note_job(&mut self, job: JobId) {
        if self.job(job).spec.service.is_some() {
            let service = self.restore_service(job);
            self.services.all.insert(job, service);
        } else {
            self.services.jobs += 1;
            self.services.open_jobs += 1;
        }
        let needs_service = self.job(job).spec.after.iter().any(|after| self.is_service(after.job));
        // Its tasks may have to wait while others with the same request needn't: for a service, or for a lent worker that lasts long enough.
        if self.is_service(job) || needs_service || !self.lent.is_empty() {
            self.queue.set_apart(job);
        }
        for after in self.jobs[job.0 as usize].spec.after.iter() {
            if let Some(service) = self.services.all.get_mut(&after.job) {
                service.named_by += 1;
                service.needed_by += 1;
            }
        }
    }

    fn restore_service(&mut self, job: JobId) -> Service {
        let PastService { endpoints, mut ready_since, update, is_retired } =
            self.recovered.schedule.services.remove(&job).unwrap_or_default();
        ready_since.values_mut().for_each(|(_, since)| *since = self.restore_time(*since));
        let unreached = self.adoption.started_by(job, update.last_before_change);
        let update = Update::restored(update, unreached);
        Service {
            may_have_unlogged_endpoints: self.config.epoch > Epoch(1) && endpoints.is_empty(),
            update,
            last: endpoints,
            failures: self.recovered.schedule.last_failures.remove(&job).unwrap_or_default(),
            ready_since,
            was_retired: is_retired,
            ..Service::default()
        }
    }

    /// Returns true if an earlier manager has shut a service down. All tasks that need it had finished or were cancelled by then.
    pub(super) fn was_shut_down(&self, job: JobId) -> bool {
        let has_completed = self.job(job).is_over() && self.job(job).spoiled.is_none();
        has_completed || self.services.all.get(&job).is_some_and(|service| service.was_retired.is_some())
    }

    /// Notes that a job has all its tasks and they are over. It needs no service any more.
    pub(super) fn note_job_over(&mut self, job: JobId) {
        self.services.open_jobs -= usize::from(!self.is_service(job));
        for after in self.jobs[job.0 as usize].spec.after.iter() {
            if let Some(service) = self.services.all.get_mut(&after.job) {
                service.needed_by -= 1;
            }
        }
    }

    /// Undoes [`Manager::note_job_over`], because a task of the job runs again.
    pub(super) fn note_job_reopened(&mut self, job: JobId) {
        self.services.open_jobs += usize::from(!self.is_service(job));
        for after in self.jobs[job.0 as usize].spec.after.iter() {
            if let Some(service) = self.services.all.get_mut(&after.job) {
                service.needed_by += 1;
            }
        }
    }

    pub(super) fn is_service(&self, job: JobId) -> bool {
        self.services.all.contains_key(&job)
    }

    pub(super) fn service_jobs(&self) -> impl Iterator<Item = JobId> {
        self.services.all.keys().copied()
    }

    /// Returns the place where a replica is reached, if it is ready.
    pub(super) fn endpoint(&self, task: TaskId) -> Option<&Endpoint> {
        Some(&self.services.all.get(&task.job)?.ready.get(&task.index)?.endpoint)
    }

    /// Returns the attempt that has reported a replica as ready.
    pub(super) fn ready_attempt(&self, task: TaskId) -> Option<AttemptId> {
        Some(self.services.all.get(&task.job)?.ready.get(&task.index)?.attempt)
    }

    pub(super) fn replicas_of(&self, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
        (0..self.job(job).tasks.len() as u32).map(move |index| TaskId { job, index })
    }

    pub(super) fn is_stateful(&self, job: JobId) -> bool {
        self.job(job).spec.service.as_ref().is_some_and(|serves| serves.is_stateful)
    }

    /// Returns true if nothing needs a service any more, so that its replicas are COMPLETED when they end.
    pub(super) fn is_retired(&self, job: JobId) -> bool {
        self.services.all.get(&job).is_some_and(|service| service.is_retired)
    }

    /// Returns true if enough replicas of a service are ready.
    pub(super) fn is_up(&self, service: JobId) -> bool {
        let enough = self.job(service).spec.service.as_ref().map_or(0, |serves| serves.enough);
        self.services.all.get(&service).is_some_and(|service| service.ready.len() >= enough as usize)
    }

    /// Returns true if every service that a job needs is up at the moment, and none is about to move off a draining host.
    pub(super) fn is_served(&self, job: JobId) -> bool {
        let is_up = |other: JobId| !self.is_service(other) || self.is_up(other);
        self.services.all.is_empty()
            || (self.job(job).spec.after.iter().all(|after| is_up(after.job)) && !self.uses_moving_service(job))
    }

    /// Returns the task that has spoiled a job for those that wait for it. A service is spoiled when too few replicas can be kept up.
    pub(super) fn spoiled(&self, job: JobId) -> Option<u32> {
        let of = self.job(job);
        let Some(serves) = &of.spec.service else { return of.spoiled };
        let failed = of.tasks.iter().filter(|task| task.state == TaskState::Failed).count();
        of.spoiled.filter(|_| of.tasks.len() < failed + serves.enough as usize)
    }

    pub(super) fn on_ready(&mut self, worker: WorkerId, attempt: AttemptId, endpoint: Endpoint) {
        let held = self.attempts.get(&attempt).filter(|held| held.worker == worker && held.phase.is_live());
        let Some(task) = held.map(|held| held.task) else { return };
        if !self.keep_ready_copy(task, attempt) {
            return;
        }
        let (since, host) = (self.now, self.workers[&worker].host);
        let Some(service) = self.services.all.get_mut(&task.job) else { return };
        let ready = Ready { attempt, endpoint: endpoint.clone() };
        let is_new = service.ready_since.get(&task.index).is_none_or(|(known, _)| *known != attempt);
        if is_new {
            service.ready_since.insert(task.index, (attempt, since));
            self.effects.push(Effect::Record(Record::Saved(Saved::Ready {
                task,
                attempt,
                endpoint: endpoint.clone(),
            })));
        }
        if service.ready.insert(task.index, ready).is_some_and(|before| before.endpoint == endpoint) {
            return;
        }
        let last = service.last.insert(task.index, endpoint.clone());
        let is_news = last.is_none() && service.may_have_unlogged_endpoints && attempt.epoch == self.config.epoch;
        let has_moved = last.is_some_and(|last| last != endpoint) || is_news;
        self.effects.push(Effect::Report(Report::Ready { task, attempt, host, endpoint }));
        self.tell_serving(task.job);
        if has_moved {
            self.outdate_those_who_name(task.job, is_news);
        }
        for dependent in self.job(task.job).dependents.clone() {
            self.look_at_gate(dependent, task.job);
        }
    }

    /// Notes that an attempt isn't there any more. If it was a ready replica, those who need it are told.
    pub(super) fn note_unready(&mut self, task: TaskId, attempt: AttemptId) {
        let now = self.now;
        let Some(service) = self.services.all.get_mut(&task.job) else { return };
        service.leaving.remove(&attempt);
        let was_ready = service.ready.get(&task.index).is_some_and(|ready| ready.attempt == attempt);
        if was_ready {
            service.ready.remove(&task.index);
        }
        if service.is_steady(task.index, attempt, now) && !self.task(task).state.is_final() {
            let task = self.task_mut(task);
            (task.failures, task.losses) = (0, 0);
        }
        if was_ready {
            self.effects.push(Effect::Report(Report::Unready { task, attempt }));
            self.tell_serving(task.job);
        }
    }

    /// Tells all workers that know of a service where it is now.
    fn tell_serving(&mut self, service: JobId) {
        // Attempts of an earlier manager belong to jobs that this one hasn't described there.
        let knows = |worker: &Worker| {
            let held = worker.attempts.iter().filter_map(|attempt| Some(self.attempts.get(attempt)?.task.job));
            worker.jobs.iter().copied().chain(held).any(|job| self.needs(job, service))
        };
        for worker in self.workers.which(knows) {
            self.send_serving(worker, service);
        }
        if !self.is_up(service) {
            // Tasks that wait in a worker's queue mustn't begin without it.
            let waits = |(_, held): &(&AttemptId, &Attempt)| self.needs(held.task.job, service);
            self.take_back(self.attempts.iter().filter(waits).map(|(attempt, _)| *attempt).collect());
        }
    }

    /// Tells where services are that have replicas on a worker which has fallen silent, or speaks again.
    pub(super) fn tell_serving_of(&mut self, worker: WorkerId) {
        let held = self.workers[&worker].attempts.iter().map(|attempt| self.attempts[attempt].task.job);
        let services: SortedSet<JobId> = held.filter(|job| self.is_service(*job)).collect();
        services.into_iter().for_each(|service| self.tell_serving(service));
    }

    fn needs(&self, job: JobId, service: JobId) -> bool {
        self.job(job).spec.after.iter().any(|after| after.job == service)
    }

    fn send_serving(&mut self, worker: WorkerId, service: JobId) {
        let is_heard = |ready: &&Ready| {
            let worker = self.attempts.get(&ready.attempt).and_then(|held| self.workers.get(held.worker));
            worker.is_some_and(|worker| worker.health == Health::Healthy)
        };
        let ready = || self.services.all[&service].ready.values();
        let mut endpoints: Vec<Endpoint> = ready().filter(is_heard).map(|ready| ready.endpoint.clone()).collect();
        if endpoints.is_empty() {
            // A replica on a silent host may be there all the same.
            endpoints = ready().map(|ready| ready.endpoint.clone()).collect();
        }
        let service = self.job(service).spec.name.clone();
        self.effects.push(Effect::Send { worker, message: ToAgent::Serving { service, endpoints } });
    }

    /// Tells a worker where the services are that a job needs, which is new there.
    pub(super) fn introduce_services(&mut self, worker: WorkerId, job: JobId) {
        if self.services.all.is_empty() {
            return;
        }
        let needed = self.job(job).spec.after.iter().map(|after| after.job).filter(|job| self.is_service(*job));
        for service in needed.collect::<Vec<_>>() {
            self.send_serving(worker, service);
        }
    }

    /// Returns the next replica that waits, with the worker that is to run it.
    pub(super) fn next_replica(&self) -> Option<(TaskId, WorkerId)> {
        if self.services.all.is_empty() {
            return None;
        }
        let may_begin = |job: JobId| self.is_service(job) && self.is_served(job) && !self.is_retired(job);
        self.queue
            .heads()
            .filter(|task| may_begin(task.job))
            .find_map(|task| Some((task, self.find_replica_worker(task)?)))
    }

    /// Returns the worker that is to run a replica: the one that runs fewest of the same service, and then of all services. At the beginning a
    /// second one of the same service waits for hosts that are still being started.
    pub(super) fn find_replica_worker(&self, task: TaskId) -> Option<WorkerId> {
        // These may be the last tasks that need the service.
        if self.has_recovered_commits() {
            return None;
        }
        let request = &self.job(task.job).spec.request;
        let suits = self.suits(task);
        let able = self.workers.iter().filter(|(_, worker)| suits(worker) && worker.has_free(request));
        let replicas = |worker: &Worker| {
            let of_same = |attempt: &&AttemptId| self.attempts[attempt].task.job == task.job;
            worker.attempts.iter().filter(of_same).count()
        };
        let is_new = |(host, state): (&HostId, &HostState)| {
            *state == HostState::Starting && !self.is_long_away(*host) && !self.lent.contains(host)
        };
        let most = if self.hosts.iter().any(is_new) { 0 } else { usize::MAX };
        let able = able.filter(|(_, worker)| replicas(worker) <= most);
        able.min_by_key(|(id, worker)| (replicas(worker), worker.used.beside, *id)).map(|(id, _)| id)
    }

    /// Tells services to end that nothing needs any more. A service that others need ends after those others.
    pub(super) fn retire_unneeded(&mut self) {
        while let Some(job) = self.unneeded() {
            self.retire(job);
            self.follow_dependencies();
        }
    }

    fn unneeded(&self) -> Option<JobId> {
        if self.services.all.is_empty() || self.config.follows {
            return None;
        }
        // Without other jobs, services run until somebody stops them.
        let is_time = self.services.open_jobs == 0 && (self.services.jobs > 0 || self.is_stopping());
        let is_needed = |service: &Service| if service.named_by > 0 { service.needed_by > 0 } else { !is_time };
        let unneeded = |(_, service): &(&JobId, &Service)| !service.is_ending && !is_needed(service);
        self.services.all.iter().rev().find(unneeded).map(|(job, _)| *job)
    }

    fn retire(&mut self, job: JobId) {
        // A replica that stops with the batch restarts with it. Its output files, if it has any, still count.
        let is_retired = !self.is_stopping() || self.job(job).spec.commits;
        let service = self.services.all.get_mut(&job).expect("it is one");
        let is_retired = service.was_retired.unwrap_or(is_retired);
        (service.is_ending, service.is_retired) = (true, is_retired);
        if !self.is_interrupted() {
            self.save(Saved::ShutDown { job, is_retired });
        }
        for task in self.replicas_of(job) {
            self.unsuspend(task);
            match self.task(task).state {
                // It may still be running, with output files to fetch.
                TaskState::Pending if self.is_held(task) && self.job(job).spec.commits => {}
                TaskState::Pending if self.is_awaited(task) && (self.is_adopting() || !is_retired) => {}
                TaskState::Pending => {
                    self.queue.remove(task);
                    self.end_unrun(task);
                }
                state => {
                    // It may be waiting for a replacement.
                    self.withdraw(task);
                    for attempt in state.live() {
                        let worker = self.attempts[&attempt].worker;
                        self.effects.push(Effect::Send { worker, message: ToAgent::Retire { attempt } });
                    }
                }
            }
        }
    }

    /// Fails replicas that would begin with nothing, though tasks have put something into their service that isn't there any more. Returns
    /// true if there were any.
    pub(super) fn fail_emptied(&mut self) -> bool {
        if self.services.all.is_empty() || self.is_stopping() {
            return false;
        }
        let is_emptied = |task: &TaskId| {
            // One that never ran has lost nothing.
            let has_run = self.task(*task).tried > 0 || self.recovered.is_resumed;
            has_run && self.find_replica_worker(*task).is_some() && self.loses_work(task.job)
        };
        let emptied: Vec<TaskId> = self.queue.heads().filter(is_emptied).collect();
        for &task in &emptied {
            self.queue.remove(task);
            self.note_service_failed(task, EMPTIED);
            self.fail_task(task, EMPTIED.to_owned(), None);
        }
        !emptied.is_empty()
    }

    /// True if tasks have put something into a service that goes with its replica, and is still needed.
    pub(super) fn loses_work(&self, service: JobId) -> bool {
        self.is_stateful(service) && !self.is_retired(service) && self.was_used(service)
    }

    /// True if tasks that need a service have run, or do so.
    fn was_used(&self, service: JobId) -> bool {
        let users = self.job(service).dependents.iter().map(|dependent| dependent.job);
        let has_run = |state: TaskState| state == TaskState::Completed || state.live().next().is_some();
        users.filter(|job| !self.is_service(*job)).any(|job| self.job(job).tasks.iter().any(|task| has_run(task.state)))
    }

    /// Completes the unneeded replicas on hosts that have not reported. Only outputs are worth waiting for a lease.
    pub(super) fn end_unreported_replicas(&mut self) {
        let retired = self.service_jobs().filter(|job| self.is_retired(*job) && !self.job(*job).spec.commits);
        for task in retired.flat_map(|job| self.replicas_of(job)).collect::<Vec<_>>() {
            if self.task(task).state == TaskState::Pending {
                self.end_unrun(task);
            }
        }
    }

    /// Ends a replica that isn't needed any more, and whose host was lost with it.
    pub(super) fn end_lost_replica(&mut self, task: TaskId) {
        match self.job(task.job).spec.commits {
            true => self.fail_task(task, LOST_BEFORE_KEPT.to_owned(), None),
            false => self.end_unrun(task),
        }
    }

    /// Notes why an attempt at a replica has failed.
    pub(super) fn note_replica_failed(&mut self, task: TaskId, reason: &str) {
        if let Some(service) = self.services.all.get_mut(&task.job) {
            service.failures.insert(task.index, reason.to_owned());
        }
    }

    /// Returns why a replica that isn't ready has failed last.
    pub(super) fn last_failure(&self, task: TaskId) -> Option<&str> {
        let service = self.services.all.get(&task.job).filter(|service| !service.ready.contains_key(&task.index))?;
        service.failures.get(&task.index).map(String::as_str)
    }

    /// Notes why a replica can't be kept up.
    pub(super) fn note_service_failed(&mut self, task: TaskId, reason: &str) {
        if let Some(service) = self.services.all.get_mut(&task.job) {
            service.failure.get_or_insert_with(|| reason.to_owned());
        }
    }

    /// Returns the reason why tasks fail that need a service which can't be kept up. None: it is no service.
    pub(super) fn service_failure(&self, job: JobId) -> Option<String> {
        let service = self.services.all.get(&job)?;
        let why = service.failure.as_deref().unwrap_or("the service was cancelled");
        Some(format!("service {} failed permanently: {why}", self.job(job).spec.name))
    }

    /// Shuts the gate of a job that had begun, because a service that it needs can't be kept up. What runs goes on.
    pub(super) fn shut_begun(&mut self, job: JobId, by: TaskId) {
        if self.job(job).gate == Gate::Open && !self.is_stopping() {
            self.jobs[job.0 as usize].gate = Gate::Shut(by);
            let tasks = (0..self.job(job).tasks.len() as u32).map(|index| TaskId { job, index });
            let waiting: Vec<TaskId> =
                tasks.filter(|task| self.queue.contains(*task) || self.is_delayed(*task)).collect();
            waiting.iter().for_each(|task| self.queue.remove(*task));
            self.end_shut_out(waiting, by);
        }
    }
}
