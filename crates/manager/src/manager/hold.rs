//! Tasks that may be running on an agent that is not connected. No worker gets them until their rerun policy allows it.

use std::time::Duration;

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::time::Timestamp;

use super::Manager;
use crate::effect::{Effect, Report};
use crate::event::{HostId, WorkerId};
use crate::task::TaskState;
use crate::worker::{Health, Worker};

/// Time that an agent may need beyond its lease, which begins when it has sent what its manager has heard last. The manager may have heard of
/// that a little later, the agent looks at its clock only now and then, and it ends what it runs within 10 s.
const BEYOND_LEASE: Duration = Duration::from_secs(10);

/// Time after which a resumed batch reports what it waits for. Shorter waits aren't reported.
const TOLD_AFTER: Duration = Duration::from_secs(10);

/// Agent whose end is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    /// An agent that was lost.
    Worker(WorkerId),
    /// Any agent that an earlier manager had on that host.
    Past(HostId),
    /// The agent on that host, which probably still runs tasks of an earlier manager. They may run twice, so this is not a wait for
    /// a lease: it only gives the agent time to reconnect.
    Reconnect(HostId),
}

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

/// Tasks that wait for the end of a lost agent.
#[derive(Debug)]
pub(super) struct Hold {
    /// Host of that agent.
    pub(super) host: HostId,
    pub(super) until: Timestamp,
    pub(super) tasks: SortedSet<TaskId>,
    /// Time at which the wait is reported; None: it has been. A resumed batch reports it later, because most hosts are
    /// there a moment after its beginning.
    told_at: Option<Timestamp>,
}

impl Manager {
    /// Returns the tasks that wait for the lease of a silent or lost agent, if there are any.
    pub fn lease_wait(&self) -> Option<LeaseWait> {
        let (mut hosts, mut tasks, mut until) = (SortedSet::new(), SortedSet::new(), self.now);
        for (holder, hold) in &self.held {
            if hold.told_at.is_none() && !matches!(holder, Holder::Reconnect(_)) {
                hosts.insert(hold.host);
                tasks.extend(&hold.tasks);
                until = until.max(hold.until);
            }
        }
        for worker in self.workers.values().filter(|worker| worker.health == Health::Unhealthy) {
            let live =
                worker.attempts.iter().map(|attempt| &self.attempts[attempt]).filter(|held| held.phase.is_live());
            for held in live.filter(|held| !self.may_run_twice(held.task)) {
                hosts.insert(worker.host);
                tasks.insert(held.task);
                until = until.max(self.session_end(worker) + BEYOND_LEASE);
            }
        }
        let (hosts, tasks) = (hosts.into_iter().collect(), tasks.len() as u64);
        (tasks > 0).then(|| LeaseWait { hosts, tasks, remaining: until.since(self.now) })
    }

    /// Returns when the session of a worker ends if it stays silent: at the first tick after the silence limit.
    fn session_end(&self, worker: &Worker) -> Timestamp {
        let last_tick = self.last_tick.unwrap_or(self.now);
        let left = (worker.last_heard + self.config.silence_limit()).since(last_tick);
        let ticks = left.as_nanos().div_ceil(self.config.tick.as_nanos().max(1));
        last_tick + self.config.tick.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
    }

    /// Returns true if a task has to be held, because an attempt that was lost may still run. A service that isn't needed any more doesn't
    /// come again.
    pub(super) fn must_hold(&self, task: TaskId) -> bool {
        let state = self.task(task).state;
        let runs_nowhere = !state.is_over() && state.live().all(|attempt| self.attempts[&attempt].has_ended);
        runs_nowhere && !self.may_run_twice(task) && !self.is_stopping() && !self.is_retired(task.job)
    }

    /// Keeps tasks back until the lost agent's lease is over, of which so much is left. This includes SCHEDULED tasks, which may have begun
    /// unheard.
    pub(super) fn hold(&mut self, holder: Holder, host: HostId, tasks: SortedSet<TaskId>, lease_left: Duration) {
        if tasks.is_empty() {
            return;
        }
        let mut span = lease_left + BEYOND_LEASE;
        let told_at = match holder {
            Holder::Worker(_) => {
                self.effects.push(Effect::Report(Report::Held { host, tasks: tasks.len() as u32, span }));
                None
            }
            Holder::Past(_) => {
                span += self.config.late_span;
                Some(self.now + TOLD_AFTER)
            }
            Holder::Reconnect(_) => {
                span = self.config.unhealthy_after;
                None
            }
        };
        let hold = self.held.entry(holder);
        let hold = hold.or_insert_with(|| Hold { host, until: self.now + span, tasks: SortedSet::new(), told_at });
        hold.until = hold.until.max(self.now + span);
        hold.tasks.extend(tasks);
    }

