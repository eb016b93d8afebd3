//! The attempts that are assigned to workers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::id::{AttemptId, Epoch, TaskId};
use titan_proto::message::{ResultSummary, ToAgent};
use titan_proto::time::Timestamp;

use super::WorkerTable;
use crate::effect::ManagerEffect;
use crate::event::WorkerId;
use crate::state::jobs::JobTable;
use crate::worker::{AssignedAttempt, AttemptPhase, StartMode, Worker};

/// The newest attempt has a weight of `1 / SMOOTHING_DIVISOR` in [`Worker::slot_idle_time`].
const SMOOTHING_DIVISOR: u32 = 4;

impl WorkerTable {
    pub(crate) fn attempts(&self) -> &BTreeMap<AttemptId, AssignedAttempt> {
        &self.attempts
    }

    pub(crate) fn attempt(&self, attempt: AttemptId) -> &AssignedAttempt {
        &self.attempts[&attempt]
    }

    /// Returns an attempt if this worker holds it.
    pub(crate) fn attempt_on(&self, worker: WorkerId, attempt: AttemptId) -> Option<AssignedAttempt> {
        self.attempts.get(&attempt).copied().filter(|assignment| assignment.worker == worker)
    }

    pub(crate) fn attempts_where(&self, predicate: impl Fn(&AssignedAttempt) -> bool) -> Vec<AttemptId> {
        self.attempts.iter().filter(|(_, assignment)| predicate(assignment)).map(|(attempt, _)| *attempt).collect()
    }

    pub(crate) fn attempts_of(&self, worker: &Worker) -> impl Iterator<Item = &AssignedAttempt> {
        worker.attempts.iter().map(|attempt| &self.attempts[attempt])
    }

    /// Returns the attempts that occupy a worker's shared slots or wait for one, oldest first.
    pub(crate) fn shared_attempts(&self, worker: &Worker) -> impl DoubleEndedIterator<Item = AttemptId> {
        let attempts = worker.attempts.iter().copied();
        attempts.filter(|attempt| !worker.dedicated_attempts.contains(attempt) && !self.attempts[attempt].has_exited)
    }

    /// Returns the attempts that have started since the last tick, each with its start time.
    pub(crate) fn started_since_tick(&self) -> impl Iterator<Item = (AttemptId, Timestamp)> {
        let starts = self.attempts.iter().filter_map(|(attempt, assignment)| Some((*attempt, assignment.started_at?)));
        starts.filter(|(_, started_at)| Some(*started_at) >= self.last_tick)
    }

    /// Returns the worker of an attempt, or `None` if that worker is being removed.
    pub(crate) fn worker_of(&self, attempt: AttemptId) -> Option<&Worker> {
        self.get(self.attempts.get(&attempt)?.worker)
    }

    /// Returns true if the worker of an attempt is HEALTHY.
    pub(crate) fn is_on_healthy_worker(&self, attempt: AttemptId) -> bool {
        self.worker_of(attempt).is_some_and(Worker::is_healthy)
    }

    /// Returns the ID of the latest attempt that this manager has assigned.
    pub(crate) fn newest_attempt(&self, epoch: Epoch) -> AttemptId {
        AttemptId { epoch, number: self.last_attempt_number }
    }

    pub(crate) fn pending_recalls(&self) -> u32 {
        self.pending_recalls
    }

    /// Assigns a new attempt to a worker. Returns its ID, and a flag that is true if the job's definition must be sent
    /// to the worker first.
    pub(crate) fn assign(
        &mut self,
        epoch: Epoch,
        task: TaskId,
        worker: WorkerId,
        mode: StartMode,
        jobs: &JobTable,
        now: Timestamp,
    ) -> (AttemptId, bool) {
        self.last_attempt_number += 1;
        let attempt = self.newest_attempt(epoch);
        self.record_pick(worker);
        // A worker's first attempts also wait for shared inputs and setup scripts, which later ones do not.
        let measures_idle_time = self[&worker].slot_idle_time.is_some() && mode == StartMode::Immediate;
        self.attempts.insert(
            attempt,
            AssignedAttempt {
                task,
                worker,
                phase: AttemptPhase::Scheduled,
                limits: jobs.limits(task, None),
                slot_free_at: measures_idle_time.then_some(now),
                started_at: None,
                uncounted_time: Duration::ZERO,
                has_exited: false,
                is_sending_result: false,
            },
        );
        let needs_job_definition = self.update(worker, |assignee| {
            assignee.add_attempt(attempt, &jobs.request(task), mode);
            assignee.known_jobs.insert(task.job)
        });
        (attempt, needs_job_definition.expect("the worker is connected"))
    }

    /// Adds an attempt that a previous manager started.
    pub(crate) fn adopt(&mut self, attempt: AttemptId, assignment: AssignedAttempt, jobs: &JobTable) {
        self.attempts.insert(attempt, assignment);
        self.update(assignment.worker, |assignee| {
            if assignment.has_exited {
                assignee.attempts.insert(attempt);
            } else {
                assignee.add_attempt(attempt, &jobs.attempt_request(&assignment), StartMode::Immediate);
            }
        });
    }

