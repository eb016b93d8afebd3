//! Handles the loss of workers and of their attempts.
//!
//! Unless an agent is known to have crashed, it may have stored the results of its attempts. These stay *lost attempts*
//! until the next agent on the host offers them for adoption, or until their tasks start again.
//!
//! A *crash* counts toward a task's crash limit and a host's quarantine. A loss that the manager's own absence explains
//! is no crash.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_proto::failure::FailureReason;
use titan_proto::id::{AttemptId, TaskId};

use super::Manager;
use super::services::OUTPUTS_LOST_REASON;
use crate::effect::{EndCause, ManagerEffect, ManagerReport, WasteReason};
use crate::event::{HostId, WorkerId};
use crate::saved_state::AttemptInfo;
use crate::state::fencing::AwaitedAgent;
use crate::state::hosts::HostAvailability;
use crate::state::lost_attempts::LostAttempt;
use crate::worker::{AssignedAttempt, AttemptPhase, Worker};

/// Number of lost attempts after which a task avoids the host of its latest loss, if another host is available.
const AVOID_HOST_AFTER_LOSSES: u32 = 2;

const AGENT_LOST_REASON: &str = "the agent was lost";

/// How a worker was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerLoss {
    /// The agent and its attempts have exited, and left no results.
    Dead,
    /// The agent has stopped its attempts and exited. Its successor is about to offer their results.
    Replaced,
    /// The session has ended. The attempts may run until the lease expires.
    Disconnected,
    /// Like [`Self::Disconnected`], because nothing was received. It may be the manager that is cut off.
    TimedOut,
}

impl WorkerLoss {
    fn may_be_running(self) -> bool {
        matches!(self, Self::Disconnected | Self::TimedOut)
    }
}

/// What happens to a task that has lost an attempt.
#[derive(Debug)]
enum LossResponse {
    /// The task waits until the attempt is known to have stopped, or until its result is offered.
    Hold,
    Reschedule,
    Fail(String),
}

impl Manager {
    /// Handles the loss of a worker's session. `is_dead` is true if all of the worker's attempts are known to have
    /// exited.
    ///
    /// May be called a second time for the same worker, once it is confirmed dead.
    pub(super) fn on_session_lost(&mut self, worker: WorkerId, is_dead: bool) {
        self.lose_worker(worker, if is_dead { WorkerLoss::Dead } else { WorkerLoss::Disconnected });
    }

    pub(super) fn lose_worker(&mut self, worker: WorkerId, loss: WorkerLoss) {
        let Some(lost_worker) = self.remove_lost_worker(worker, loss) else {
            if loss == WorkerLoss::Dead {
                self.release_hold(AwaitedAgent::Lost(worker));
            }
            return;
        };
        let host = lost_worker.host;
        self.hosts.set_state(host, HostAvailability::Starting);
        self.hosts.wait_for(host, lost_worker.last_seen);
        // Neither the end of a time-limited allocation nor an announced exit is the host's fault.
        let was_expected = self.expired_allocation(&lost_worker).is_some() || lost_worker.is_exiting;
        if !was_expected && !self.may_be_managers_fault(loss, |_| true) {
            self.record_host_fault(host, AGENT_LOST_REASON);
        }
    }

    /// Returns true if the manager's absence can explain a loss. A timeout shows that the host is at fault only if the
    /// manager is in contact with another worker for which `is_alternative` holds.
    fn may_be_managers_fault(&self, loss: WorkerLoss, is_alternative: impl Fn(&Worker) -> bool) -> bool {
        let is_responding = |worker: &Worker| self.now.since(worker.last_seen) < self.config.unhealthy_after;
        match loss {
            WorkerLoss::Dead | WorkerLoss::Disconnected => false,
            WorkerLoss::Replaced => true,
            WorkerLoss::TimedOut => {
                self.is_in_outage()
                    || !self.workers.values().any(|worker| is_responding(worker) && is_alternative(worker))
            }
        }
    }

