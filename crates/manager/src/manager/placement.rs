//! Assigns pending tasks to workers.
//!
//! Free slots are filled first. Each worker then gets a short queue, so that no core idles during a network round trip.
//! Queued attempts are recalled (taken back) when another worker has a free slot.
//!
//! Reservations prevent small requests from starving a large one. The first queued task that does not currently fit on
//! any worker reserves the suitable worker with the smallest resource shortfall. Later tasks do not start on that
//! worker until the reserving task fits. There is only one reservation at a time, and it moves only if its worker
//! becomes unsuitable. At most one worker is therefore underused, and only until its current attempts finish.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{TaskPayload, ToAgent};

use super::Manager;
use crate::backpressure::Backpressure;
use crate::effect::{ManagerEffect, ManagerRecord};
use crate::event::WorkerId;
use crate::state::queue::WorkerReservation;
use crate::worker::{AttemptPhase, Worker};

impl Manager {
    /// Assigns queued tasks to workers until no task fits, or until the next start must wait for `--delay`.
    pub(super) fn place_tasks(&mut self) {
        self.admission.start_round(self.workers.healthy_count() as u64 >= u64::from(self.config.min_workers));
        let may_start = self.admission.is_open() && !self.is_stopping() && !self.may_be_about_to_halt();
        while may_start && !self.queue.is_empty() {
            if self.admission.must_delay_start(self.config.start_delay, self.now) {
                return;
            }
            let Some((task, worker)) = self.next_placement() else { return };
            self.start_attempt(task, worker);
        }
    }

    fn next_placement(&mut self) -> Option<(TaskId, WorkerId)> {
        if let Some(placement) = self.next_replica_placement() {
            return Some(placement);
        }
        if self.controls.is_paused {
            return None;
        }
        let max_queued = self.max_queued_attempts();
        let can_accept = |worker: &Worker| {
            self.accepts_tasks(worker) && worker.can_accept_attempt(max_queued, self.jobs.max_queue_depth())
        };
        if !self.candidate_workers(max_queued).any(|(_, worker, _)| can_accept(worker)) {
            return None;
        }
        let (placement, reservation) = self.find_placement(max_queued);
        if let Some(reservation) = reservation {
            self.queue.reserve(reservation);
        }
        placement
    }

    /// Returns the workers in placement order: first those with a free slot, as ranked by the policy, then those with a
    /// short queue.
    ///
    /// The third element is the worker's queue limit: zero if it has a free slot, otherwise `max_queued`.
    fn candidate_workers(&self, max_queued: u32) -> impl Iterator<Item = (WorkerId, &Worker, u32)> {
        let workers_with_free_slot = self.workers.with_free_slot().map(|(id, worker)| (id, worker, 0));
        let full_workers = self.workers.shortest_queues(max_queued, self.jobs.max_queue_depth());
        workers_with_free_slot.chain(full_workers.map(move |(id, worker)| (id, worker, max_queued)))
    }

