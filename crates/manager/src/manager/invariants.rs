//! Checks that the manager's components are consistent with each other. Tests run these checks after each event.

use std::collections::BTreeSet;

use titan_proto::id::TaskId;

use super::Manager;
use crate::resources::ResourceUsage;
use crate::state::hosts::HostAvailability;
use crate::state::jobs::TaskState;
use crate::task_durations::MAX_QUEUE_DEPTH;
use crate::worker::{AttemptPhase, Worker};

impl Manager {
    /// Panics if any invariant of the manager's state is violated.
    pub fn check_invariants(&self) {
        self.jobs.check_invariants();
        self.queue.check_invariants();
        self.workers.check_invariants(self.config.epoch);
        self.check_attempts();
        self.check_workers();
        for task in self.jobs.ids().flat_map(|job| self.jobs.tasks(job)) {
            self.check_task(task);
        }
        for (host, _) in self.host_health.quarantined_hosts() {
            assert!(!self.is_host_needed(host), "{host:?} is quarantined, but is the best host for a queued task");
        }
        for &(_, task) in self.retries.delayed() {
            assert!(self.retries.is_delayed(task), "a delayed task has no matching retry time");
        }
        self.check_services();
    }

    fn check_services(&self) {
        for job in self.services.ids() {
            for attempt in self.services.attempts(job) {
                assert!(self.is_live(attempt), "{attempt} is ready or being replaced, but not live");
                assert_eq!(self.workers.attempt(attempt).task.job, job, "the service of {attempt}");
            }
            for task in self.jobs.tasks(job) {
                let healthy_count =
                    self.jobs.state(task).live_attempts().filter(|attempt| self.is_healthy_attempt(*attempt)).count();
                assert!(healthy_count <= 1, "{task} has two attempts on healthy workers");
            }
        }
        for (task, _) in self.services.suspended() {
            assert!(!self.jobs.state(task).is_done_running(), "{task} is suspended, but has finished");
            let is_waiting = self.queue.contains(task) || self.retries.is_delayed(task);
            assert!(!is_waiting, "{task} is suspended, but also queued or delayed");
        }
    }

    fn check_attempts(&self) {
        for (id, assignment) in self.workers.attempts() {
            let is_live = self.jobs.state(assignment.task).live_attempts().any(|live_attempt| live_attempt == *id);
            assert_eq!(
                is_live,
                assignment.phase.is_live(),
                "{id} is {:?}, which contradicts its task's state",
                assignment.phase
            );
            let host = self.workers[&assignment.worker].host;
            let is_excluded =
                self.retries.excluded_hosts(assignment.task).is_some_and(|hosts| hosts.contains_key(&host));
            assert!(!is_live || !is_excluded, "{} is assigned to the excluded host {host:?}", assignment.task);
            let is_queued_on_worker =
                assignment.phase == AttemptPhase::Scheduled && !self.services.contains(assignment.task.job);
            assert!(!is_queued_on_worker || !self.cluster().is_draining(host), "{id} is queued on a draining host");
            assert!(!is_queued_on_worker || !self.controls.is_paused, "{id} is queued although the batch is paused");
            assert!(
                !is_queued_on_worker || !self.uses_moving_service(assignment.task.job),
                "{id} is queued while its service moves"
            );
        }
    }

    fn check_workers(&self) {
        let up_or_starting_count = self.hosts.values().filter(|state| state.is_up_or_starting()).count() as u64;
        assert_eq!(self.hosts.up_or_starting_count(), up_or_starting_count, "hosts that are up or starting");
        for (id, worker) in self.workers.iter() {
            assert_eq!(self.hosts[&worker.host], HostAvailability::Up(id), "{id:?}'s host");
            let max_attempts = worker.capacity.slots * (1 + MAX_QUEUE_DEPTH);
            // Attempts that were adopted from a previous manager are not counted, because they may have exited long
            // ago.
            let attempt_count = worker.attempts.iter().filter(|attempt| attempt.epoch == self.config.epoch).count();
            let has_slot_override = self.controls.slot_overrides.contains_key(&worker.host);
            assert!(
                attempt_count <= max_attempts as usize || has_slot_override,
                "{id:?} holds {attempt_count} attempts with {} slots",
                worker.capacity.slots
            );
            self.check_capacity(worker);
        }
    }