    /// Removes an attempt that its worker no longer holds, and frees its resources.
    pub(crate) fn release(&mut self, attempt: AttemptId, jobs: &JobTable) -> AssignedAttempt {
        let assignment = self.attempts.remove(&attempt).expect("only held attempts are released");
        let recall_count = u32::from(assignment.phase == AttemptPhase::Recalling);
        self.pending_recalls -= recall_count;
        self.update(assignment.worker, |worker| {
            worker.pending_recalls -= recall_count;
            if assignment.has_exited {
                worker.attempts.remove(&attempt);
            } else {
                worker.remove_attempt(attempt, &jobs.attempt_request(&assignment));
            }
        });
        assignment
    }

    /// Records a worker's report that an attempt has started. Returns the attempt if this worker holds it.
    pub(crate) fn record_started(
        &mut self,
        worker: WorkerId,
        attempt: AttemptId,
        now: Timestamp,
    ) -> Option<AssignedAttempt> {
        let assignment = self.attempts.get_mut(&attempt).filter(|assignment| assignment.worker == worker)?;
        assignment.started_at.get_or_insert(now);
        Some(*assignment)
    }

    /// Updates a worker's [`Worker::slot_idle_time`] with an attempt that has completed.
    pub(crate) fn record_slot_use(
        &mut self,
        worker: WorkerId,
        slot_free_at: Option<Timestamp>,
        result: &ResultSummary,
        now: Timestamp,
    ) {
        let Some(worker) = self.workers.get_mut(&worker) else { return };
        let average = worker.slot_idle_time.get_or_insert_default();
        if let Some(slot_free_at) = slot_free_at {
            let idle_time = now.since(slot_free_at).saturating_sub(Duration::from_micros(result.run_time_us));
            *average = (*average * (SMOOTHING_DIVISOR - 1) + idle_time) / SMOOTHING_DIVISOR;
        }
    }

    /// Records a worker's report that it is sending the results of these attempts. Ignores those that it does not hold.
    pub(crate) fn record_sending_results(&mut self, worker: WorkerId, attempts: &[AttemptId]) {
        for attempt in attempts {
            if let Some(assignment) = self.attempts.get_mut(attempt).filter(|assignment| assignment.worker == worker) {
                assignment.is_sending_result = true;
            }
        }
    }

    /// Records that the running attempts are older than the manager's clock shows.
    pub(crate) fn record_sleep(&mut self, duration: Duration) {
        for assignment in self.attempts.values_mut().filter(|assignment| assignment.started_at.is_some()) {
            assignment.uncounted_time += duration;
        }
    }

    /// Asks the workers to give back those of these attempts that have not started yet.
    pub(crate) fn recall(&mut self, attempts: impl IntoIterator<Item = AttemptId>, effects: &mut Vec<ManagerEffect>) {
        for attempt in attempts {
            let AssignedAttempt { phase, worker, .. } = self.attempts[&attempt];
            if phase == AttemptPhase::Scheduled {
                self.set_phase(attempt, AttemptPhase::Recalling);
                effects.push(ManagerEffect::Send { worker, message: ToAgent::Recall { attempt } });
            }
        }
    }

    /// Asks an attempt's worker to cancel it. The attempt's outcome will be ignored.
    pub(crate) fn cancel(&mut self, attempt: AttemptId, effects: &mut Vec<ManagerEffect>) {
        self.set_phase(attempt, AttemptPhase::Cancelling);
        effects
            .push(ManagerEffect::Send { worker: self.attempts[&attempt].worker, message: ToAgent::Cancel { attempt } });
    }

    pub(crate) fn set_phase(&mut self, attempt: AttemptId, phase: AttemptPhase) {
        let assignment = self.attempts.get_mut(&attempt).expect("only held attempts have a phase");
        let previous = std::mem::replace(&mut assignment.phase, phase);
        let old_recall_count = u32::from(previous == AttemptPhase::Recalling);
        let new_recall_count = u32::from(phase == AttemptPhase::Recalling);
        if old_recall_count != new_recall_count {
            self.pending_recalls = self.pending_recalls + new_recall_count - old_recall_count;
            let worker_id = assignment.worker;
            self.update(worker_id, |worker| {
                worker.pending_recalls = worker.pending_recalls + new_recall_count - old_recall_count;
            });
        }
    }

    /// Panics if the workers and the attempts are inconsistent.
    pub(crate) fn check_invariants(&self, epoch: Epoch) {
        self.check_order();
        for (attempt, assignment) in &self.attempts {
            let worker = self.get(assignment.worker).unwrap_or_else(|| panic!("{attempt} has no worker"));
            assert!(worker.attempts.contains(attempt), "{attempt} is unknown to its worker");
            assert!(
                attempt.epoch != epoch || attempt.number <= self.last_attempt_number,
                "{attempt} was never assigned"
            );
        }
        let is_being_recalled = |assignment: &&AssignedAttempt| assignment.phase == AttemptPhase::Recalling;
        let total_recalls = self.attempts.values().filter(is_being_recalled).count();
        assert_eq!(self.pending_recalls as usize, total_recalls, "pending recalls");
        let mut seen: BTreeSet<AttemptId> = BTreeSet::new();
        for (id, worker) in self.iter() {
            let worker_recalls = self.attempts_of(worker).filter(is_being_recalled).count();
            assert_eq!(worker.pending_recalls as usize, worker_recalls, "pending recalls of {id:?}");
            for attempt in &worker.attempts {
                assert!(seen.insert(*attempt), "{attempt} is held twice");
                assert_eq!(self.attempts[attempt].worker, id, "{attempt}");
            }
        }
        assert_eq!(seen.len(), self.attempts.len(), "attempts without a worker");
    }
}