    /// Returns the first task that can be placed, with its worker. Also returns a reservation if an earlier task in the
    /// queue did not fit. Service replicas are placed separately.
    fn find_placement(&self, max_queued: u32) -> (Option<(TaskId, WorkerId)>, Option<WorkerReservation>) {
        let mut reservation: Option<WorkerReservation> = None;
        let mut jobs_without_capacity: BTreeSet<JobId> = BTreeSet::new();
        // A task that has stopped waiting for its preferred host still yields a worker to a task of its job that
        // prefers that worker.
        let mut fallback: Option<(TaskId, WorkerId)> = None;
        for task in self.queue.heads() {
            let preference = self.locality.get(task);
            if fallback.is_some_and(|(earlier_task, _)| earlier_task.job != task.job || preference.is_none()) {
                break;
            }
            if self.admission.backpressure().blocks(task) {
                continue;
            }
            if jobs_without_capacity.contains(&task.job)
                || self.services.contains(task.job)
                || !self.are_services_available(task.job)
                || self.waits_for_service_contact(task)
            {
                continue;
            }
            let reserved_worker = reservation.map(|reservation| reservation.worker);
            // A task whose first attempt is still live gets another one only in a free slot, never in a worker's queue.
            let has_live_attempt = !self.jobs.is_pending(task);
            if has_live_attempt && self.is_in_outage() {
                continue;
            }
            let task_max_queued = match preference {
                _ if has_live_attempt => 0,
                // The preferred host takes more than its equal share.
                Some(_) if self.allows_queueing() => u32::MAX,
                _ => max_queued,
            };
            if let Some(worker) = self.find_worker(task, task_max_queued, reserved_worker) {
                if preference.is_none_or(|preference| preference.extra_bytes(self.workers[&worker].host) == 0) {
                    return (Some((task, worker)), reservation);
                }
                fallback.get_or_insert((task, worker));
                continue;
            }
            reservation = reservation.or_else(|| self.choose_reservation(task));
            if !self.has_capacity_for_job(task.job, max_queued) {
                jobs_without_capacity.insert(task.job);
            }
        }
        (fallback, reservation)
    }

    /// Returns true if any worker has free capacity for a task of this job, ignoring the restrictions of individual
    /// tasks.
    fn has_capacity_for_job(&self, job: JobId, max_queued: u32) -> bool {
        self.candidate_workers(max_queued).any(|(_, worker, queue_limit)| {
            self.accepts_tasks(worker) && self.has_free_capacity(job, worker, queue_limit)
        })
    }

    /// Chooses the worker with the smallest resource shortfall for a task. An existing reservation for the task is
    /// retained while its worker remains suitable.
    fn choose_reservation(&self, task: TaskId) -> Option<WorkerReservation> {
        if !self.jobs.is_pending(task) {
            return None;
        }
        let request = &self.jobs[task.job].spec.request;
        let is_suitable = self.suitability_filter(task);
        let is_reservable = |worker: &Worker| is_suitable(worker) && !self.config.should_throttle(worker);
        if let Some(reservation) = self.queue.reservation()
            && reservation.task == task
            && self.workers.get(reservation.worker).is_some_and(is_reservable)
        {
            return Some(reservation);
        }
        let candidates = self.workers.iter().filter(|(_, worker)| is_reservable(worker));
        let (worker, _) =
            candidates.min_by_key(|(id, worker)| (worker.shortfall(request), worker.assigned_count(), *id))?;
        Some(WorkerReservation { task, worker })
    }

    /// Returns the maximum number of attempts to queue on one worker, which is an equal share of the tasks in the
    /// manager's queue. A worker's slots and the task durations may limit this further.
    fn max_queued_attempts(&self) -> u32 {
        if !self.allows_queueing() {
            return 0;
        }
        u32::try_from(self.queue.len() / self.hosts.up_or_starting_count().max(1)).unwrap_or(u32::MAX)
    }

    /// Returns false if each start must be checked or timed individually.
    fn allows_queueing(&self) -> bool {
        // With a halt policy, a queued attempt could start before its agent learns of the halt.
        self.config.start_delay.is_zero() && !self.config.has_load_limits() && self.config.halt.is_none()
    }

