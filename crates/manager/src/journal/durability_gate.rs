//! Delays the manager's effects until the journal records before them are durable, so that a crash cannot undo anything
//! that was already visible.
//!
//! Messages that start or cancel attempts bypass the gate, because losing their records in a crash is harmless. The
//! gate can be configured to hold start messages too. A message that stops such an attempt then queues behind its start
//! message.

use std::collections::{BTreeSet, VecDeque};

use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::ToAgent;

use crate::effect::ManagerEffect;

/// A FIFO queue of effects that wait for the journal to become durable.
#[derive(Debug, Default)]
pub struct DurabilityGate {
    /// Each effect, with the journal position that must be durable before it is released.
    queue: VecDeque<(u64, ManagerEffect)>,
    durable_bytes: u64,
    /// Whether start messages are held too. This ensures that a manager that takes over knows about every attempt.
    holds_starts: bool,
    /// Attempts whose start messages are queued.
    held_starts: BTreeSet<AttemptId>,
}

impl DurabilityGate {
    /// Creates a gate for a journal that is durable up to `durable_bytes`.
    pub fn new(durable_bytes: u64) -> Self {
        Self { durable_bytes, ..Self::default() }
    }

    /// Makes the gate hold start messages too.
    #[must_use]
    pub fn holding_starts(self) -> Self {
        Self { holds_starts: true, ..self }
    }

    /// Submits an effect that depends on the journal up to `position`. Returns the effect if it may be performed
    /// immediately, and queues it otherwise.
    pub fn submit(&mut self, position: u64, effect: ManagerEffect) -> Option<ManagerEffect> {
        if self.bypasses_gate(&effect) || (self.queue.is_empty() && position <= self.durable_bytes) {
            return Some(effect);
        }
        if let ManagerEffect::Start { attempt, .. } = effect {
            self.held_starts.insert(attempt);
        }
        self.queue.push_back((position, effect));
        None
    }

    /// Records that the journal is durable up to `durable_bytes`.
    pub fn mark_durable(&mut self, durable_bytes: u64) {
        self.durable_bytes = self.durable_bytes.max(durable_bytes);
    }

    /// Removes and returns the next effect if its records are durable.
    pub fn pop_ready(&mut self) -> Option<ManagerEffect> {
        let durable_bytes = self.durable_bytes;
        let (_, effect) = self.queue.pop_front_if(|(position, _)| *position <= durable_bytes)?;
        if let ManagerEffect::Start { attempt, .. } = &effect {
            self.held_starts.remove(attempt);
        }
        Some(effect)
    }

    /// Returns the attempts of a job whose start messages are queued.
    pub fn held_starts(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        self.queue.iter().filter_map(move |(_, effect)| match effect {
            ManagerEffect::Start { attempt, task, .. } if task.job == job => Some(*attempt),
            _ => None,
        })
    }

    /// Returns true if no effects are queued.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn bypasses_gate(&self, effect: &ManagerEffect) -> bool {
        match effect {
            // `AcceptResult` stores a result, which must happen before the record of its acceptance becomes durable.
            ManagerEffect::AcceptResult { .. } | ManagerEffect::CloseSession { .. } => true,
            ManagerEffect::Record(_) | ManagerEffect::AttemptEnded(_) => true,
            ManagerEffect::Start { .. } => !self.holds_starts,
            // If one of these overtook the start message, the agent would ignore it and then run the attempt.
            ManagerEffect::Send { message: ToAgent::Cancel { attempt } | ToAgent::Recall { attempt }, .. } => {
                !self.held_starts.contains(attempt)
            }
            // `Retire` asks a service replica to exit. The next manager must find the reason in the journal, or it
            // would discard the replica's outputs and restart it.
            ManagerEffect::Send { message: ToAgent::Retire { .. }, .. } => false,
            // The next manager must know of every lease, or it could rerun a task that is still running.
            ManagerEffect::Send { message: ToAgent::SetLease { .. }, .. } => false,
            // An acknowledgment must wait, because the agent then deletes its copy of the result.
            ManagerEffect::Send { message, .. } => !matches!(message, ToAgent::Acknowledge { .. }),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, TaskId};

    use super::*;
    use crate::event::WorkerId;

    const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };
    const TASK: TaskId = TaskId { job: JobId(0), index: 0 };

    fn send(message: ToAgent) -> ManagerEffect {
        ManagerEffect::Send { worker: WorkerId(1), message }
    }

    #[test]
    fn acknowledgment_waits_for_sync_but_recall_does_not() {
        let mut gate = DurabilityGate::new(3);
        let acknowledge = || send(ToAgent::Acknowledge { attempt: ATTEMPT });
        assert_eq!(gate.submit(3, acknowledge()), Some(acknowledge()));
        assert_eq!(gate.submit(4, acknowledge()), None);
        let recall = || send(ToAgent::Recall { attempt: ATTEMPT });
        assert_eq!(gate.submit(4, recall()), Some(recall()));
        assert_eq!(gate.pop_ready(), None);
        gate.mark_durable(4);
        assert_eq!(gate.pop_ready(), Some(acknowledge()));
        assert!(gate.is_empty());
    }

    #[test]
    fn retire_message_waits_for_sync() {
        assert_eq!(DurabilityGate::new(0).submit(1, send(ToAgent::Retire { attempt: ATTEMPT })), None);
    }

    #[test]
    fn cancel_and_recall_queue_behind_held_start() {
        let start = || ManagerEffect::Start { worker: WorkerId(1), attempt: ATTEMPT, task: TASK, attempt_count: 1 };
        let cancel = || send(ToAgent::Cancel { attempt: ATTEMPT });
        let recall = || send(ToAgent::Recall { attempt: ATTEMPT });
        assert_eq!(DurabilityGate::new(0).submit(1, start()), Some(start()), "starts are not held by default");
        let mut gate = DurabilityGate::new(0).holding_starts();
        assert_eq!([gate.submit(1, start()), gate.submit(1, recall()), gate.submit(1, cancel())], [None, None, None]);
        gate.mark_durable(1);
        assert_eq!(
            [gate.pop_ready(), gate.pop_ready(), gate.pop_ready()],
            [Some(start()), Some(recall()), Some(cancel())]
        );
        assert_eq!(gate.submit(2, cancel()), Some(cancel()));
    }

    #[test]
    fn held_start_is_listed_until_released() {
        let mut gate = DurabilityGate::new(0).holding_starts();
        gate.submit(1, ManagerEffect::Start { worker: WorkerId(1), attempt: ATTEMPT, task: TASK, attempt_count: 1 });
        assert_eq!(gate.held_starts(TASK.job).collect::<Vec<_>>(), [ATTEMPT]);
        assert_eq!(gate.held_starts(JobId(1)).count(), 0);
        gate.mark_durable(1);
        assert!(gate.pop_ready().is_some());
        assert_eq!(gate.held_starts(TASK.job).count(), 0);
    }

    #[test]
    fn later_effects_never_overtake_queued_ones() {
        let mut gate = DurabilityGate::new(0);
        let commit = ManagerEffect::Commit { task: TASK };
        let discard = ManagerEffect::DiscardResult { attempt: ATTEMPT };
        assert_eq!(gate.submit(1, commit.clone()), None);
        assert_eq!(gate.submit(0, discard.clone()), None);
        gate.mark_durable(1);
        assert_eq!([gate.pop_ready(), gate.pop_ready(), gate.pop_ready()], [Some(commit), Some(discard), None]);
    }
}