    /// Remembers that a FAILED task may still be running on a lost host, in case the user retries it.
    pub(super) fn note_unfenced(&mut self, task: TaskId, host: HostId, lease_end: Timestamp) {
        if self.task(task).state == TaskState::Failed && !self.may_run_twice(task) {
            self.unfenced.insert(task, (host, lease_end));
        }
    }

    /// Reports the holds that have lasted long enough. Called at each tick.
    pub(super) fn tell_holds(&mut self) {
        for hold in self.held.values_mut().filter(|hold| hold.told_at.is_some_and(|at| at <= self.now)) {
            hold.told_at = None;
            let (host, tasks, span) = (hold.host, hold.tasks.len() as u32, hold.until.since(self.now));
            self.effects.push(Effect::Report(Report::Held { host, tasks, span }));
        }
    }

    pub(super) fn release_due(&mut self) {
        let now = self.now;
        self.release_holds(|hold| hold.until <= now);
    }

    pub(super) fn release_holds(&mut self, is_over: impl Fn(&Hold) -> bool) {
        let over: Vec<Holder> = self.held.iter().filter(|(_, hold)| is_over(hold)).map(|(&id, _)| id).collect();
        over.into_iter().for_each(|holder| self.release_held(holder));
    }

    /// Gives back the tasks of a lost agent, because its attempts can't run any more.
    pub(super) fn release_held(&mut self, holder: Holder) {
        let Some(hold) = self.held.remove(&holder) else { return };
        let pending = |task: &TaskId| self.task(*task).state == TaskState::Pending;
        for task in hold.tasks.into_iter().filter(pending).collect::<Vec<_>>() {
            match self.may_begin(task) {
                _ if self.is_retired(task.job) && !self.is_held(task) => self.end_lost_replica(task),
                _ if self.is_stopping() => self.cancel_waiting([task], None),
                // The task waits on if it may run on another lost agent too.
                true if !self.is_held(task) => self.queue_again(task),
                true => {}
                // A task that an earlier manager had started may wait for a task that is tried again, or may never be able to start.
                false => self.look_at_task(task),
            }
        }
        self.recheck = true;
    }

    /// Gives back the tasks that were held for a host, because everything that ran there before has ended.
    pub(super) fn release_host(&mut self, host: HostId) {
        self.release_holds(|hold| hold.host == host);
        self.stop_awaiting(host);
        self.adoption.forget_host(host);
        self.unfenced.retain(|_, (of, _)| *of != host);
    }

    /// Takes a task out of all holds, because it needn't wait for the end of an agent.
    pub(super) fn release_from_holds(&mut self, task: TaskId) {
        self.held.retain(|_, hold| {
            hold.tasks.remove(&task);
            !hold.tasks.is_empty()
        });
        self.reopening.remove(&task);
        self.unsuspend(task);
        self.leftovers.retain(|(of, _)| *of != task);
    }

    /// Returns true if a task waits for the end of an agent, for the end of an attempt that is being stopped, or for a fix to its service.
    pub(super) fn is_held(&self, task: TaskId) -> bool {
        self.reopening.contains(&task)
            || self.waits_for_agent(task)
            || self.is_suspended(task)
            || self.leftovers.iter().any(|(of, _)| *of == task)
    }

    /// Gives back a task that waited for the end of this attempt.
    pub(super) fn release_leftover(&mut self, task: TaskId, attempt: AttemptId) {
        if self.leftovers.remove(&(task, attempt)) {
            self.wait_again(task);
        }
    }

    /// Returns true if a task waits for the end of a lost agent.
    pub(super) fn waits_for_agent(&self, task: TaskId) -> bool {
        self.held.values().any(|hold| hold.tasks.contains(&task))
    }
}
