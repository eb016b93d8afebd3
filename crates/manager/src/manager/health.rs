//! Tracks the health of workers and hosts: joins, heartbeat timeouts and reconnections.

use std::collections::BTreeSet;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use super::loss::WorkerLoss;
use crate::effect::{ManagerEffect, ManagerReport};
use crate::event::{HostId, WorkerCapacity, WorkerId};
use crate::state::hosts::HostAvailability;
use crate::worker::{Liveness, Worker};

impl Manager {
    pub(super) fn on_host_starting(&mut self, host: HostId) {
        if self.config.waits_for_initially_unreachable_hosts {
            self.hosts.wait_for(host, self.now);
        }
        self.hosts.add(host, self.now);
        // In a resumed batch, the host may have to report attempts that a previous manager left running.
        self.recovery.start_awaiting(host);
    }

    pub(super) fn on_launch_failed(&mut self, host: HostId) {
        self.hosts.record_failed_launch(host);
        self.stop_waiting_after_failed_launch(host);
    }

    pub(super) fn on_host_down(&mut self, host: HostId) {
        if let Some(worker) = self.hosts.worker_on(host) {
            self.remove_lost_worker(worker, WorkerLoss::Disconnected);
        }
        self.hosts.set_state(host, HostAvailability::Down);
        self.stop_awaiting_host(host);
        self.queue.request_schedulability_check();
    }

    pub(super) fn on_worker_joined(&mut self, host: HostId, worker: WorkerId, capacity: WorkerCapacity) {
        assert!(capacity.slots > 0, "a worker must have at least one slot");
        let has_returned = self.is_returning(host);
        if let Some(HostAvailability::Up(previous_worker)) = self.hosts.set_state(host, HostAvailability::Up(worker)) {
            self.remove_lost_worker(previous_worker, WorkerLoss::Disconnected);
        }
        self.record_host_contact(host, has_returned && self.is_cut_off());
        self.queue.request_schedulability_check();
        let new_worker = Worker::new(host, capacity, self.now);
        let slot_bytes = new_worker.slot_memory_bytes();
        let required_bytes = self.jobs.min_slot_memory_bytes();
        if required_bytes > slot_bytes {
            self.effects.push(ManagerEffect::Report(ManagerReport::InsufficientMemory {
                host,
                slot_bytes,
                required_bytes,
            }));
        }
        self.workers.insert(worker, new_worker);
        self.apply_slot_override(worker);
    }

    /// Records contact with a worker. If the worker was UNHEALTHY, its tasks no longer need to run elsewhere.
    pub(super) fn on_contact(&mut self, worker: WorkerId) {
        let Some(host) = self.workers.get(worker).map(|worker| worker.host) else { return };
        self.record_host_contact(host, self.is_cut_off());
        let was_unhealthy = self.workers.record_contact(worker, self.now);
        if !was_unhealthy {
            return;
        }
        self.effects.push(ManagerEffect::Report(ManagerReport::HealthyAgain { host }));
        self.stop_duplicate_replicas(worker);
        self.broadcast_endpoints_hosted_by(worker);
        for assignment in self.workers.attempts_of(&self.workers[&worker]).copied().collect::<Vec<_>>() {
            if assignment.phase.is_live() {
                self.cancel_requeue(assignment.task);
                self.services.unsuspend(assignment.task);
            }
        }
    }

    pub(super) fn on_tick(&mut self) {
        self.save_deferred_starts();
        // A late tick means that this process was suspended. That time must not count toward any timeout.
        if let Some(suspended_for) = self.workers.tick(self.now, self.config.tick_interval) {
            self.hosts.discount_suspension(suspended_for, self.now);
            self.fencing.discount_suspension(suspended_for);
        }
        let is_unresponsive = |worker: &Worker| self.now.since(worker.last_seen) >= self.config.unhealthy_after;
        for worker in self.workers.ids_where(is_unresponsive) {
            self.on_unresponsive(worker);
        }
        self.abandon_unresponsive_workers();
        self.adjust_leases();
        self.expire_absences();
        self.fencing.report_holds(self.now, &mut self.effects);
    }

    /// Stops waiting for workers and hosts that have exceeded the host wait timeout, and reports if no host is up.
    fn expire_absences(&mut self) {
        if self.config.is_follower {
            return;
        }
        let timeout = self.host_wait_timeout();
        for worker in
            self.workers.ids_where(|worker| !worker.is_healthy() && self.now.since(worker.last_seen) >= timeout)
        {
            self.workers.set_liveness(worker, Liveness::TimedOut);
        }
        if self.hosts.expire_absences(timeout, self.now) {
            self.queue.request_schedulability_check();
        }
        self.effects.extend(self.hosts.report_no_hosts_up(&self.workers, timeout, self.now).map(ManagerEffect::Report));
    }

