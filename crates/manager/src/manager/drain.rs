//! Draining: vacating hosts without failing a task.
//!
//! A running task fails if it loses its service. So before a replica moves, the tasks that use its service stop being scheduled, and the
//! running ones finish. They are scheduled again once the service is back at full strength.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId};

use super::Manager;
use crate::event::HostId;
use crate::worker::{Health, Worker};

/// The state of a drain. Both sets are empty when no host is draining.
#[derive(Debug, Default)]
pub(super) struct Drain {
    /// The hosts that a handover drains. Those that the user drains are in the manager's controls.
    hosts: SortedSet<HostId>,
    /// Services that are moving off these hosts, and the services that depend on them.
    moving: SortedSet<JobId>,
}

impl Manager {
    /// Returns the number of attempts that HEALTHY workers still hold, or that await adoption, on the hosts that a handover drains.
    pub fn draining_attempts(&self) -> usize {
        let left_out = self.draining_workers().filter(|worker| self.drain.hosts.contains(&worker.host));
        let is_awaited = |host| self.is_adopting() && self.adoption.awaits(host) && self.drain.hosts.contains(&host);
        let awaited = self.held.values().filter(|hold| is_awaited(hold.host)).map(|hold| hold.tasks.len());
        left_out.map(|worker| worker.attempts.len()).chain(awaited).sum()
    }

    /// Returns the name of a stateful service that has a replica on one of these hosts. Such a replica cannot move without losing data.
    pub fn stateful_service_on(&self, hosts: &SortedSet<HostId>) -> Option<&str> {
        let live = self.attempts.values().filter(|held| held.phase.is_live());
        let running = live.filter(|held| hosts.contains(&self.workers[&held.worker].host)).map(|held| held.task);
        // A replica on a disconnected host may still be running.
        let holds = self.held.values().filter(|hold| hosts.contains(&hold.host));
        let mut tasks = running.chain(holds.flat_map(|hold| hold.tasks.iter().copied()));
        tasks.find(|task| self.is_stateful(task.job)).map(|task| self.job(task.job).spec.name.as_str())
    }

    pub(super) fn on_drain(&mut self, hosts: SortedSet<HostId>) {
        self.drain.hosts = hosts;
        self.review_drain();
    }

    /// Acts on a change of the hosts that a handover or the user drains.
    pub(super) fn review_drain(&mut self) {
        if !self.has_drain() {
            self.drain.moving.clear();
        }
        self.recall_queued(Self::is_draining);
    }

    fn has_drain(&self) -> bool {
        !self.drain.hosts.is_empty() || !self.controls.drained.is_empty()
    }

    pub(super) fn is_draining(&self, host: HostId) -> bool {
        self.drain.hosts.contains(&host) || self.controls.drained.contains(&host)
    }

    /// Returns true if the tasks of a job must not start, because a service that they use is moving.
    pub(super) fn uses_moving_service(&self, job: JobId) -> bool {
        !self.drain.moving.is_empty() && !self.is_service(job) && self.needs_moving(job)
    }

    /// Retires the replicas on draining hosts once no task uses them.
    pub(super) fn advance_drain(&mut self) {
        if !self.has_drain() || self.services.all.is_empty() {
            return;
        }
        let replicas = self.replicas_to_move();
        if replicas.is_empty() {
            let has_arrived = |job: &JobId| self.services.all[job].is_ending || self.is_settled(*job);
            if self.drain.moving.iter().all(has_arrived) {
                self.drain.moving.clear();
            }
            return;
        }
        self.drain.moving.extend(replicas.iter().map(|attempt| self.attempts[attempt].task.job));
        // A service depends only on earlier jobs, so one pass finds all indirect dependents.
        for job in self.service_jobs().collect::<Vec<_>>() {
            if self.needs_moving(job) {
                self.drain.moving.insert(job);
            }
        }
        let users = self.attempts.iter().filter(|(_, held)| self.uses_moving_service(held.task.job));
        let users: Vec<AttemptId> = users.map(|(attempt, _)| *attempt).collect();
        // Tasks on silent workers could delay the drain for a whole lease.
        let is_in_use = users.iter().any(|attempt| self.is_live(*attempt) && self.is_heard(*attempt));
        self.take_back(users);
        if !is_in_use && !self.is_adopting() {
            replicas.into_iter().for_each(|attempt| self.make_way(attempt));
        }
    }

    fn draining_workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(|worker| worker.health == Health::Healthy && self.is_draining(worker.host))
    }

    fn replicas_to_move(&self) -> Vec<AttemptId> {
        let is_movable = |attempt: &AttemptId| {
            let job = self.attempts[attempt].task.job;
            let is_running = self.services.all.get(&job).is_some_and(|service| !service.is_ending);
            is_running && !self.is_stateful(job) && self.is_live(*attempt)
        };
        self.draining_workers().flat_map(|worker| worker.attempts.iter().copied()).filter(is_movable).collect()
    }

    fn needs_moving(&self, job: JobId) -> bool {
        self.job(job).spec.after.iter().any(|after| self.drain.moving.contains(&after.job))
    }
}
