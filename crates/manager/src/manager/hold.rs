//! Tasks that may be running on an agent that is not connected. No worker gets them until their rerun policy allows it.

use std::time::Duration;

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::time::Timestamp;

use super::Manager;
use crate::event::HostId;
use crate::state::fencing::{BEYOND_LEASE, Hold, Holder};
use crate::state::jobs::TaskState;

/// Tasks that may not run twice and wait for a lease to expire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseWait {
    /// The hosts on which they may still be running, in ascending order.
    pub hosts: Vec<HostId>,
    /// The number of tasks.
    pub tasks: u64,
    /// The time from the manager's latest event until the last of them can be rescheduled.
    pub remaining: Duration,
}

impl Manager {
    /// Returns the tasks that wait for the lease of a silent or lost agent, if there are any.
    pub fn lease_wait(&self) -> Option<LeaseWait> {
        let mut hosts = SortedSet::new();
        let mut tasks = SortedSet::new();
        let mut until = self.now;
        for hold in self.fencing.reported_leases() {
            hosts.insert(hold.host);
            tasks.extend(&hold.tasks);
            until = until.max(hold.until);
        }
        for worker in self.workers.values().filter(|worker| !worker.is_healthy()) {
            let live = self.workers.attempts_of(worker).filter(|held| held.phase.is_live());
            for held in live.filter(|held| !self.jobs.may_run_twice(held.task)) {
                hosts.insert(worker.host);
                tasks.insert(held.task);
                until = until.max(self.workers.session_end(worker, &self.config, self.now) + BEYOND_LEASE);
            }
        }
        let hosts = hosts.into_iter().collect();
        let tasks = tasks.len() as u64;
        (tasks > 0).then(|| LeaseWait { hosts, tasks, remaining: until.since(self.now) })
    }

    /// Returns true if a task has to be held, because an attempt that was lost may still run. A service that isn't needed any more doesn't
    /// come again.
    pub(super) fn must_hold(&self, task: TaskId) -> bool {
        let state = self.jobs.state(task);
        let runs_nowhere = !state.is_over() && state.live().all(|attempt| self.workers.attempt(attempt).has_ended);
        runs_nowhere && !self.jobs.may_run_twice(task) && !self.is_stopping() && !self.services.is_retired(task.job)
    }

    pub(super) fn hold(&mut self, holder: Holder, host: HostId, tasks: SortedSet<TaskId>, lease_left: Duration) {
        self.effects.extend(self.fencing.hold(holder, host, tasks, lease_left, &self.config, self.now));
    }

    pub(super) fn note_unfenced(&mut self, task: TaskId, host: HostId, lease_end: Timestamp) {
        if self.jobs.state(task) == TaskState::Failed && !self.jobs.may_run_twice(task) {
            self.fencing.note_unfenced(task, host, lease_end);
        }
    }

    pub(super) fn release_holds(&mut self, is_over: impl Fn(&Hold) -> bool) {
        self.fencing.holders(is_over).into_iter().for_each(|holder| self.release_held(holder));
    }

    /// Gives back the tasks of a lost agent, because its attempts can't run any more.
    pub(super) fn release_held(&mut self, holder: Holder) {
        let Some(mut tasks) = self.fencing.release(holder) else { return };
        tasks.retain(|task| self.jobs.is_pending(*task));
        for task in tasks {
            match self.jobs.may_begin(task) {
                _ if self.services.is_retired(task.job) && !self.is_held(task) => self.end_lost_replica(task),
                _ if self.is_stopping() => self.cancel_waiting([task], None),
                // The task waits on if it may run on another lost agent too.
                true if !self.is_held(task) => self.queue_again(task),
                true => {}
                // A task that an earlier manager had started may wait for a task that is tried again, or may never be able to start.
                false => self.look_at_task(task),
            }
        }
        self.queue.request_review();
    }

    /// Gives back the tasks that were held for a host, because everything that ran there before has ended.
    pub(super) fn release_host(&mut self, host: HostId) {
        self.release_holds(|hold| hold.host == host);
        self.stop_awaiting(host);
        self.recovery.forget_host(host);
        self.fencing.forget_unfenced(host);
    }

    /// Takes a task out of all holds, because it needn't wait for the end of an agent.
    pub(super) fn release_from_holds(&mut self, task: TaskId) {
        self.fencing.release_task(task);
        self.services.unsuspend(task);
    }

    /// Returns true if a task waits for the end of an agent, for the end of an attempt that is being stopped, or for a fix to its service.
    pub(super) fn is_held(&self, task: TaskId) -> bool {
        self.fencing.contains(task) || self.services.is_suspended(task)
    }

    /// Gives back a task that waited for the end of this attempt.
    pub(super) fn release_leftover(&mut self, task: TaskId, attempt: AttemptId) {
        if self.fencing.remove_leftover(task, attempt) {
            self.wait_again(task);
        }
    }
}
