//! Restores the state that earlier managers have logged, as each job and task is submitted again.
//!
//! [`Manager::resumed`] names the source of every field, so a new field needs a decision about its recovery.

use std::ops::Range;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{JobId, TaskId};
use titan_proto::time::Timestamp;

use super::adoption::Adoption;
use super::drain::Drain;
use super::services::Services;
use super::{Backpressure, Ended, Manager};
use crate::config::Config;
use crate::effect::{Effect, Record, Report, TaskEnd};
use crate::journal::Past;
use crate::journal::past::schedule::PastSchedule;
use crate::journal::past::{PastState, PastTask};
use crate::queue::Queue;
use crate::roster::Roster;
use crate::saved::Saved;
use crate::task::{Lifecycle, TaskState};
use crate::worker::Hosts;

/// The logged state that has not been restored yet.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    /// True if the manager was made from a journal.
    pub(super) is_resumed: bool,
    tasks: SortedMap<TaskId, PastTask>,
    superseded: SortedMap<TaskId, TaskEnd>,
    pub(super) schedule: PastSchedule,
}

impl Manager {
    /// Makes a manager that continues a batch. Its epoch must be higher than the previous one, and its clock must count from
    /// the Unix epoch, like the times in the journal.
    pub fn resumed(config: Config, mut past: Past) -> Self {
        assert!(config.epoch > past.epoch, "each manager has an epoch of its own");
        // A follower schedules nothing.
        let (adoption, schedule) = match config.follows {
            true => (Adoption::default(), PastSchedule::default()),
            false => (Adoption::new(&mut past), past.schedule),
        };
        Self {
            // From the log.
            controls: past.controls,
            begun: past.previous_end.is_none() && schedule.last_start.is_some(),
            recovered: Recovered { is_resumed: true, tasks: past.tasks, superseded: past.superseded, schedule },
            adoption,
            // From the log, when the jobs are submitted.
            jobs: Vec::new(),
            commits: SortedMap::new(),
            troubles: SortedMap::new(),
            services: Services::default(),
            faults: SortedMap::new(),
            held: SortedMap::new(),
            unfenced: SortedMap::new(),
            reopening: SortedSet::new(),
            last_start: None,
            stop: None,
            followed: None,
            // Derived from the above.
            over: 0,
            total: 0,
            open_jobs: 0,
            smallest_task_bytes: None,
            queue: Queue::default(),
            delayed: SortedSet::new(),
            delayed_until: None,
            failed_setups: SortedMap::new(),
            depths: SortedMap::new(),
            reservation: None,
            drain: Drain::default(),
            backpressure: Backpressure::default(),
            ended: Ended::default(),
            verdict: None,
            // Reported by the hosts.
            hosts: Hosts::default(),
            workers: Roster::new(config.policy),
            attempts: SortedMap::new(),
            leftovers: SortedSet::new(),
            lent: SortedSet::new(),
            away: SortedMap::new(),
            is_absence_told: false,
            // Valid only within one epoch or one event.
            started: 0,
            recalling: 0,
            last_tick: None,
            now: Timestamp::default(),
            effects: Vec::new(),
            just_ended: Vec::new(),
            recheck: false,
            config,
        }
    }

    /// Logs a piece of state for the next manager.
    pub(super) fn save(&mut self, saved: Saved) {
        self.effects.push(Effect::Record(Record::Saved(saved)));
    }

    /// Returns a logged time on this manager's clock. Another machine's clock may be ahead, which must not lengthen a wait.
    pub(super) fn restore_time(&self, logged: Timestamp) -> Timestamp {
        logged.min(self.now)
    }

    /// Restores the state that belongs to no job.
    pub(super) fn restore_batch(&mut self) {
        if let Some((_, at)) = self.recovered.schedule.last_start.take() {
            self.last_start = Some(self.restore_time(at));
        }
        for (host, (faults, at)) in std::mem::take(&mut self.recovered.schedule.hosts.faults) {
            self.restore_faults(host, faults, self.restore_time(at));
        }
    }

    /// Restores a job that has no tasks yet.
    pub(super) fn restore_job(&mut self, job: JobId) {
        let schedule = &mut self.recovered.schedule;
        let pace = schedule.paces.remove(&job).unwrap_or_default();
        for (host, reason) in schedule.hosts.excluded_by_job.remove(&job).unwrap_or_default() {
            self.mark_unusable(job, host, reason);
        }
        pace.durations().for_each(|duration| self.note_pace(job, duration));
    }

    /// Restores tasks that a job has just got. Returns false if all of them are certainly new.
    pub(super) fn restore_tasks(&mut self, job: JobId, tasks: Range<u32>) -> bool {
        if self.recovered.tasks.is_empty() && !self.adoption.expects_tasks() && self.controls.cancelled.is_empty() {
            return false;
        }
        let range = TaskId { job, index: tasks.start }..TaskId { job, index: tasks.end };
        for (task, past) in self.recovered.tasks.extract(range, |_, _| true) {
            self.restore_task(task, past);
            if self.task(task).state == TaskState::Pending {
                self.restore_retries(task);
                self.restore_reopening(task);
            }
        }
        // Its dependents name this task as the reason for their cancellation.
        if let Some(&index) = self.recovered.schedule.first_failed.get(&job).filter(|index| tasks.contains(index))
            && self.task(TaskId { job, index }).state == TaskState::Failed
        {
            self.jobs[job.0 as usize].spoiled = Some(index);
        }
        self.cancel_again(job, tasks.clone());
        self.hold_for_adoption(job, tasks);
        true
    }

    /// Lets the sink finish the failure that a retry supersedes.
    fn restore_reopening(&mut self, task: TaskId) {
        if let Some(end) = self.recovered.superseded.remove(&task) {
            self.reopening.insert(task);
            let report = Report::Reopened { tasks: SortedSet::from([task]) };
            self.effects.extend([Effect::Deliver(end), Effect::Reopen { task }, Effect::Report(report)]);
        }
    }

    /// Returns true while the output files of an earlier manager's results are being written.
    pub(super) fn has_recovered_commits(&self) -> bool {
        self.commits.values().any(|kept| kept.attempt.epoch < self.config.epoch)
    }

    pub(super) fn restore_task(&mut self, task: TaskId, PastTask { state, failures, tried, .. }: PastTask) {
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
                self.restore_end(task, past.end.state);
                if let (Lifecycle::Failed, Some(reason)) = (past.end.state, &past.end.reason) {
                    self.note_service_failed(task, reason);
                }
                if !past.is_told {
                    self.effects.push(Effect::Deliver(past.end));
                }
            }
            PastState::Settled => self.restore_end(task, Lifecycle::Completed),
        }
    }

    fn restore_end(&mut self, task: TaskId, state: Lifecycle) {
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