    fn check_capacity(&self, worker: &Worker) {
        let mut usage = ResourceUsage::default();
        let mut dedicated_attempts = BTreeSet::new();
        let mut requested_cores = 0;
        let host = worker.host;
        for attempt in worker.attempts.iter().filter(|attempt| !self.workers.attempt(**attempt).has_exited) {
            let task = self.workers.attempt(*attempt).task;
            let request = &self.jobs.attempt_request(self.workers.attempt(*attempt));
            usage.add(request);
            if !request.needs_only_slot() {
                dedicated_attempts.insert(*attempt);
                requested_cores += request.cpus;
            }
            assert!(
                worker.capacity.satisfies(request),
                "{host:?} cannot satisfy the request of {task} (attempt {attempt})"
            );
        }
        assert_eq!(worker.dedicated_attempts, dedicated_attempts, "dedicated attempts of {host:?}");
        usage.set_shared_slots(usage.shared_slots - worker.queue_len);
        assert_eq!(worker.usage, usage, "resource usage of {host:?}");
        assert!(usage.memory_bytes <= worker.capacity.memory_bytes, "the memory of {host:?} is oversubscribed");
        assert!(
            usage.resources.iter().all(|(name, &quantity)| quantity <= worker.capacity.resource_quantity(name)),
            "a custom resource of {host:?} is oversubscribed"
        );
        assert!(
            requested_cores <= worker.capacity.usable_cores(),
            "{host:?} has fewer than the {requested_cores} requested cores"
        );
    }

    fn check_task(&self, task: TaskId) {
        let state = self.jobs.state(task);
        let is_queued = self.queue.contains(task);
        match state {
            TaskState::Pending => self.check_pending(task, is_queued),
            TaskState::Live(_) => {
                assert!(
                    state.live_attempts().all(|attempt| self.workers.attempt(attempt).task == task),
                    "{task} lists an attempt of another task"
                );
                let running_count =
                    state.live_attempts().filter(|attempt| !self.workers.attempt(*attempt).has_exited).count();
                assert!(running_count <= 1 || self.jobs.allows_overlap(task), "{task} has overlapping attempts");
                assert!(running_count == 0 || !self.fencing.waits_for_agent(task), "{task} is both held and running");
                let is_unresponsive = |attempt| !self.workers.is_on_healthy_worker(attempt);
                assert!(
                    !is_queued || state.live_attempts().all(is_unresponsive),
                    "{task} is queued, but has an attempt on a healthy worker"
                );
                assert!(self.jobs[task].attempt_count > 0, "{task} is live, but its attempt count is zero");
            }
            TaskState::Committing => {
                assert!(self.jobs.commits().contains_key(&task), "{task} is committing, but has no accepted result");
                assert!(
                    !is_queued && self.jobs[task.job].spec.commits_outputs,
                    "{task} is committing, but is queued or has no outputs"
                );
            }
            TaskState::Completed | TaskState::Failed | TaskState::Cancelled => {}
        }
        let is_untracked =
            !is_queued && !self.retries.is_delayed(task) && !self.retries.contains(task) && !self.is_held(task);
        assert!(
            !state.is_final() || is_untracked,
            "{task} has finished, but is still queued, held or awaiting a retry"
        );
    }

    /// Checks that a PENDING task is queued if and only if it is not held back, delayed or waiting for dependencies.
    fn check_pending(&self, task: TaskId, is_queued: bool) {
        let is_held = self.is_held(task);
        let waits_for_dependencies = !self.jobs.are_dependencies_satisfied(task);
        let is_delayed = self.retries.is_delayed(task);
        assert!(!is_delayed || !is_held, "{task} is both delayed and held");
        assert_ne!(
            is_queued,
            is_held || waits_for_dependencies || is_delayed,
            "{task} must be either queued or blocked (queued: {is_queued})"
        );
        // A stopping batch cancels all PENDING tasks, except those that a previous manager may have left running.
        assert!(!self.is_stopping() || self.is_awaited(task), "{task} is PENDING although the batch is stopping");
    }
}
