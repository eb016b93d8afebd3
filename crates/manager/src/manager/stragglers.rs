//! The tail of a batch: when nothing waits and slots are idle, the slowest tasks that may run twice get a second attempt. The
//! first completion counts, and ends the other.

use std::time::Duration;

use titan_collections::SortedMap;
use titan_proto::id::{JobId, TaskId};

use super::Manager;
use crate::effect::{Effect, Report};
use crate::event::Rerun;
use crate::worker::{Attempt, Phase};

impl Manager {
    /// Starts second attempts at stragglers in idle slots, the slowest first.
    pub(super) fn help_stragglers(&mut self) {
        let waits =
            !self.queue.is_empty() || self.fencing.has_holds() || self.is_stopping() || !self.admission.is_open();
        if waits
            || self.recovery.is_adopting()
            || self.controls.is_paused
            || !self.config.speculates
            || self.config.has_gate()
            || !self.config.start_delay.is_zero()
        {
            return;
        }
        let mut slow = self.stragglers();
        slow.sort_by_key(|(_, span)| std::cmp::Reverse(*span));
        for (task, span) in slow {
            let Some(worker) = self.find_worker(task, 0, None) else { continue };
            let host = self.workers[&worker].host;
            self.effects.push(Effect::Report(Report::Speculated { task, host, span }));
            self.queue.give_back(task);
            self.start(task, worker);
        }
    }

    /// Returns tasks that run much longer than others of their job, each with the time that it has run. Only tasks with
    /// a single attempt on a HEALTHY worker count.
    fn stragglers(&self) -> Vec<(TaskId, Duration)> {
        let mut limits: SortedMap<JobId, Option<Duration>> = SortedMap::new();
        let mut limit = |job: JobId| *limits.entry(job).or_insert_with(|| self.jobs[job].pace.straggles_after());
        let straggler = |attempt: &Attempt| {
            let task = attempt.task;
            let span = self.now.since(attempt.since.filter(|_| attempt.phase == Phase::Running)?);
            let is_slow = limit(task.job).is_some_and(|limit| span > limit);
            let is_alone = self.jobs.state(task).live().count() == 1;
            let is_well = self.workers[&attempt.worker].is_healthy();
            let may_race = self.jobs[task.job].spec.rerun == Rerun::Anytime && !self.services.contains(task.job);
            let is_possible = may_race && self.jobs.may_begin(task) && self.is_served(task.job);
            (is_slow && is_alone && is_well && is_possible).then_some((task, span))
        };
        self.workers.attempts().values().filter_map(straggler).collect()
    }
}
