//! Adopts (takes over) the attempts that previous managers left running, and the results that previous agents stored.
//!
//! The journal records the host of each attempt. Until that host reports its attempts, the task is *awaited*: it is in
//! a *hold* (a set of tasks that must not start) and counts as running, so the manager does not restart, cancel or
//! complete it. If the batch or the task's service is stopped in the meantime, the attempt is stopped when it is
//! adopted.
//!
//! The *adoption phase* lasts until all awaited tasks are accounted for, or until a timeout. Decisions that depend on
//! all running tasks are deferred until this phase ends.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{HeldAttempt, HeldAttemptState, ToAgent};

use super::Manager;
use crate::effect::{ManagerEffect, ManagerRecord, ManagerReport};
use crate::event::{HostId, WorkerId};
use crate::saved_state::SavedState;
use crate::state::fencing::AwaitedAgent;
use crate::state::hosts::HostAvailability;
use crate::state::jobs::TaskState;
use crate::worker::{AssignedAttempt, AttemptPhase};
use crate::worker_session::ENTIRE_RESULT_BYTES;

impl Manager {
    /// Returns true if a task is probably running on a host that has not reported yet.
    pub(super) fn is_awaited(&self, task: TaskId) -> bool {
        self.fencing.holds().any(|hold| self.recovery.awaits(hold.host) && hold.tasks.contains(&task))
    }

    /// Ends the adoption phase if it has timed out, or if the manager no longer waits for a host's report, for a commit
    /// that a previous manager started, or for the outcome of an attempt that had exited before it was adopted.
    pub(super) fn finish_adoption_if_done(&mut self) {
        if !self.recovery.is_adopting() {
            return;
        }
        let has_outstanding_work = self.fencing.holds().any(|hold| self.recovery.awaits(hold.host))
            || self.has_recovered_commits()
            || self.workers.attempts().values().any(|assignment| assignment.has_exited);
        if self.recovery.finish_adoption(!has_outstanding_work, self.now) {
            self.complete_unreported_replicas();
        }
    }

    /// Holds the tasks in `task_range` that may still be running on an agent of a previous manager.
    pub(super) fn hold_for_adoption(&mut self, task_range: Range<TaskId>) {
        let may_overlap = self.jobs.allows_overlap(task_range.start);
        let mut tasks_by_host: BTreeMap<HostId, BTreeSet<TaskId>> = BTreeMap::new();
        for (task, attempts) in self.recovery.take_attempts(task_range.clone()) {
            // Only the newest attempt can still be running, plus the one before it if attempts may overlap. Any older
            // attempt had stopped or was abandoned before the newest one started.
            let max_older_attempts = usize::from(may_overlap);
            for (attempt, host) in attempts.into_iter().rev().take(1 + max_older_attempts) {
                let lease_expires_at = self.now + self.lease(host) + self.config.leader_overlap;
                self.record_lease_if_failed(task, host, lease_expires_at);
                tasks_by_host.entry(host).or_default().insert(task);
                if self.jobs.is_pending(task) {
                    self.leases.record_unconfirmed(host, lease_expires_at);
                    if self.recovery.schedule_mut().running_since.contains_key(&attempt) {
                        self.record_unknown_effects(task);
                    }
                }
            }
        }
        let journaled_hosts: BTreeSet<HostId> = tasks_by_host.keys().copied().collect();
        // The journal may be missing assignments to these hosts, so they could be running any of the tasks.
        for &host in self.recovery.uncertain_hosts() {
            let tasks = task_range.start.and_following().take_while(|task| *task < task_range.end);
            tasks_by_host.entry(host).or_default().extend(tasks);
        }
        for (host, mut tasks) in tasks_by_host {
            tasks.retain(|task| self.jobs.is_pending(*task) && !self.is_stopping());
            // Even if the previous manager stopped its batch, a host that it could not reach may have stored results.
            let may_have_results =
                journaled_hosts.contains(&host) && self.hosts.get(&host) == Some(&HostAvailability::Starting);
            if !may_overlap {
                self.hold_tasks(AwaitedAgent::Orphaned(host), host, tasks, self.lease(host));
            } else if self.recovery.awaits(host) || may_have_results {
                // Attempts may overlap, so there is no lease to wait for. The agent only gets time to reconnect.
                self.hold_tasks(AwaitedAgent::Reconnecting(host), host, tasks, Duration::ZERO);
            }
        }
    }