    /// Returns the best worker for a task, other than `reserved_worker`. The worker may queue up to `max_queued`
    /// attempts beyond its slots.
    pub(super) fn find_worker(
        &self,
        task: TaskId,
        max_queued: u32,
        reserved_worker: Option<WorkerId>,
    ) -> Option<WorkerId> {
        let is_suitable = self.suitability_filter(task);
        let mut candidates = self.candidate_workers(max_queued).filter(|(id, worker, queue_limit)| {
            Some(*id) != reserved_worker
                && self.has_free_capacity(task.job, worker, *queue_limit)
                && is_suitable(worker)
        });
        if let Some(preference) = self.locality.get(task) {
            // A free slot comes first. Otherwise a recalled attempt would return to the queue that it came from.
            let rank = |worker: &Worker, queue_limit: u32| (queue_limit > 0, preference.extra_bytes(worker.host));
            return candidates.min_by_key(|(_, worker, queue_limit)| rank(worker, *queue_limit)).map(|(id, ..)| id);
        }
        let (first_id, first_worker, _) = candidates.next()?;
        // A task that the user retries prefers a free slot on any host other than the one on which it failed.
        let has_failed_there = self.retries.failed_host(task).is_some_and(|(host, _)| host == first_worker.host);
        let other = has_failed_there.then(|| candidates.find(|(_, _, queue_limit)| *queue_limit == 0)).flatten();
        Some(other.map_or(first_id, |(id, ..)| id))
    }

    /// Returns a predicate for the workers that are suitable for a task, regardless of their free capacity. A suitable
    /// worker is eligible, and no other host has a weaker [avoidance](super::avoidance::Avoidance).
    pub(super) fn suitability_filter(&self, task: TaskId) -> impl Fn(&Worker) -> bool {
        // A worker that already has the task also counts as an alternative. Otherwise the task could be moved from that
        // worker to a host that it avoids.
        let weakest = self.may_avoid_hosts(task).then(|| self.weakest_avoidance(task, None)).flatten();
        move |worker| {
            self.is_eligible(task, worker) && weakest.is_none_or(|weakest| self.avoidance(task, worker.host) <= weakest)
        }
    }

    /// Returns true if a worker is HEALTHY and not exiting, and its host is not draining.
    pub(super) fn is_available(&self, worker: &Worker) -> bool {
        worker.is_healthy() && !worker.is_exiting && !self.is_draining(worker.host)
    }

    /// Returns true if a worker is available, and its host is not quarantined.
    pub(super) fn accepts_tasks(&self, worker: &Worker) -> bool {
        self.is_available(worker) && !self.quarantines.is_quarantined(worker.host)
    }

    /// Returns true if a worker may be assigned a task once it has free capacity.
    fn is_eligible(&self, task: TaskId, worker: &Worker) -> bool {
        let already_has_task = self.jobs.state(task).live_attempts().any(|attempt| worker.attempts.contains(&attempt));
        // Tasks that are lost together are retried together. Put them on different workers for their last attempt, or a
        // task that crashes its agent would also fail the others.
        let must_be_separated = self.is_near_crash_limit(task)
            && self.workers.attempts_of(worker).any(|assignment| self.is_near_crash_limit(assignment.task));
        self.accepts_tasks(worker)
            && !already_has_task
            && !must_be_separated
            && !self.waits_for_better_host(task, worker.host)
            && !self.waits_for_preferred_host(task, worker)
            && self.can_run(task, worker)
            && self.has_time_for_task(task.job, worker)
    }

    /// Returns true if a task has lost an attempt with its worker, and one more loss would fail it. Always returns
    /// false for a replica, which never finishes and would therefore block its worker for such tasks indefinitely.
    fn is_near_crash_limit(&self, task: TaskId) -> bool {
        let losses = self.jobs[task].losses;
        losses > 0 && losses + 1 >= self.config.crash_limit && !self.services.contains(task.job)
    }

    /// Returns true if a worker can currently start or queue a task of this job.
    fn has_free_capacity(&self, job: JobId, worker: &Worker, max_queued: u32) -> bool {
        let request = &self.jobs[job].spec.request;
        let max_queued_per_slot = self.jobs[job].durations.queue_depth(worker.round_trip);
        // A queued attempt starts only after those ahead of it, so the allocation must last for all of them.
        let may_queue = max_queued > 0
            && worker.may_queue(request)
            && self.may_queue_before_first_success(job, worker)
            && worker.can_accept_attempt(max_queued, max_queued_per_slot)
            && self.has_time_for_tasks(max_queued_per_slot.saturating_add(1), job, worker);
        let may_start = worker.free_slots() > 0 && worker.has_free_resources(request);
        (may_start || may_queue) && !self.config.should_throttle(worker) && self.has_time_for_task(job, worker)
    }