    fn on_unresponsive(&mut self, worker: WorkerId) {
        let since_last_contact = self.now.since(self.workers[&worker].last_seen);
        if since_last_contact >= self.session_timeout(self.workers[&worker].host) {
            self.lose_worker(worker, WorkerLoss::TimedOut);
            self.effects.push(ManagerEffect::CloseSession { worker });
        } else if self.workers[&worker].is_healthy() {
            let host = self.workers[&worker].host;
            let requeued_count = self.mark_unhealthy(worker);
            self.effects.push(ManagerEffect::Report(ManagerReport::Unhealthy {
                host,
                since_last_contact,
                requeued_count,
            }));
        }
    }

    /// Marks a worker as UNHEALTHY and requeues its tasks whose attempts may overlap. Returns the number of requeued
    /// tasks.
    fn mark_unhealthy(&mut self, worker: WorkerId) -> u32 {
        self.workers.set_liveness(worker, Liveness::Unhealthy);
        self.stop_unresponsive_replacements(worker);
        self.broadcast_endpoints_hosted_by(worker);
        let mut requeued_count = 0;
        for attempt in self.workers[&worker].attempts.clone() {
            let assignment = *self.workers.attempt(attempt);
            if assignment.phase.is_live() {
                let is_requeued = self.requeue_if_unresponsive(assignment.task);
                requeued_count += u32::from(is_requeued);
            }
        }
        requeued_count
    }

    /// Returns true if no usable host remains, or if fewer than `min_workers` remain before the first task has started.
    pub(super) fn has_too_few_workers(&self) -> bool {
        if self.hosts.is_empty() || self.jobs.is_empty() {
            return false;
        }
        let required_host_count = if self.admission.is_open() { 1 } else { self.config.min_workers.max(1) as usize };
        // A host on which the setup of every job has failed still counts while it has attempts. It has yet to report
        // their outcomes, and replicas that started before a service update continue to run there.
        let is_busy = |host| self.hosts.worker_on(host).is_some_and(|worker| !self.is_idle(worker));
        let remaining_hosts = self.usable_hosts().filter(|host| !self.jobs.fails_all_setups(*host) || is_busy(*host));
        remaining_hosts.take(required_host_count).count() < required_host_count
    }

    /// Returns true if the batch waits for an attempt, a host, a retry or more tasks. Ready replicas do not count.
    pub(super) fn has_work_in_progress(&self) -> bool {
        self.workers.attempts().values().any(|assignment| self.services.ready_replica(assignment.task).is_none())
            || self.fencing.has_holds()
            || self.hosts.starting().next().is_some()
            || !self.retries.delayed().is_empty()
            || self.jobs.has_open_jobs()
    }

    /// Returns true if no worker can run any of the remaining tasks, and nothing in progress can change that.
    pub(super) fn has_only_unplaceable_tasks(&self) -> bool {
        if self.hosts.is_empty() || self.jobs.is_empty() {
            return false;
        }
        let lacks_worker = |task: TaskId| !self.workers.values().any(|worker| self.cluster().can_run(task, worker));
        let is_missing_replica =
            |task: &TaskId| self.services.contains(task.job) && !self.services.is_up(task.job) && lacks_worker(*task);
        if self.has_work_in_progress() {
            return false;
        }
        let missing_services: BTreeSet<JobId> =
            self.queue.heads().filter(is_missing_replica).map(|task| task.job).collect();
        let is_needed = |task: &TaskId| !self.services.contains(task.job) || missing_services.contains(&task.job);
        let mut queued_tasks = self.queue.heads().filter(is_needed).peekable();
        let lacks_service =
            |task: TaskId| missing_services.iter().any(|service| self.jobs[task.job].depends_on(*service));
        queued_tasks.peek().is_some() && queued_tasks.all(|task| lacks_worker(task) || lacks_service(task))
    }

    /// Returns the hosts that are starting, and those whose worker has not timed out and has enough memory per slot for
    /// at least one job. A retired host is usable only while it has attempts.
    pub(super) fn usable_hosts(&self) -> impl Iterator<Item = HostId> {
        let is_usable = |worker: &Worker| {
            worker.liveness != Liveness::TimedOut && worker.slot_memory_bytes() >= self.jobs.min_slot_memory_bytes()
        };
        self.hosts.iter().filter_map(move |(&host, state)| match state {
            HostAvailability::Up(worker) if self.hosts.retired().contains(&host) && self.is_idle(*worker) => None,
            HostAvailability::Starting => (!self.hosts.retired().contains(&host)).then_some(host),
            HostAvailability::Up(worker) => is_usable(&self.workers[worker]).then_some(host),
            HostAvailability::TimedOut | HostAvailability::Down => None,
        })
    }
}
