//! Restores the state that earlier managers have logged, as each job and task is submitted again.
//!
//! [`Manager::resumed`] names the sources of every part, so a new part needs a decision about its recovery.

use std::ops::Range;

use titan_collections::SortedSet;
use titan_proto::id::{JobId, TaskId};

use super::Manager;
use super::control::CANCELLED_BY_USER;
use crate::config::Config;
use crate::effect::{Effect, Record, Report};
use crate::journal::Past;
use crate::journal::past::{PastState, PastTask};
use crate::saved::Saved;
use crate::state::admission::Admission;
use crate::state::jobs::TaskState;
use crate::state::recovery::Recovery;
use crate::state::workers::Workers;
use crate::status::Lifecycle;

impl Manager {
    /// Makes a manager that continues a batch. Its epoch must be higher than the previous one, and its clock must count from
    /// the Unix epoch, like the times in the journal.
    pub fn resumed(config: Config, past: Past) -> Self {
        assert!(config.epoch > past.epoch, "each manager has an epoch of its own");
        let has_started = !config.follows && past.previous_end.is_none() && past.schedule.last_start.is_some();
        Self {
            // Logged. `recovery` keeps the rest of the log, which the parts below take as jobs are submitted.
            controls: past.controls.clone(),
            recovery: Recovery::new(past, config.follows),
            // Logged: the last start. The driver repeats the backpressure.
            admission: Admission::new(has_started),
            // Logged: outcomes, commits, counters, durations, excluded hosts. Derived: gates and totals.
            jobs: Default::default(),
            // Logged: retry states. Derived: the delayed tasks.
            retries: Default::default(),
            // Logged: attempts that may be running, superseded results. Reported by agents: attempts to stop.
            fencing: Default::default(),
            // Logged: addresses, failures, updates, shutdowns. Reported by agents: readiness. Derived: users and moves.
            services: Default::default(),
            // Logged.
            quarantines: Default::default(),
            // Logged: a halt. The driver repeats other reasons to stop.
            shutdown: Default::default(),
            // Derived from the above.
            queue: Default::default(),
            // Reported by the driver and the agents. Attempt numbers and timeouts start again.
            hosts: Default::default(),
            workers: Workers::new(config.policy),
            // Valid only within one event.
            now: Default::default(),
            effects: Vec::new(),
            config,
        }
    }

    /// Logs a piece of state for the next manager.
    pub(super) fn save(&mut self, saved: Saved) {
        self.effects.push(Effect::Record(Record::Saved(saved)));
    }

    /// Restores the state that belongs to no job, and starts the adoption phase.
    pub(super) fn restore_batch(&mut self) {
        self.admission.restore(self.recovery.schedule(), self.now);
        self.quarantines.restore(self.recovery.schedule(), self.now, &mut self.effects);
        self.recovery.start_adoption(self.now + self.config.unhealthy_after);
    }

    /// Restores tasks that a job has just got. Returns false if all of them are certainly new.
    pub(super) fn restore_tasks(&mut self, job: JobId, tasks: Range<u32>) -> bool {
        if !self.recovery.expects_tasks() && self.controls.cancelled.is_empty() {
            return false;
        }
        let range = TaskId { job, index: tasks.start }..TaskId { job, index: tasks.end };
        for (task, past) in self.recovery.take_tasks(range.clone()) {
            self.restore_task(task, past);
            if self.jobs.is_pending(task) {
                self.retries.restore(task, &mut self.jobs, self.recovery.schedule(), self.now);
                self.restore_reopening(task);
            }
        }
        if let Some(&index) = self.recovery.schedule().first_failed.get(&job).filter(|index| tasks.contains(index)) {
            self.jobs.restore_first_failure(TaskId { job, index });
        }
        for task in self.controls.cancelled.range(range.clone()).copied().collect::<Vec<_>>() {
            self.on_cancel_task(task, Some(CANCELLED_BY_USER));
        }
        self.hold_for_adoption(range);
        true
    }

    /// Lets the sink finish the failure that a retry supersedes.
    fn restore_reopening(&mut self, task: TaskId) {
        if let Some(end) = self.recovery.take_superseded(task) {
            self.fencing.start_reopening(task, &self.config, self.now);
            let report = Report::Reopened { tasks: SortedSet::from([task]) };
            self.effects.extend([Effect::Deliver(end), Effect::Reopen { task }, Effect::Report(report)]);
        }
    }

    /// Returns true while the output files of an earlier manager's results are being written.
    pub(super) fn has_recovered_commits(&self) -> bool {
        self.jobs.commits().values().any(|kept| kept.attempt.epoch < self.config.epoch)
    }

    pub(super) fn restore_task(&mut self, task: TaskId, PastTask { state, failures, tried, .. }: PastTask) {
        self.jobs[task].failures = failures;
        self.jobs[task].tried = tried;
        match state {
            PastState::Open => {}
            PastState::Kept(kept) => {
                self.jobs.start_commit(*kept);
                self.effects.push(Effect::Commit { task });
            }
            PastState::Ended(past) => {
                self.restore_end(task, past.end.state);
                if let (Lifecycle::Failed, Some(reason)) = (past.end.state, &past.end.reason) {
                    self.services.note_service_failed(task, reason);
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
        self.finish_task(task, state);
    }
}
