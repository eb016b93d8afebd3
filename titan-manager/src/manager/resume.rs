//! Tasks with a past. A manager that resumes a batch takes over what earlier ones have noted of a task, when its job has the task again.

use std::ops::Range;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{JobId, TaskId};
use titan_proto::message::{Held, HeldState, ToAgent};

use super::Manager;
use super::hold::Holder;
use super::services::Services;
use crate::config::Config;
use crate::effect::{Effect, Record, Report};
use crate::event::{HostId, WorkerId};
use crate::journal::Past;
use crate::journal::past::{PastState, PastTask};
use crate::task::{Lifecycle, TaskState};
use crate::worker::{Attempt, Phase};

impl Manager {
    /// Makes a manager that resumes a batch. Its epoch must be higher than that of the one before.
    pub fn resumed(config: Config, mut past: Past) -> Self {
        assert!(config.epoch > past.epoch, "each manager has an epoch of its own");
        // The other manager waits for what may still run.
        if config.follows {
            past.may_lack = false;
            past.given.clear();
        }
        let places = if past.may_lack { 0..past.hosts.len() as u32 } else { 0..0 };
        let services = Services::resumed(past.updates, &past.given);
        let past_given = past.given.into_values().collect();
        Self {
            past: past.tasks,
            past_noted: past.noted,
            past_given,
            past_places: places.map(HostId).filter(|host| !past.controls.down.contains(host)).collect(),
            controls: past.controls,
            services,
            is_resumed: true,
            ..Self::new(config)
        }
    }

    /// Takes over what earlier managers noted of these tasks, which a job has just got. Returns false if there is
    /// nothing to take over for any job.
    pub(super) fn recall(&mut self, job: JobId, tasks: Range<u32>) -> bool {
        if self.past.is_empty()
            && self.past_given.is_empty()
            && self.past_places.is_empty()
            && self.controls.cancelled.is_empty()
        {
            return false;
        }
        let of_range = TaskId { job, index: tasks.start }..TaskId { job, index: tasks.end };
        for (task, past) in self.past.extract(of_range.clone(), |_, _| true) {
            self.recall_task(task, past);
        }
        self.cancel_again(job, tasks.clone());
        let mut held: SortedMap<HostId, SortedSet<TaskId>> = SortedMap::new();
        for (task, host) in self.past_given.extract(of_range, |_, _| true) {
            if self.must_hold(task) {
                held.entry(host).or_default().insert(task);
            } else {
                self.note_unfenced(task, host, self.now + self.config.lease + self.config.late_span);
                self.await_reconnect(task, host);
            }
        }
        for &host in &self.past_places {
            let may_run = tasks.clone().map(|index| TaskId { job, index }).filter(|task| self.must_hold(*task));
            held.entry(host).or_default().extend(may_run);
        }
        for (host, tasks) in held {
            self.hold(Holder::Past(host), host, tasks, self.config.lease);
        }
        true
    }

    /// Decides about an attempt of an earlier manager that an agent still has. It goes on if its task may have it.
    pub(super) fn adopt(&mut self, worker: WorkerId, held: Held) {
        let Held { attempt, task, state, .. } = held;
        let forget = Effect::Send { worker, message: ToAgent::Forget { attempt } };
        let host = self.workers[&worker].host;
        let is_noted = state == HeldState::Ended && self.past_noted.contains(&attempt);
        if is_noted || attempt.epoch >= self.config.epoch || self.attempts.contains_key(&attempt) {
            return self.effects.push(forget);
        }
        if self.jobs.get(task.job.0 as usize).is_none_or(|job| job.tasks.get(task.index).is_none()) {
            // The job may still get this task, and the attempt takes its time to end.
            self.past_given.insert(task, host);
            return self.effects.push(forget);
        }
        let runs_here = self.task(task).state.live().any(|live| self.attempts[&live].worker == worker);
        let may_have_it = match self.task(task).state {
            TaskState::Pending => true,
            // No manager gives a host two attempts at one task, so the second one doesn't go on.
            TaskState::Live(_) if self.is_stopping() || runs_here => false,
            TaskState::Live(live) if live.second.is_some() => false,
            TaskState::Live(live) if self.is_service(task.job) && self.is_staying(live.first) => false,
            // A task may also have two attempts if the first has ended: a journal that has lost its end doesn't know
            // that another one came after it.
            TaskState::Live(live) => self.may_run_twice(task) || self.attempts[&live.first].has_ended,
            TaskState::Committing | TaskState::Completed | TaskState::Failed | TaskState::Cancelled => false,
        };
        let phase = match state {
            HeldState::Ended if !may_have_it => return self.effects.push(forget),
            HeldState::Runs | HeldState::Stops if !may_have_it => Phase::Cancelling,
            HeldState::Ended | HeldState::Stops => Phase::Stopping,
            HeldState::Runs => Phase::Running,
        };
        let (since, has_ended) = ((phase == Phase::Running).then_some(self.now), state == HeldState::Ended);
        self.attempts.insert(attempt, Attempt { task, worker, phase, since, has_ended });
        let request = &self.jobs[task.job.0 as usize].spec.request;
        self.workers.change(worker, |holder| {
            holder.attempts.insert(attempt);
            if !has_ended {
                holder.used.add(request);
            }
        });
        self.effects.push(Effect::Send { worker, message: ToAgent::Adopt { attempt, task, have: 0 } });
        if phase == Phase::Cancelling {
            if !self.may_run_twice(task) && !self.task(task).state.is_over() {
                self.leftovers.insert((task, attempt));
            }
            return self.effects.push(Effect::Send { worker, message: ToAgent::Cancel { attempt } });
        }
        if state == HeldState::Stops {
            self.note_leaving(task.job, attempt);
        }
        if phase == Phase::Running && self.is_retired(task.job) {
            self.effects.push(Effect::Send { worker, message: ToAgent::Retire { attempt } });
        }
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
        // The attempt goes on here, whatever another attempt has missed on this host.
        if let Some(trouble) = self.troubles.get_mut(&task) {
            trouble.lacks.remove(&host);
        }
        if self.is_journaled(task) {
            self.effects.push(Effect::Record(Record::Given { task, attempt, host }));
        }
        if phase == Phase::Running {
            self.effects.push(Effect::Report(Report::Adopted { task, attempt, host }));
        }
    }

    pub(super) fn recall_task(&mut self, task: TaskId, PastTask { state, failures, tried, .. }: PastTask) {
        let of_task = self.task_mut(task);
        (of_task.failures, of_task.tried) = (failures, tried);
        match state {
            PastState::Open => {}
            PastState::Kept(kept) => {
                of_task.state = TaskState::Committing;
                self.commits.insert(task, *kept);
                self.effects.push(Effect::Commit { task });
            }
            PastState::Ended(past) => {
                self.recall_end(task, past.end.state);
                if !past.is_told {
                    self.effects.push(Effect::Deliver(past.end));
                }
            }
            PastState::Settled => self.recall_end(task, Lifecycle::Completed),
        }
    }

    fn recall_end(&mut self, task: TaskId, state: Lifecycle) {
        let state = match state {
            Lifecycle::Completed => TaskState::Completed,
            Lifecycle::Failed => TaskState::Failed,
            // A CANCELLED task waits again, and no other state is an end.
            _ => return,
        };
        self.task_mut(task).state = state;
        self.count_ended(task, state);
    }
}
