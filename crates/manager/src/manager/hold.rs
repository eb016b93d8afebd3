//! Holds back tasks that may still be running on a disconnected agent, until their rerun policy allows a new attempt.
//!
//! Such tasks are placed in a [`TaskHold`]. Holds are the main form of *fencing*, which also blocks a task while its
//! previous attempt is being stopped, or while its previous result is being dropped for a retry.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use super::Manager;
use crate::event::HostId;
use crate::state::fencing::{AwaitedAgent, LEASE_GRACE_PERIOD, TaskHold};
use crate::state::jobs::TaskState;

/// A summary of the tasks that are waiting for a lease to expire, because their attempts must not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseWait {
    /// Hosts on which the tasks may still be running, in ascending order.
    pub hosts: Vec<HostId>,
    /// The jobs of the waiting tasks.
    pub jobs: BTreeSet<JobId>,
    /// Number of waiting tasks.
    pub task_count: u64,
    /// Time until all of the tasks can be rescheduled, measured from the manager's latest event.
    pub remaining_time: Duration,
}

impl Manager {
    /// Summarizes the tasks that are waiting for the lease of an unresponsive or lost agent. Returns `None` if there
    /// are none.
    pub fn lease_wait(&self) -> Option<LeaseWait> {
        let mut hosts = BTreeSet::new();
        let mut tasks = BTreeSet::new();
        let mut deadline = self.now;
        for hold in self.fencing.reported_lease_holds() {
            hosts.insert(hold.host);
            tasks.extend(&hold.tasks);
            deadline = deadline.max(hold.expires_at);
        }
        for worker in self.workers.values().filter(|worker| !worker.is_healthy()) {
            let live_attempts = self.workers.attempts_of(worker).filter(|assignment| assignment.phase.is_live());
            for assignment in live_attempts.filter(|assignment| !self.jobs.allows_overlap(assignment.task)) {
                hosts.insert(worker.host);
                tasks.insert(assignment.task);
                let timeout = self.session_timeout(worker.host);
                deadline = deadline
                    .max(self.workers.session_deadline(worker, timeout, &self.config, self.now) + LEASE_GRACE_PERIOD);
            }
        }
        let hosts = hosts.into_iter().collect();
        let task_count = tasks.len() as u64;
        let jobs = tasks.iter().map(|task: &TaskId| task.job).collect();
        (task_count > 0).then(|| LeaseWait { hosts, jobs, task_count, remaining_time: deadline.since(self.now) })
    }

    /// Returns true if a task must be held because its lost attempt may still be running. Replicas of a retired service
    /// (one that no job needs anymore) need no hold, because they never restart.
    pub(super) fn must_hold(&self, task: TaskId) -> bool {
        let state = self.jobs.state(task);
        let needs_new_attempt =
            !state.is_done_running() && state.live_attempts().all(|attempt| self.workers.attempt(attempt).has_exited);
        needs_new_attempt
            && !self.jobs.allows_overlap(task)
            && !self.is_stopping()
            && !self.services.is_retired(task.job)
    }

    pub(super) fn hold_tasks(
        &mut self,
        agent: AwaitedAgent,
        host: HostId,
        tasks: BTreeSet<TaskId>,
        remaining_lease: Duration,
    ) {
        self.effects.extend(self.fencing.hold(agent, host, tasks, remaining_lease, &self.config, self.now));
    }

    /// Records until when a FAILED task may still be running on a lost host, so that a retry by the user can wait for
    /// that time. Does nothing if the task is not FAILED, or if its attempts may overlap.
    pub(super) fn record_lease_if_failed(&mut self, task: TaskId, host: HostId, lease_expires_at: Timestamp) {
        if self.jobs.state(task) == TaskState::Failed && !self.jobs.allows_overlap(task) {
            self.fencing.record_failed_under_lease(task, host, lease_expires_at);
        }
    }

    pub(super) fn release_expired_holds(&mut self) {
        let now = self.now;
        // After a suspension, the next tick first gives the hosts time to report.
        if self.workers.suspension(now, self.config.tick_interval).is_some() {
            return;
        }
        if self.workers.healthy_count() == 0 {
            // The manager may be the one that is cut off, in which case the hosts have results once it is back.
            for hold in self.fencing.holds().filter(|hold| hold.expires_at <= now) {
                self.lost_attempts.record_cut_off(hold.host, hold.tasks.iter().copied());
            }
        }
        self.release_holds_where(|hold| hold.expires_at <= now);
    }

    pub(super) fn release_holds_where(&mut self, predicate: impl Fn(&TaskHold) -> bool) {
        for agent in self.fencing.awaited_agents_where(predicate) {
            self.release_hold(agent);
        }
    }

    /// Releases the tasks that were held for an agent, whose attempts can no longer be running.
    pub(super) fn release_hold(&mut self, agent: AwaitedAgent) {
        let Some(mut tasks) = self.fencing.release_hold(agent) else { return };
        tasks.retain(|task| self.jobs.is_pending(*task));
        for task in tasks {
            if self.services.is_retired(task.job) && !self.is_held(task) {
                self.finish_lost_replica(task);
            } else if self.is_stopping() {
                self.cancel_pending_tasks([task], None);
            } else if !self.jobs.are_dependencies_satisfied(task) {
                // A previous manager started the task, but one of its dependencies is now being retried or has become
                // unsatisfiable.
                self.reevaluate_task(task);
            } else if !self.is_held(task) {
                // The task stays held if it may also be running on another lost agent.
                self.enqueue_or_delay(task);
            }
        }
        self.queue.request_schedulability_check();
    }

    /// Records that all earlier attempts on a host have exited, and releases the tasks that were held for it.
    pub(super) fn mark_host_clean(&mut self, host: HostId) {
        self.give_up_lost_attempts(host);
        self.leases.record_agents_exited(host);
        self.release_holds_where(|hold| hold.host == host);
        self.stop_awaiting_host(host);
        self.recovery.forget_host(host);
        self.fencing.clear_failed_under_lease(host);
    }

    /// Removes every reason for which [`Self::is_held`] returns true for a task.
    pub(super) fn clear_task_holds(&mut self, task: TaskId) {
        self.fencing.release_task(task);
        self.services.unsuspend(task);
    }

    /// Returns true if a task is held back for any reason: it is fenced, or it is a failed replica that is suspended
    /// until the next version of its service.
    pub(super) fn is_held(&self, task: TaskId) -> bool {
        self.fencing.is_fenced(task) || self.services.is_suspended(task)
    }

    /// Reschedules a task if it was waiting for this attempt to stop.
    pub(super) fn reschedule_if_waiting_for(&mut self, task: TaskId, attempt: AttemptId) {
        if self.fencing.remove_stopping_attempt(task, attempt) {
            self.reschedule(task);
        }
    }
}
