//! Speculative execution of stragglers (unusually slow tasks) at the end of a batch.
//!
//! When the queue is empty and slots are free, the slowest tasks get a second attempt if their rerun policy allows it.
//! The first attempt to complete wins, and the other is cancelled.
//!
//! Transfers do not make a task a straggler, because a second attempt would compete for the same link. An attempt
//! starts only once its inputs have arrived, and its worker reports when only the transfer of its result remains.

use std::collections::BTreeMap;
use std::time::Duration;

use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{ManagerEffect, ManagerReport};
use crate::event::RerunPolicy;
use crate::worker::{AssignedAttempt, AttemptPhase, StartMode};

impl Manager {
    /// Starts speculative attempts in free slots, beginning with the slowest straggler.
    pub(super) fn speculate_on_stragglers(&mut self) {
        let has_start_limits = self.config.has_load_limits() || !self.config.start_delay.is_zero();
        if !self.config.speculates || has_start_limits {
            return;
        }
        let has_waiting_tasks = !self.queue.is_empty() || self.fencing.has_holds();
        if has_waiting_tasks {
            return;
        }
        let is_placement_suspended = self.is_stopping()
            || !self.admission.is_open()
            || self.recovery.is_adopting()
            || self.is_in_outage()
            || self.controls.is_paused;
        if is_placement_suspended {
            return;
        }
        let mut stragglers = self.stragglers();
        stragglers.sort_by_key(|(_, elapsed)| std::cmp::Reverse(*elapsed));
        for (task, elapsed) in stragglers {
            let Some(worker) = self.planner().find_free_worker(task) else { continue };
            let host = self.workers[&worker].host;
            self.effects.push(ManagerEffect::Report(ManagerReport::SpeculationStarted { task, host, elapsed }));
            // `start_attempt` takes its task from the queue.
            self.queue.requeue(task);
            self.start_attempt(task, worker, StartMode::Immediate);
        }
    }

    /// Returns the tasks that have run much longer than is typical for their job, each with its elapsed time. Only
    /// tasks with a single attempt on a HEALTHY worker are included.
    fn stragglers(&self) -> Vec<(TaskId, Duration)> {
        let mut thresholds: BTreeMap<JobId, Option<Duration>> = BTreeMap::new();
        let mut threshold_of =
            |job: JobId| *thresholds.entry(job).or_insert_with(|| self.jobs[job].durations.straggler_threshold());
        let as_straggler = |attempt: &AssignedAttempt| {
            let task = attempt.task;
            if attempt.phase != AttemptPhase::Running {
                return None;
            }
            let elapsed = self.now.since(attempt.started_at?);
            let is_slow =
                !attempt.is_sending_result && threshold_of(task.job).is_some_and(|threshold| elapsed > threshold);
            let is_only_attempt = self.jobs.state(task).live_attempts().count() == 1;
            let is_healthy = self.workers[&attempt.worker].is_healthy();
            let allows_speculation =
                self.jobs[task.job].spec.rerun == RerunPolicy::Anytime && !self.services.contains(task.job);
            let may_start = allows_speculation
                && self.jobs.are_dependencies_satisfied(task)
                && self.are_services_available(task.job);
            (is_slow && is_only_attempt && is_healthy && may_start).then_some((task, elapsed))
        };
        self.workers.attempts().values().filter_map(as_straggler).collect()
    }
}
