//! Drains hosts without failing any task. A host drains either at the user's request, or for a *handover* of the batch
//! to another manager.
//!
//! A running task fails if it loses a service that it uses. Before a replica moves to another host, the manager
//! therefore stops starting the tasks that use its service, and waits for the running ones to finish. Tasks start again
//! once all replicas are ready.

use std::collections::BTreeSet;

use titan_proto::id::{AttemptId, JobId};

use super::Manager;
use crate::event::HostId;
use crate::worker::Worker;

impl Manager {
    /// Returns the number of attempts that remain on the hosts that are draining for a handover. This counts the
    /// attempts on HEALTHY workers, and those of a previous manager whose hosts have not reconnected yet.
    pub fn draining_attempt_count(&self) -> usize {
        let handover_workers =
            self.healthy_draining_workers().filter(|worker| self.hosts.draining().contains(&worker.host));
        let is_awaited_handover_host =
            |host| self.recovery.is_adopting() && self.recovery.awaits(host) && self.hosts.draining().contains(&host);
        let awaited_task_counts =
            self.fencing.holds().filter(|hold| is_awaited_handover_host(hold.host)).map(|hold| hold.tasks.len());
        handover_workers.map(|worker| worker.attempts.len()).chain(awaited_task_counts).sum()
    }

    /// Returns the name of a service with a replica on one of these hosts that cannot move without losing data.
    pub fn stateful_service_on(&self, hosts: &BTreeSet<HostId>) -> Option<&str> {
        let live_attempts = self.workers.attempts().values().filter(|assignment| assignment.phase.is_live());
        let assigned_tasks = live_attempts
            .filter(|assignment| hosts.contains(&self.workers[&assignment.worker].host))
            .map(|assignment| assignment.task);
        // A hold lists the tasks that may still be running on a disconnected host, which can include replicas.
        let holds = self.fencing.holds().filter(|hold| hosts.contains(&hold.host));
        let mut tasks = assigned_tasks.chain(holds.flat_map(|hold| hold.tasks.iter().copied()));
        tasks.find(|task| self.jobs.is_pinned_service(task.job)).map(|task| self.jobs[task.job].spec.name.as_str())
    }

    pub(super) fn on_drain(&mut self, hosts: BTreeSet<HostId>) {
        self.hosts.set_draining(hosts);
        self.apply_drain_change();
    }

    /// Handles a change to the set of draining hosts, whether for a handover or at the user's request.
    pub(super) fn apply_drain_change(&mut self) {
        if !self.has_draining_hosts() {
            self.services.finish_moving();
        }
        self.recall_queued_attempts(|manager, host| manager.cluster().is_draining(host));
    }

    fn has_draining_hosts(&self) -> bool {
        !self.hosts.draining().is_empty() || !self.controls.drained_hosts.is_empty() || !self.hosts.retired().is_empty()
    }

    /// Returns true if the tasks of a job must not start, because a service that they use is moving.
    pub(super) fn uses_moving_service(&self, job: JobId) -> bool {
        let moving_services = self.services.moving();
        !moving_services.is_empty()
            && !self.services.contains(job)
            && self.jobs[job].spec.dependencies.iter().any(|dependency| moving_services.contains(&dependency.job))
    }

    /// Stops the replicas on draining hosts once no running task uses them, so that they restart on other hosts.
    pub(super) fn advance_drain(&mut self) {
        if !self.has_draining_hosts() || self.services.is_empty() {
            return;
        }
        let replicas = self.replicas_to_move();
        if replicas.is_empty() {
            let is_move_finished = |job: &JobId| !self.services.is_running(*job) || self.is_ready_and_up_to_date(*job);
            if self.services.moving().iter().all(is_move_finished) {
                self.services.finish_moving();
            }
            return;
        }
        let services = replicas.iter().map(|attempt| self.workers.attempt(*attempt).task.job);
        self.services.start_moving(services, |job| &self.jobs[job].spec.dependencies);
        let dependent_attempts =
            self.workers.attempts_where(|assignment| self.uses_moving_service(assignment.task.job));
        // Ignore tasks on unresponsive workers, which could delay the drain for an entire lease.
        let is_in_use = dependent_attempts
            .iter()
            .any(|attempt| self.is_live(*attempt) && self.workers.is_on_healthy_worker(*attempt));
        self.workers.recall(dependent_attempts, &mut self.effects);
        if !is_in_use && !self.recovery.is_adopting() {
            for attempt in replicas {
                self.stop_for_replacement(attempt);
            }
        }
    }

    fn healthy_draining_workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(|worker| worker.is_healthy() && self.cluster().is_draining(worker.host))
    }

    /// Returns the replica attempts on draining hosts, except those of services that are pinned or shutting down.
    fn replicas_to_move(&self) -> Vec<AttemptId> {
        let is_movable = |attempt: &AttemptId| {
            let job = self.workers.attempt(*attempt).task.job;
            self.services.is_running(job) && !self.jobs.is_pinned_service(job) && self.is_live(*attempt)
        };
        self.healthy_draining_workers().flat_map(|worker| worker.attempts.iter().copied()).filter(is_movable).collect()
    }
}