    /// Removes a worker and reschedules its tasks. A task is held back if its result is about to be offered, or if its
    /// attempts must not overlap and the lease has not expired.
    pub(super) fn remove_lost_worker(&mut self, worker: WorkerId, loss: WorkerLoss) -> Option<Worker> {
        let lost_worker = self.workers.remove(worker)?;
        let host = lost_worker.host;
        let lease_expires_at = lost_worker.last_seen + self.lease(host);
        self.hosts.record_capacity(host, lost_worker.capacity.clone());
        self.queue.request_schedulability_check();
        let mut requeued_count = 0;
        let mut tasks_to_hold = BTreeSet::new();
        for &attempt in &lost_worker.attempts {
            let assignment @ AssignedAttempt { task, phase, .. } = *self.workers.attempt(attempt);
            let exceeded_limit = self.exceeded_time_limit(&lost_worker, &assignment);
            let needs_response = self.on_attempt_lost(attempt, host, loss);
            if needs_response {
                if exceeded_limit.is_some() {
                    self.retries.record_allocation_expiry(task);
                }
                let is_recoverable = self.lost_attempts.contains(task, attempt, host);
                match self.loss_response(task, loss, is_recoverable, exceeded_limit) {
                    LossResponse::Hold => {
                        tasks_to_hold.insert(task);
                    }
                    LossResponse::Reschedule => {
                        self.reschedule(task);
                        requeued_count += 1;
                    }
                    LossResponse::Fail(reason) => self.fail_task(task, reason.into(), None),
                }
            }
            if phase == AttemptPhase::Running {
                self.save_retry_state(task);
            }
            if loss.may_be_running() {
                self.record_lease_if_failed(task, host, lease_expires_at);
                self.leases.record_unconfirmed(host, lease_expires_at);
            }
        }
        self.effects.push(ManagerEffect::Report(ManagerReport::WorkerLost { host, requeued_count }));
        if loss.may_be_running() {
            self.hold_tasks(AwaitedAgent::Lost(worker), host, tasks_to_hold, lease_expires_at.since(self.now));
        } else {
            // Should the host fail just now, a task with side effects is worth the same wait as under a lease.
            let (repeatable, others) = tasks_to_hold.into_iter().partition(|task| self.jobs.allows_overlap(*task));
            self.hold_until_reconnected(host, repeatable, Duration::ZERO);
            self.hold_tasks(AwaitedAgent::Orphaned(host), host, others, self.config.lease);
        }
        if self.lost_attempts.expects_hosts_back(self.now) {
            let tasks = self.lost_attempts.take_cut_off_on(host);
            self.hold_for_returning_host(host, tasks, Duration::ZERO);
        }
        Some(lost_worker)
    }

    /// Decides what happens to a task. `exceeded_limit` is the time limit of the allocation that its attempt outlasted.
    fn loss_response(
        &self,
        task: TaskId,
        loss: WorkerLoss,
        is_recoverable: bool,
        exceeded_limit: Option<String>,
    ) -> LossResponse {
        let has_expired_too_often = self.retries.has_expired_too_often(task) && self.jobs.is_pending(task);
        if has_expired_too_often && let Some(limit) = exceeded_limit {
            return LossResponse::Fail(format!("the task takes longer than the allocation allows ({limit})"));
        }
        let could_overlap = loss.may_be_running() && self.must_hold(task);
        let expects_result = loss == WorkerLoss::Replaced && is_recoverable && !self.is_stopping();
        if could_overlap || expects_result { LossResponse::Hold } else { LossResponse::Reschedule }
    }

    /// Removes an attempt that was lost with its worker.
    ///
    /// Returns false if the loss fails or suspends the task, or if the attempt was already cancelled and the task was
    /// not waiting for it to stop.
    fn on_attempt_lost(&mut self, attempt: AttemptId, host: HostId, loss: WorkerLoss) -> bool {
        let assignment @ AssignedAttempt { task, phase, has_exited, .. } = self.release_attempt(attempt);
        let reason = if self.is_stopping_running_tasks() { WasteReason::Stopped } else { WasteReason::Lost };
        self.report_end(attempt, &assignment, host, None, EndCause::Wasted(reason));
        if !phase.is_live() {
            self.discard_unrecoverable_attempt(attempt, loss);
            return self.fencing.remove_stopping_attempt(task, attempt);
        }
        self.jobs.remove_attempt(task, attempt);
        let was_running = phase == AttemptPhase::Running;
        let may_be_managers_fault = self.may_be_managers_fault(loss, |worker| self.cluster().can_run(task, worker));
        let is_recoverable =
            loss != WorkerLoss::Dead && self.jobs.is_pending(task) && !self.services.contains(task.job);
        if is_recoverable {
            if loss == WorkerLoss::TimedOut && may_be_managers_fault {
                self.lost_attempts.record_cut_off(host, [task]);
            }
            let previous =
                self.lost_attempts.insert(task, LostAttempt { attempt, host, was_running, may_be_managers_fault });
            self.effects.extend(previous.map(|LostAttempt { attempt, .. }| ManagerEffect::DiscardResult { attempt }));
        } else {
            self.discard_unrecoverable_attempt(attempt, loss);
        }
        if was_running || has_exited {
            self.record_unknown_effects(task);
        }
        self.count_loss(task, host, was_running && !may_be_managers_fault);
        let Some(reason) = self.fatal_loss_reason(task) else { return true };
        self.fail_or_suspend(task, reason);
        false
    }

