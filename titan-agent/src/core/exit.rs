//! How the agent ends: its lease, draining after a termination signal, and the results that it leaves behind.

use std::time::Duration;

use bytes::Bytes;
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{AttemptOutcome, ToManager};
use titan_proto::time::Timestamp;

use super::{Agent, AgentEffect, AgentExitReason, AttemptCompletion, AttemptKind, FinishedAttempt, MAX_TICK_INTERVAL};

/// A draining agent stops waiting for a manager that acknowledges nothing for this long. Whatever has sent the signal
/// will soon kill the agent, and storing the results takes time too.
const DRAIN_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of a drain.
#[derive(Debug, Clone, Copy)]
pub(super) struct Drain {
    /// When the commands have been killed, if they have not exited by then.
    kill_at: Timestamp,
    /// When the drain started, or an attempt last finished.
    pub(super) progressed_at: Timestamp,
}

/// An attempt whose outcome no manager has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "self-explanatory fields are not documented")]
pub struct UnacknowledgedAttempt {
    pub attempt: AttemptId,
    pub task: TaskId,
    /// Empty for a command, whose output is streamed.
    pub kernel_result: Bytes,
    /// The [`ToManager::Finished`] message.
    pub outcome_message: ToManager,
    pub notices: Vec<ToManager>,
    /// Whether a manager needs the outcome. It does not if it has stopped the attempt itself.
    pub is_wanted: bool,
}

impl Agent {
    /// Returns the time of the last lease renewal and the lease duration.
    ///
    /// A duration of zero means that the lease does not expire while the agent is connected.
    pub fn lease(&self) -> (Timestamp, Duration) {
        (self.lease_renewed_at, self.configured_lease.max(self.granted_lease))
    }

    pub(super) fn has_lease_expired(&self, now: Timestamp) -> bool {
        let (renewed_at, duration) = self.lease();
        !duration.is_zero() && now.since(renewed_at) >= duration
    }

    pub(super) fn on_tick(&mut self, now: Timestamp, effects: &mut Vec<AgentEffect>) {
        let was_suspended = now.since(self.last_tick_at) > MAX_TICK_INTERVAL * 2;
        self.last_tick_at = now;
        // After a suspension, the messages that renew the lease may still be unread, so defer the lease check to the
        // next tick.
        if !was_suspended && self.has_lease_expired(now) {
            self.exit(AgentExitReason::LeaseExpired, effects);
        }
    }

    /// Starts a drain: all attempts are stopped, and the agent exits once the manager has their outcomes.
    pub(super) fn on_terminated(&mut self, now: Timestamp, effects: &mut Vec<AgentEffect>) {
        if self.drain.is_none() {
            self.drain = Some(Drain { kill_at: now + self.longest_kill_delay, progressed_at: now });
            // A manager that is taking over expects the list of attempts first, and is notified after its
            // configuration.
            effects.extend((self.slots > 0).then_some(AgentEffect::Send(ToManager::Draining)));
            effects.push(AgentEffect::InterruptCommands);
        }
    }

    /// Exits if a drain is complete, or if the manager no longer responds.
    pub(super) fn finish_drain_if_done(&mut self, now: Timestamp, effects: &mut Vec<AgentEffect>) {
        if self.has_exited {
            return;
        }
        let Some(Drain { kill_at, progressed_at }) = self.drain else { return };
        let has_commands = self.has_dispatched_commands();
        if !has_commands && self.unacknowledged.is_empty() {
            effects.push(AgentEffect::Send(ToManager::Drained));
            self.exit(AgentExitReason::Terminated, effects);
        } else {
            let waiting_since =
                progressed_at.max(self.lease_renewed_at).max(if has_commands { kill_at } else { progressed_at });
            if now.since(waiting_since) >= DRAIN_STALL_TIMEOUT {
                self.exit(AgentExitReason::Terminated, effects);
            }
        }
    }

    /// Returns true if a command or a replica has not reported its end. Kernel tasks end with the agent's process.
    pub fn has_dispatched_commands(&self) -> bool {
        let running_count =
            self.running_by_kind[AttemptKind::Command as usize] + self.running_by_kind[AttemptKind::Replica as usize];
        running_count + self.awaiting_slot.len() > 0
    }

    /// Returns the attempts that were passed to an executor and have not finished.
    pub fn dispatched_attempts(&self) -> Vec<AttemptId> {
        self.running.keys().chain(self.awaiting_slot.keys()).copied().collect()
    }

    /// Forgets an attempt that was withdrawn from its executor because the agent exits.
    pub fn forget_unstarted(&mut self, attempt: AttemptId) {
        if self.is_awaiting_start(attempt) {
            self.remove_dispatched(attempt);
        }
        // The manager may have been notified that the attempt has started, so it needs an outcome.
        self.on_finished(attempt, AttemptCompletion::Cancelled, &mut Vec::new());
    }

    /// Makes the agent exit without an effect, for a reason that only its caller knows.
    pub fn stop_scheduling(&mut self) {
        self.has_exited = true;
        self.queue.clear();
    }

    /// Adds an attempt that a previous agent has stored.
    pub fn restore(&mut self, stored: UnacknowledgedAttempt) {
        let UnacknowledgedAttempt { attempt, task, outcome_message, notices, .. } = stored;
        let finished = FinishedAttempt { task, result: Bytes::new(), outcome_message, origin: OutcomeOrigin::Stored };
        self.unacknowledged.insert(attempt, finished);
        self.notices.insert(attempt, notices);
    }

    /// Returns what an agent that has exited must store for the next one. Attempts that are still running count as
    /// stopped.
    ///
    /// If `is_orderly` is false, stopped attempts are omitted, so that the manager counts them as crashes.
    pub fn unacknowledged_attempts(&self, is_orderly: bool) -> Vec<UnacknowledgedAttempt> {
        let finished = self.unacknowledged.iter().filter(|(_, finished)| finished.origin != OutcomeOrigin::Stored);
        let finished = finished.map(|(attempt, finished)| (*attempt, finished.clone()));
        let running =
            self.running.iter().filter(|(attempt, _)| !self.forgotten.contains(attempt)).map(|(&attempt, running)| {
                let outcome_message =
                    ToManager::Finished { attempt, outcome: AttemptOutcome::Cancelled, process: None };
                let origin = self.outcome_origin(attempt);
                (attempt, FinishedAttempt { task: running.task, result: Bytes::new(), outcome_message, origin })
            });
        let to_unacknowledged = |(attempt, finished): (AttemptId, FinishedAttempt)| {
            // A stopped replica must count as lost, because it has not delivered its output files.
            let is_stop_wanted =
                is_orderly && finished.origin == OutcomeOrigin::Run && !self.service_jobs.contains(&finished.task.job);
            UnacknowledgedAttempt {
                attempt,
                task: finished.task,
                is_wanted: !finished.was_stopped() || is_stop_wanted,
                kernel_result: finished.result,
                outcome_message: finished.outcome_message,
                notices: self.notices.get(&attempt).cloned().unwrap_or_default(),
            }
        };
        finished.chain(running).map(to_unacknowledged).collect()
    }

    pub(super) fn outcome_origin(&self, attempt: AttemptId) -> OutcomeOrigin {
        if self.stopping.contains(&attempt) { OutcomeOrigin::StopRequest } else { OutcomeOrigin::Run }
    }
}

/// Where the outcome of a finished attempt comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutcomeOrigin {
    /// The attempt ended without a request from the manager.
    Run,
    /// The attempt ended after the manager had asked to stop it.
    StopRequest,
    /// A previous agent has stored the outcome.
    Stored,
}
