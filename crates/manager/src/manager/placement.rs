//! Carries out the decisions of the [scheduler](crate::scheduler).

use std::time::Duration;

use titan_proto::id::TaskId;
use titan_proto::message::ToAgent;

use super::Manager;
use crate::backpressure::Backpressure;
use crate::effect::{ManagerEffect, ManagerRecord};
use crate::event::WorkerId;
use crate::scheduler::{Decision, Planner, SchedulerView};
use crate::worker::StartMode;

impl Manager {
    fn scheduler_view(&self) -> SchedulerView<'_> {
        let Self { now, jobs, queue, locality, workers, hosts, config, .. } = self;
        SchedulerView {
            now: *now,
            jobs,
            queue,
            locality,
            workers,
            host_count: hosts.up_or_starting_count(),
            hosts,
            config,
        }
    }

    pub(super) fn planner(&self) -> Planner<'_, Self> {
        self.scheduler.planner(self.scheduler_view(), self)
    }

    /// Assigns queued tasks to workers until no task fits, or until the next start must wait for `--delay`.
    pub(super) fn place_tasks(&mut self) {
        self.admission.start_round(self.workers.healthy_count() as u64 >= u64::from(self.config.min_workers));
        self.scheduler.successor_waits.expire(&self.jobs, self.now);
        if !self.admission.is_open() || self.is_stopping() {
            return;
        }
        loop {
            self.revise_ranking();
            for decision in self.planner().obsolete_reservations() {
                self.carry_out(decision);
            }
            let has_waiting_tasks = !self.queue.is_empty() || self.workers.with_queue_and_free_slot().next().is_some();
            if !has_waiting_tasks || self.may_be_about_to_halt() {
                return;
            }
            self.admission.apply_start_delay(self.config.start_delay, self.now);
            let Some(decision) = self.next_decision() else { return };
            self.carry_out(decision);
        }
    }

    fn carry_out(&mut self, decision: Decision) {
        match decision {
            Decision::Start(task, worker, mode) => {
                let entry = self.queue.entry_of(task);
                self.start_attempt(task, worker, mode);
                for decision in self.planner().reservations_after_start(task, entry, worker) {
                    self.carry_out(decision);
                }
            }
            Decision::AddSharedSlot(worker) => {
                self.workers.add_shared_slot(worker);
                self.workers.update_slot_limit(worker, &mut self.effects);
            }
            Decision::Reserve(worker, reservation) => self.scheduler.reserve(worker, reservation),
            Decision::CancelReservation(worker, entry) => self.scheduler.cancel_reservation(worker, entry),
        }
    }

    fn revise_ranking(&mut self) {
        let Some(ranking) = self.scheduler.revised_ranking(self.scheduler_view()) else { return };
        self.scheduler.set_ranking(ranking);
        self.queue.reorder(|job| self.scheduler.position(job));
        self.workers.recall(self.planner().excess_attempts(), &mut self.effects);
    }

    fn next_decision(&self) -> Option<Decision> {
        if self.admission.delayed_until().is_some() {
            None
        } else if let Some((replica, worker)) = self.next_replica_placement() {
            Some(Decision::Start(replica, worker, StartMode::Immediate))
        } else if self.controls.is_paused {
            None
        } else {
            self.planner().next_decision()
        }
    }

    pub(super) fn start_attempt(&mut self, task: TaskId, worker: WorkerId, mode: StartMode) {
        let (attempt, needs_job_definition) =
            self.workers.assign(self.config.epoch, task, worker, mode, &self.jobs, self.now);
        self.workers.update_slot_limit(worker, &mut self.effects);
        self.admission.record_start(self.now);
        self.queue.remove(task);
        self.jobs.add_attempt(task, attempt);
        let attempt_count = self.jobs[task].attempt_count;
        let host = self.workers[&worker].host;
        self.host_health.record_start(task.job, host, self.now);
        self.discard_lost_attempt(task);
        if needs_job_definition {
            self.send_endpoints_for_job(worker, task.job);
            let payload = self.jobs[task.job].spec.work.clone();
            self.effects.push(ManagerEffect::Send { worker, message: ToAgent::DefineJob { job: task.job, payload } });
        }
        self.effects.push(ManagerEffect::Record(ManagerRecord::AttemptAssigned { task, attempt, host }));
        self.effects.push(ManagerEffect::Start { worker, attempt, task, attempt_count });
    }

    /// Recalls queued attempts so that they can move to idle workers. Runs after placement, when no task in the
    /// manager's queue fits the remaining free slots.
    pub(super) fn rebalance_worker_queues(&mut self) {
        if self.admission.delayed_until().is_some() || self.is_stopping() || !self.admission.is_open() {
            return;
        }
        while let Some(attempt) = self.planner().next_attempt_to_move() {
            self.workers.recall([attempt], &mut self.effects);
        }
    }

    pub(super) fn on_round_trip_measured(&mut self, worker: WorkerId, round_trip: Duration) {
        self.workers.set_round_trip(worker, round_trip);
        self.jobs.set_max_round_trip(self.workers.values().map(|worker| worker.round_trip).max().unwrap_or_default());
    }

    pub(super) fn on_backpressure(&mut self, backpressure: Backpressure) {
        self.admission.set_backpressure(backpressure);
        if let Backpressure::After(task) = backpressure
            && self.jobs.get(task.job).is_some()
        {
            // The blocked tasks must not hide other jobs, for which the task that is printed next may be waiting.
            self.queue.assign_unique_class(task.job);
        }
        let is_blocked = |task: TaskId| backpressure.blocks(task) && !self.services.contains(task.job);
        let blocked_attempts = self.workers.attempts_where(|assignment| is_blocked(assignment.task));
        self.workers.recall(blocked_attempts, &mut self.effects);
    }
}
