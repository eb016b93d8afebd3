//! Takes over the attempts of earlier managers.
//!
//! The log names the host of each attempt. Until that host reports, the task is *awaited*: it is held, and counts as running, so
//! nothing restarts, cancels or completes it. What was decided meanwhile is applied to the attempt when it is adopted. Decisions
//! that depend on all running tasks wait until [`Manager::is_adopting`] is false.

use std::ops::Range;
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Held, HeldState, ToAgent};
use titan_proto::time::Timestamp;

use super::Manager;
use super::hold::Holder;
use crate::effect::{Effect, End, Record, Report};
use crate::event::{HostId, WorkerId};
use crate::journal::Past;
use crate::saved::Saved;
use crate::task::TaskState;
use crate::worker::{Attempt, Phase};

/// What is known about the attempts of earlier managers.
#[derive(Debug, Default)]
pub(super) struct Adoption {
    /// The attempts that may be running, oldest first, of tasks that their job does not have yet.
    logged: SortedMap<TaskId, Vec<(AttemptId, HostId)>>,
    /// Hosts that may be running any task, because the log may lack starts.
    uncertain: SortedSet<HostId>,
    /// Attempts whose outcomes are in the log, although they did not finish their tasks.
    counted: SortedSet<AttemptId>,
    /// True if the previous manager left its agents running.
    expects_agents: bool,
    /// Hosts whose agents are expected, and have not reported yet.
    unreported: SortedSet<HostId>,
    /// Set during the adoption phase: when the remaining hosts count as unresponsive.
    deadline: Option<Timestamp>,
}

impl Adoption {
    pub(super) fn new(past: &mut Past) -> Self {
        let mut logged: SortedMap<TaskId, Vec<(AttemptId, HostId)>> = SortedMap::new();
        for (attempt, (task, host)) in std::mem::take(&mut past.given) {
            logged.entry(task).or_default().push((attempt, host));
        }
        let hosts = (0..past.hosts.len() as u32).map(HostId);
        Self {
            logged,
            uncertain: hosts.filter(|host| past.may_lack && !past.controls.down.contains(host)).collect(),
            counted: std::mem::take(&mut past.noted),
            expects_agents: past.may_have_agents && past.previous_end.is_none_or(|end| end == End::NoWorkers),
            ..Self::default()
        }
    }

    /// Returns true if tasks that are still to be submitted may be running.
    pub(super) fn expects_tasks(&self) -> bool {
        !self.logged.is_empty() || !self.uncertain.is_empty()
    }

    /// Returns the tasks of a job that have a logged attempt up to and including `last`.
    pub(super) fn started_by(&self, job: JobId, last: Option<AttemptId>) -> SortedSet<TaskId> {
        let of_job = self.logged.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        let started = of_job.filter(|(_, attempts)| attempts.iter().any(|(attempt, _)| Some(*attempt) <= last));
        started.map(|(task, _)| *task).collect()
    }

    /// Expects a report from a host that is being connected.
    pub(super) fn expect(&mut self, host: HostId) {
        self.unreported.extend(self.expects_agents.then_some(host));
    }

    pub(super) fn awaits(&self, host: HostId) -> bool {
        self.unreported.contains(&host)
    }

    /// Expects no more reports, so that the held tasks can be cancelled.
    pub(super) fn give_up(&mut self) {
        self.unreported.clear();
    }

    /// Forgets what the log says about a host, because what runs there is known.
    pub(super) fn forget_host(&mut self, host: HostId) {
        self.uncertain.remove(&host);
        self.logged.retain(|_, attempts| {
            attempts.retain(|(_, other)| *other != host);
            !attempts.is_empty()
        });
    }
}

impl Manager {
    /// Returns true until all awaited tasks are adopted, and the outcomes that their agents had kept have counted.
    pub(super) fn is_adopting(&self) -> bool {
        self.adoption.deadline.is_some()
    }

    /// Returns true if a task is probably running on a host that has not reported yet.
    pub(super) fn is_awaited(&self, task: TaskId) -> bool {
        self.held.values().any(|hold| self.adoption.awaits(hold.host) && hold.tasks.contains(&task))
    }