    pub(super) fn start_attempt(&mut self, task: TaskId, worker: WorkerId) {
        let request = &self.jobs[task.job].spec.request;
        let (attempt, needs_job_definition) = self.workers.assign(self.config.epoch, task, worker, request);
        self.admission.record_start(self.now);
        self.queue.remove(task);
        self.jobs.add_attempt(task, attempt);
        let attempt_count = self.jobs[task].attempt_count;
        let host = self.workers[&worker].host;
        self.evidence.record_start(task.job, host, self.config.quarantine_duration, self.now);
        self.discard_lost_attempt(task);
        if needs_job_definition {
            self.send_endpoints_for_job(worker, task.job);
            let payload = self.jobs[task.job].spec.work.clone();
            self.effects.push(ManagerEffect::Send { worker, message: ToAgent::DefineJob { job: task.job, payload } });
        }
        self.effects.push(ManagerEffect::Record(ManagerRecord::AttemptAssigned { task, attempt, host }));
        // `Kernel` is a placeholder: the code that sends this message fills in the task's real payload.
        self.effects.push(ManagerEffect::Send {
            worker,
            message: ToAgent::Start { attempt, task, attempt_count, payload: TaskPayload::Kernel },
        });
    }

    /// Recalls queued attempts so that they can move to idle workers. Runs after placement, when no task in the
    /// manager's queue fits the remaining free slots.
    pub(super) fn rebalance_worker_queues(&mut self) {
        let has_queued_attempts = self.workers.longest_queues().next().is_some();
        if !has_queued_attempts
            || self.admission.delayed_until().is_some()
            || self.is_stopping()
            || !self.admission.is_open()
        {
            return;
        }
        let workers_with_free_slot = self.workers.with_free_slot().filter(|(_, worker)| self.accepts_tasks(worker));
        let free_slots: u32 = workers_with_free_slot.map(|(_, worker)| worker.free_slots()).sum();
        // Recall one attempt per free slot, counting the recalls that are already in flight.
        for _ in self.workers.pending_recalls()..free_slots {
            let Some(attempt) = self.next_attempt_to_recall() else { return };
            self.workers.recall([attempt], &mut self.effects);
        }
    }

    /// Returns the last attempt in the longest worker queue that could run in a free slot of another worker.
    fn next_attempt_to_recall(&self) -> Option<AttemptId> {
        let reserved_worker = self.queue.reservation().map(|reservation| reservation.worker);
        self.workers.longest_queues().find_map(|worker| {
            worker.attempts.iter().rev().copied().find(|id| {
                let attempt = self.workers.attempt(*id);
                // A replica waits for no slot, and its placement could return it to the same worker forever.
                attempt.phase == AttemptPhase::Scheduled
                    && !self.services.contains(attempt.task.job)
                    && self.find_worker(attempt.task, 0, reserved_worker).is_some()
            })
        })
    }

    pub(super) fn on_round_trip_measured(&mut self, worker: WorkerId, round_trip: Duration) {
        self.workers.set_round_trip(worker, round_trip);
        self.jobs.set_max_round_trip(self.workers.values().map(|worker| worker.round_trip).max().unwrap_or_default());
    }

    pub(super) fn on_backpressure(&mut self, backpressure: Backpressure) {
        self.admission.set_backpressure(backpressure);
        let is_blocked = |task: TaskId| backpressure.blocks(task) && !self.services.contains(task.job);
        let blocked_attempts = self.workers.attempts_where(|assignment| is_blocked(assignment.task));
        self.workers.recall(blocked_attempts, &mut self.effects);
    }
}