    fn discard_unrecoverable_attempt(&mut self, attempt: AttemptId, loss: WorkerLoss) {
        if !loss.may_be_running() {
            self.record_attempt_dropped(attempt);
        }
        self.effects.push(ManagerEffect::DiscardResult { attempt });
    }

    /// Counts the loss of an attempt if it `is_crash`.
    fn count_loss(&mut self, task: TaskId, host: HostId, is_crash: bool) {
        self.jobs[task].losses += u32::from(is_crash);
        // A single loss may be a network problem, so only repeated losses move the task to another host.
        if self.jobs[task].losses >= AVOID_HOST_AFTER_LOSSES {
            self.retries.avoid_host(task, host);
        }
    }

    /// Returns why a task that has just lost an attempt must not run again, if so.
    fn fatal_loss_reason(&self, task: TaskId) -> Option<FailureReason> {
        if !self.jobs.is_pending(task) {
            return None;
        }
        // A replica of a retired service does not restart, so any output files that it had yet to send are lost.
        if self.services.is_retired(task.job) && self.jobs[task.job].spec.commits_outputs {
            return Some(OUTPUTS_LOST_REASON.into());
        }
        let losses = self.jobs[task].losses;
        let noun = if losses == 1 { "attempt" } else { "attempts" };
        (losses >= self.config.crash_limit).then(|| format!("the task lost its agent on {losses} {noun}").into())
    }

    /// Fails a task, unless it is a replica that a rolling update may still replace.
    pub(super) fn fail_or_suspend(&mut self, task: TaskId, reason: FailureReason) {
        let is_suspended = self.try_suspend_replica(task, &reason);
        if !is_suspended {
            self.services.record_permanent_failure(task, &reason);
            self.fail_task(task, reason, None);
        }
    }

    /// Gives up the lost attempts that a host has not offered. An agent that exits in an orderly way stores all of its
    /// running attempts, so these have crashed.
    pub(super) fn give_up_lost_attempts(&mut self, host: HostId) {
        let mut has_crashed = false;
        for (task, LostAttempt { attempt, was_running, may_be_managers_fault, .. }) in
            self.lost_attempts.take_on_host(host)
        {
            self.record_attempt_dropped(attempt);
            self.effects.push(ManagerEffect::DiscardResult { attempt });
            if was_running && may_be_managers_fault && self.jobs.is_pending(task) {
                has_crashed = true;
                let was_queued = self.queue.contains(task);
                self.queue.remove(task);
                self.count_loss(task, host, /* is_crash */ true);
                if let Some(reason) = self.fatal_loss_reason(task) {
                    self.fail_or_suspend(task, reason);
                } else if was_queued {
                    self.enqueue_or_delay(task);
                }
                self.save_retry_state(task);
            }
        }
        if has_crashed {
            self.record_host_fault(host, AGENT_LOST_REASON);
        }
    }

    /// Discards a task's lost attempt, if it has one, because its result is no longer needed.
    pub(super) fn discard_lost_attempt(&mut self, task: TaskId) {
        let lost_attempt = self.lost_attempts.remove(task);
        self.effects.extend(lost_attempt.map(|LostAttempt { attempt, .. }| ManagerEffect::DiscardResult { attempt }));
    }

    /// Records that an attempt has started, and will not report an outcome. The user is warned if its task may have
    /// side effects and starts again.
    pub(super) fn record_unknown_effects(&mut self, task: TaskId) {
        if !self.jobs.allows_overlap(task) && !self.services.contains(task.job) {
            self.lost_attempts.record_unknown_effects(task);
        }
    }

    /// Stops placing tasks on a worker whose agent has received a termination signal.
    pub(super) fn on_agent_draining(&mut self, worker: WorkerId) {
        self.workers.mark_exiting(worker);
        self.workers.recall(self.workers[&worker].attempts.clone(), &mut self.effects);
    }

    /// Handles an attempt that a draining agent has stopped. It counts as a crash, because a task can send the signal.
    pub(super) fn on_attempt_drained(&mut self, AttemptInfo { task, attempt, host, .. }: AttemptInfo, has_run: bool) {
        self.effects.push(ManagerEffect::DiscardResult { attempt });
        self.record_attempt_dropped(attempt);
        self.jobs.remove_attempt(task, attempt);
        if has_run {
            self.record_unknown_effects(task);
        }
        self.count_loss(task, host, has_run);
        if let Some(reason) = self.fatal_loss_reason(task) {
            self.fail_or_suspend(task, reason);
        } else {
            self.reschedule(task);
            self.save_retry_state(task);
        }
    }
}