    pub(super) fn start_adoption(&mut self) {
        self.adoption.deadline = self.adoption.expects_agents.then(|| self.now + self.config.unhealthy_after);
    }

    /// Ends the adoption phase if it is complete or has timed out.
    pub(super) fn review_adoption(&mut self) {
        let Some(deadline) = self.adoption.deadline else { return };
        let is_incomplete = self.held.values().any(|hold| self.adoption.awaits(hold.host))
            || self.has_recovered_commits()
            || self.attempts.values().any(|held| held.has_ended);
        if !is_incomplete || self.now >= deadline {
            self.adoption.deadline = None;
            self.end_unreported_replicas();
        }
    }

    /// Holds those of these tasks that may be running.
    pub(super) fn hold_for_adoption(&mut self, job: JobId, tasks: Range<u32>) {
        let range = TaskId { job, index: tasks.start }..TaskId { job, index: tasks.end };
        let may_overlap = self.may_run_twice(range.start);
        let mut by_host: SortedMap<HostId, SortedSet<TaskId>> = SortedMap::new();
        for (task, attempts) in self.adoption.logged.extract(range, |_, _| true) {
            // An attempt starts only when all but this many earlier ones have stopped or were given up.
            let concurrent = usize::from(may_overlap);
            for (_, host) in attempts.into_iter().rev().take(1 + concurrent) {
                self.note_unfenced(task, host, self.now + self.config.lease + self.config.late_span);
                by_host.entry(host).or_default().insert(task);
            }
        }
        for &host in &self.adoption.uncertain {
            by_host.entry(host).or_default().extend(tasks.clone().map(|index| TaskId { job, index }));
        }
        for (host, mut tasks) in by_host {
            tasks.retain(|task| self.task(*task).state == TaskState::Pending && !self.is_stopping());
            if !may_overlap {
                self.hold(Holder::Past(host), host, tasks, self.config.lease);
            } else if self.adoption.awaits(host) {
                self.hold(Holder::Reconnect(host), host, tasks, Duration::ZERO);
            }
        }
    }

    /// Adopts what a new worker holds. If it `is_alone`, nothing else runs on its host.
    pub(super) fn adopt_all(&mut self, worker: WorkerId, held: Vec<Held>, is_alone: bool) {
        let host = self.workers[&worker].host;
        let is_known =
            |task: TaskId| self.jobs.get(task.job.0 as usize).is_some_and(|job| job.tasks.get(task.index).is_some());
        let (known, unknown): (Vec<Held>, Vec<Held>) = held.into_iter().partition(|held| is_known(held.task));
        known.into_iter().for_each(|held| self.adopt(worker, held));
        match is_alone {
            true => self.release_host(host),
            false => self.stop_awaiting(host),
        }
        for Held { attempt, task, .. } in unknown {
            // The job may still get this task before the attempt has stopped.
            self.adoption.logged.entry(task).or_default().push((attempt, host));
            self.effects.push(Effect::Send { worker, message: ToAgent::Forget { attempt } });
        }
    }

    /// Expects no further report from a host. Tasks that would run again and must not overlap still wait for its lease.
    pub(super) fn stop_awaiting(&mut self, host: HostId) {
        self.adoption.unreported.remove(&host);
        self.release_held(Holder::Reconnect(host));
        if self.is_stopping() {
            self.release_holds(|hold| hold.host == host);
        }
    }