    /// Adopts the attempts that a new worker offers. `is_host_clean` is true if no other attempts are running on its
    /// host.
    pub(super) fn adopt_attempts(&mut self, worker: WorkerId, offered_attempts: Vec<HeldAttempt>, is_host_clean: bool) {
        let host = self.workers[&worker].host;
        let (known_task_attempts, unknown_task_attempts): (Vec<HeldAttempt>, Vec<HeldAttempt>) =
            offered_attempts.into_iter().partition(|offered_attempt| self.is_known_task(offered_attempt.task));
        for offered_attempt in known_task_attempts {
            self.adopt_attempt(worker, offered_attempt);
        }
        if is_host_clean {
            self.mark_host_clean(host);
        } else {
            self.stop_awaiting_host(host);
        }
        let mut stopping_attempts = BTreeSet::new();
        for HeldAttempt { attempt, task, state, .. } in unknown_task_attempts {
            let must_not_overlap = self.jobs.get(task.job).is_some() && !self.jobs.allows_overlap(task);
            if must_not_overlap && state != HeldAttemptState::Finished && attempt.epoch < self.config.epoch {
                self.stop_unknown_attempt(worker, attempt, task);
                stopping_attempts.insert(attempt);
            } else {
                self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Forget { attempt } });
            }
        }
        if !is_host_clean {
            stopping_attempts.clear();
        }
        self.recovery.set_stopping_unknown_attempts(host, stopping_attempts);
    }

    /// Returns true if a task exists, and does not merely stand for the rows of its job.
    fn is_known_task(&self, task: TaskId) -> bool {
        self.jobs.contains(task) && !self.jobs[task.job].spec.awaits_rows
    }

    /// Stops an attempt whose task does not exist yet. If its job grows to include the task, the task is held until the
    /// agent confirms the stop, which it does only for an attempt that was adopted.
    fn stop_unknown_attempt(&mut self, worker: WorkerId, attempt: AttemptId, task: TaskId) {
        self.recovery.expect_attempt(task, attempt, self.workers[&worker].host);
        if self.jobs.contains(task) {
            self.hold_for_adoption(task..TaskId { index: task.index + 1, ..task });
        }
        let messages =
            [ToAgent::Adopt { attempt, task, received_bytes: ENTIRE_RESULT_BYTES }, ToAgent::Cancel { attempt }];
        self.effects.extend(messages.map(|message| ManagerEffect::Send { worker, message }));
    }

    /// Stops waiting for a host's report. Tasks whose attempts must not overlap stay held until the host's lease
    /// expires, unless the batch is stopping.
    pub(super) fn stop_awaiting_host(&mut self, host: HostId) {
        self.recovery.stop_awaiting(host);
        self.release_hold(AwaitedAgent::Reconnecting(host));
        if self.is_stopping() {
            self.release_holds_where(|hold| hold.host == host);
        }
    }

    fn adopt_attempt(&mut self, worker: WorkerId, HeldAttempt { attempt, task, state, .. }: HeldAttempt) {
        let has_exited = state == HeldAttemptState::Finished;
        let is_stale = self.recovery.is_stale(attempt, task);
        if is_stale && self.jobs.is_pending(task) {
            self.record_unknown_effects(task);
        }
        let should_keep = !is_stale && self.should_keep_attempt(task, worker);
        // An agent may offer the attempts of previous managers, and the results of those that this manager has lost on
        // its host. It may offer each of them only once.
        let was_lost = has_exited && self.lost_attempts.contains(task, attempt, self.workers[&worker].host);
        let is_invalid =
            (attempt.epoch >= self.config.epoch && !was_lost) || self.workers.attempts().contains_key(&attempt);
        // An exited attempt is worth adopting only if its outcome is needed and is not journaled yet.
        if is_invalid || (has_exited && (!should_keep || self.recovery.is_accounted_for(attempt))) {
            return self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Forget { attempt } });
        }
        let phase = match state {
            _ if !should_keep => AttemptPhase::Cancelling,
            HeldAttemptState::Finished | HeldAttemptState::Stopping => AttemptPhase::Stopping,
            HeldAttemptState::Running => AttemptPhase::Running,
        };
        let journaled_start = self.recovery.schedule_mut().running_since.remove(&attempt);
        let started_at = (phase == AttemptPhase::Running).then(|| journaled_start.unwrap_or(self.now).min(self.now));
        let assignment = AssignedAttempt {
            task,
            worker,
            phase,
            limits: self.jobs.limits(task, Some(attempt)),
            started_at,
            slot_free_at: None,
            uncounted_time: Duration::ZERO,
            has_exited,
            is_sending_result: false,
        };
        self.workers.adopt(attempt, assignment, &self.jobs);
        // The code that sends this message fills in the real `received_bytes`.
        self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Adopt { attempt, task, received_bytes: 0 } });
        if !should_keep {
            if !self.jobs.allows_overlap(task) && !self.jobs.state(task).is_done_running() {
                self.fencing.add_stopping_attempt(task, attempt);
                self.cancel_requeue(task);
                self.queue.remove(task);
            }
            return self.effects.push(ManagerEffect::Send { worker, message: ToAgent::Cancel { attempt } });
        }
        if state == HeldAttemptState::Stopping {
            // If the attempt is a service replica, its exit is intended and must not count as a failure.
            self.services.mark_being_replaced(task.job, attempt);
        }
        self.add_live_attempt(attempt);
        // The attempt may have been counted before it was lost or cancelled.
        let was_counted = if was_lost {
            self.lost_attempts.remove(task);
            true
        } else {
            self.recovery.take_counted(task)
        };
        if was_counted {
            self.jobs[task].attempt_count -= 1;
            self.save_retry_state(task);
        }
        self.lost_attempts.take_unknown_effects(task);
        if let Some(started_at) = started_at {
            let host = self.workers[&worker].host;
            let elapsed = self.now.since(started_at);
            self.effects.push(ManagerEffect::Report(ManagerReport::Adopted { task, attempt, host, elapsed }));
            self.save_state(SavedState::Running { attempt, elapsed });
            self.effects
                .extend(self.missed_stop_message(task, attempt).map(|message| ManagerEffect::Send { worker, message }));
        }
    }

    /// Returns true if an attempt that this worker offers for adoption should become a live attempt of its task,
    /// meaning one whose outcome counts. Otherwise the attempt is cancelled or forgotten.
    fn should_keep_attempt(&self, task: TaskId, worker: WorkerId) -> bool {
        let state = self.jobs.state(task);
        let TaskState::Live(live_attempts) = state else { return state == TaskState::Pending };
        let existing_attempt = self.workers.attempt(live_attempts.first);
        let is_healthy_replica = self.services.contains(task.job) && self.is_healthy_attempt(live_attempts.first);
        let is_redundant = live_attempts.second.is_some()
            || existing_attempt.worker == worker
            || self.is_stopping()
            || is_healthy_replica;
        // Even a task that forbids overlap can have two attempts to adopt: the journal may have lost the outcome of the
        // first, although a second attempt followed it.
        !is_redundant && (self.jobs.allows_overlap(task) || existing_attempt.has_exited)
    }

    /// Makes an adopted attempt a live attempt of its task.
    fn add_live_attempt(&mut self, attempt: AttemptId) {
        let AssignedAttempt { task, worker, has_exited, .. } = *self.workers.attempt(attempt);
        let host = self.workers[&worker].host;
        // A previous manager has started tasks, so `min_workers` has already been reached.
        self.admission.start_round(/* has_enough_workers */ true);
        self.cancel_requeue(task);
        self.queue.remove(task);
        self.services.unsuspend(task);
        if !has_exited {
            self.clear_task_holds(task);
        }
        self.jobs.add_attempt(task, attempt);
        self.retries.record_adoption(task, host);
        self.effects.push(ManagerEffect::Record(ManagerRecord::AttemptAssigned { task, attempt, host }));
    }

    /// Returns the stop request, if any, that a running attempt missed while its host was disconnected.
    fn missed_stop_message(&self, task: TaskId, attempt: AttemptId) -> Option<ToAgent> {
        if self.services.contains(task.job) {
            (!self.services.is_running(task.job)).then_some(ToAgent::Retire { attempt })
        } else {
            self.is_stopping_running_tasks().then_some(ToAgent::Cancel { attempt })
        }
    }

    /// Journals the start times of short tasks that started since the previous tick and are still running. For
    /// efficiency, these are not journaled when the tasks start.
    pub(super) fn save_deferred_starts(&mut self) {
        for (attempt, started_at) in self.workers.started_since_tick() {
            if self.jobs[self.workers.attempt(attempt).task.job].durations.are_short() {
                let state = SavedState::Running { attempt, elapsed: self.now.since(started_at) };
                self.effects.push(ManagerEffect::Record(ManagerRecord::Saved(state)));
            }
        }
    }
}
