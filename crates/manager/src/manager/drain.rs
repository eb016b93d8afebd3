//! Draining: vacating hosts without failing a task.
//!
//! A running task fails if it loses its service. So before a replica moves, the tasks that use its service stop being scheduled, and the
//! running ones finish. They are scheduled again once the service is back at full strength.

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId};

use super::Manager;
use crate::event::HostId;
use crate::worker::Worker;

impl Manager {
    /// Returns the number of attempts that HEALTHY workers still hold, or that await adoption, on the hosts that a handover drains.
    pub fn draining_attempts(&self) -> usize {
        let left_out = self.draining_workers().filter(|worker| self.hosts.draining().contains(&worker.host));
        let is_awaited =
            |host| self.recovery.is_adopting() && self.recovery.awaits(host) && self.hosts.draining().contains(&host);
        let awaited = self.fencing.holds().filter(|hold| is_awaited(hold.host)).map(|hold| hold.tasks.len());
        left_out.map(|worker| worker.attempts.len()).chain(awaited).sum()
    }

    /// Returns the name of a stateful service that has a replica on one of these hosts. Such a replica cannot move without losing data.
    pub fn stateful_service_on(&self, hosts: &SortedSet<HostId>) -> Option<&str> {
        let live = self.workers.attempts().values().filter(|held| held.phase.is_live());
        let running = live.filter(|held| hosts.contains(&self.workers[&held.worker].host)).map(|held| held.task);
        // A replica on a disconnected host may still be running.
        let holds = self.fencing.holds().filter(|hold| hosts.contains(&hold.host));
        let mut tasks = running.chain(holds.flat_map(|hold| hold.tasks.iter().copied()));
        tasks.find(|task| self.jobs.is_stateful(task.job)).map(|task| self.jobs[task.job].spec.name.as_str())
    }

    pub(super) fn on_drain(&mut self, hosts: SortedSet<HostId>) {
        self.hosts.set_draining(hosts);
        self.review_drain();
    }

    /// Acts on a change of the hosts that a handover or the user drains.
    pub(super) fn review_drain(&mut self) {
        if !self.has_drain() {
            self.services.finish_moving();
        }
        self.recall_queued(Self::is_draining);
    }

    fn has_drain(&self) -> bool {
        !self.hosts.draining().is_empty() || !self.controls.drained.is_empty()
    }

    pub(super) fn is_draining(&self, host: HostId) -> bool {
        self.hosts.draining().contains(&host) || self.controls.drained.contains(&host)
    }

    /// Returns true if the tasks of a job must not start, because a service that they use is moving.
    pub(super) fn uses_moving_service(&self, job: JobId) -> bool {
        let moving = self.services.moving();
        !moving.is_empty()
            && !self.services.contains(job)
            && self.jobs[job].spec.after.iter().any(|it| moving.contains(&it.job))
    }

    /// Retires the replicas on draining hosts once no task uses them.
    pub(super) fn advance_drain(&mut self) {
        if !self.has_drain() || self.services.is_empty() {
            return;
        }
        let replicas = self.replicas_to_move();
        if replicas.is_empty() {
            let has_arrived = |job: &JobId| !self.services.is_running(*job) || self.is_settled(*job);
            if self.services.moving().iter().all(has_arrived) {
                self.services.finish_moving();
            }
            return;
        }
        let moving = replicas.iter().map(|attempt| self.workers.attempt(*attempt).task.job);
        self.services.start_moving(moving, |job| &self.jobs[job].spec.after);
        let users = self.workers.attempts_where(|held| self.uses_moving_service(held.task.job));
        // Tasks on silent workers could delay the drain for a whole lease.
        let is_in_use = users.iter().any(|attempt| self.is_live(*attempt) && self.workers.is_heard(*attempt));
        self.workers.recall(users, &mut self.effects);
        if !is_in_use && !self.recovery.is_adopting() {
            replicas.into_iter().for_each(|attempt| self.make_way(attempt));
        }
    }

    fn draining_workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(|worker| worker.is_healthy() && self.is_draining(worker.host))
    }

    fn replicas_to_move(&self) -> Vec<AttemptId> {
        let is_movable = |attempt: &AttemptId| {
            let job = self.workers.attempt(*attempt).task.job;
            self.services.is_running(job) && !self.jobs.is_stateful(job) && self.is_live(*attempt)
        };
        self.draining_workers().flat_map(|worker| worker.attempts.iter().copied()).filter(is_movable).collect()
    }
}