    fn adopt(&mut self, worker: WorkerId, Held { attempt, task, state, .. }: Held) {
        let (has_ended, is_wanted) = (state == HeldState::Ended, self.may_continue(task, worker));
        let is_invalid = attempt.epoch >= self.config.epoch || self.attempts.contains_key(&attempt);
        if is_invalid || (has_ended && (!is_wanted || self.adoption.counted.contains(&attempt))) {
            return self.effects.push(Effect::Send { worker, message: ToAgent::Forget { attempt } });
        }
        let phase = match state {
            _ if !is_wanted => Phase::Cancelling,
            HeldState::Ended | HeldState::Stops => Phase::Stopping,
            HeldState::Runs => Phase::Running,
        };
        let logged_start = self.recovered.schedule.running_since.remove(&attempt);
        let since = (phase == Phase::Running).then(|| self.restore_time(logged_start.unwrap_or(self.now)));
        self.attempts.insert(attempt, Attempt { task, worker, phase, since, has_ended });
        let request = &self.jobs[task.job.0 as usize].spec.request;
        self.workers.change(worker, |holder| {
            holder.attempts.insert(attempt);
            if !has_ended {
                holder.used.add(request);
            }
        });
        self.effects.push(Effect::Send { worker, message: ToAgent::Adopt { attempt, task, have: 0 } });
        if !is_wanted {
            if !self.may_run_twice(task) && !self.task(task).state.is_over() {
                self.leftovers.insert((task, attempt));
            }
            return self.effects.push(Effect::Send { worker, message: ToAgent::Cancel { attempt } });
        }
        if state == HeldState::Stops {
            self.note_leaving(task.job, attempt);
        }
        self.make_live(attempt);
        if let Some(since) = since {
            let (host, elapsed) = (self.workers[&worker].host, self.now.since(since));
            self.effects.push(Effect::Report(Report::Adopted { task, attempt, host, elapsed }));
            self.save(Saved::Running { attempt, elapsed });
            self.effects.extend(self.missed_stop(task, attempt).map(|message| Effect::Send { worker, message }));
        }
    }

    /// Returns true if an earlier attempt on this worker may count for its task.
    fn may_continue(&self, task: TaskId, worker: WorkerId) -> bool {
        let state = self.task(task).state;
        let TaskState::Live(live) = state else { return state == TaskState::Pending };
        let other = self.attempts[&live.first];
        let is_surplus = live.second.is_some()
            || other.worker == worker
            || self.is_stopping()
            || (self.is_service(task.job) && self.is_staying(live.first));
        // A journal that has lost the end of an attempt does not know that another one followed it.
        !is_surplus && (self.may_run_twice(task) || other.has_ended)
    }

    /// Makes an adopted attempt count for its task.
    fn make_live(&mut self, attempt: AttemptId) {
        let Attempt { task, worker, has_ended, .. } = self.attempts[&attempt];
        let host = self.workers[&worker].host;
        // An earlier manager has started tasks, so it had as many workers as it wanted.
        self.begun = true;
        self.withdraw(task);
        self.queue.remove(task);
        self.unsuspend(task);
        if !has_ended {
            self.release_from_holds(task);
        }
        let of_task = self.task_mut(task);
        of_task.state = of_task.state.with(attempt);
        of_task.tried += 1;
        if let Some(trouble) = self.troubles.get_mut(&task) {
            trouble.lacks.remove(&host);
            trouble.retried_at = None;
        }
        self.effects.push(Effect::Record(Record::Given { task, attempt, host }));
    }

    /// Returns the message to stop that a running attempt would have got if its host had been connected.
    fn missed_stop(&self, task: TaskId, attempt: AttemptId) -> Option<ToAgent> {
        match self.services.all.get(&task.job) {
            Some(service) => service.is_ending.then_some(ToAgent::Retire { attempt }),
            None => self.is_stopping_tasks().then_some(ToAgent::Cancel { attempt }),
        }
    }

    /// Logs that an attempt has started, unless its job's tasks are so short that the record would slow them down.
    pub(super) fn save_start(&mut self, attempt: AttemptId, job: JobId) {
        if !self.job(job).pace.is_short() {
            self.save(Saved::Running { attempt, elapsed: Duration::ZERO });
        }
    }

    /// Logs the starts since the previous tick that [`Manager::save_start`] has left out, if those attempts are still running.
    pub(super) fn save_skipped_starts(&mut self) {
        for (&attempt, held) in &self.attempts {
            if let Some(since) = held.since.filter(|since| Some(*since) >= self.last_tick)
                && self.job(held.task.job).pace.is_short()
            {
                self.effects
                    .push(Effect::Record(Record::Saved(Saved::Running { attempt, elapsed: self.now.since(since) })));
            }
        }
    }
}
