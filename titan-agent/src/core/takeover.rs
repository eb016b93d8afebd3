//! The takeover by a new manager, which adopts or forgets each attempt.

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{HeldAttemptState, ToManager};

use super::exit::OutcomeOrigin;
use super::{Agent, AgentEffect, QueuedAttempt};

impl Agent {
    /// Resets the state for a new manager.
    ///
    /// Attempts that have not started are dropped, because the new manager will schedule them again.
    pub(super) fn on_taken_over(&mut self, effects: &mut Vec<AgentEffect>) {
        self.defined_jobs.clear();
        // The new manager has no use for an attempt that the previous one cancelled. Such an attempt has no result, so
        // `unacknowledged_bytes` stays the same.
        self.unacknowledged
            .retain(|_, finished| !(finished.was_stopped() && finished.origin == OutcomeOrigin::StopRequest));
        for QueuedAttempt { attempt, .. } in std::mem::take(&mut self.queue) {
            self.release_inputs(attempt, effects);
        }
        // Commands that await a slot or GPUs may start at any moment, so try to withdraw them. The reply to each
        // withdrawal reveals whether the command has started.
        let unstarted = self.awaiting_slot.keys().chain(&self.awaiting_gpus);
        effects.extend(unstarted.map(|attempt| AgentEffect::Withdraw { attempt: *attempt }));
    }

    /// Returns the attempts that a new manager can adopt, with their tasks and states.
    pub fn held_attempts(&self) -> Vec<(AttemptId, TaskId, HeldAttemptState)> {
        let running_attempts = self.running.iter().map(|(attempt, running)| {
            let state =
                if self.stopping.contains(attempt) { HeldAttemptState::Stopping } else { HeldAttemptState::Running };
            (*attempt, running.task, state)
        });
        let finished_attempts =
            self.unacknowledged.iter().map(|(attempt, finished)| (*attempt, finished.task, HeldAttemptState::Finished));
        running_attempts.chain(finished_attempts).collect()
    }

    pub(super) fn on_adopt(&mut self, attempt: AttemptId, received_bytes: u64, effects: &mut Vec<AgentEffect>) {
        // Undo an earlier `Forget`. The attempt is still being stopped, but its outcome will now be reported.
        self.forgotten.remove(&attempt);
        let notices = self.notices.get(&attempt).into_iter().flatten();
        effects.extend(notices.filter(|notice| requires_adoption(notice)).cloned().map(AgentEffect::Send));
        let finished = self.unacknowledged.get(&attempt);
        let (result, outcome) =
            finished.map(|finished| (finished.result.clone(), finished.outcome_message.clone())).unzip();
        effects.push(AgentEffect::ResendStream {
            attempt,
            received_bytes,
            result: result.unwrap_or_default(),
            outcome,
        });
        if let Some(endpoint) = self.ready_replicas.get(&attempt).cloned() {
            effects.push(AgentEffect::Send(ToManager::ReplicaReady { attempt, endpoint }));
        }
    }

    pub(super) fn on_forget(&mut self, attempt: AttemptId, effects: &mut Vec<AgentEffect>) {
        self.discard_outcome(attempt);
        if self.is_dispatched(attempt) {
            self.forgotten.insert(attempt);
            self.stop(attempt, effects);
        }
        effects.push(AgentEffect::DiscardStream { attempt });
    }

    /// Sends a new manager the notices that the previous one may have missed, except those that `on_adopt` sends later.
    pub(super) fn resend_notices(&mut self, effects: &mut Vec<AgentEffect>) {
        for (attempt, notices) in std::mem::take(&mut self.notices) {
            effects.extend(notices.iter().filter(|notice| !requires_adoption(notice)).cloned().map(AgentEffect::Send));
            if self.is_dispatched(attempt) || self.unacknowledged.contains_key(&attempt) {
                self.notices.insert(attempt, notices);
            }
        }
    }
}

/// Returns true for notices that a new manager would ignore until it has adopted their attempt.
fn requires_adoption(notice: &ToManager) -> bool {
    matches!(notice, ToManager::FilesRetained(_))
}
