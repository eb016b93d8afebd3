//! Holds effects back, in order, until the records before them are durable, so that nobody sees what a crash could
//! undo. Starts of attempts and messages that cancel them pass immediately, since losing them in a crash is
//! harmless. Where starts are held, the messages that stop them queue behind them.

use std::collections::VecDeque;

use titan_collections::SortedSet;
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::ToAgent;

use crate::effect::Effect;

/// Queue of effects that wait. The driver and the simulator both put theirs through one.
#[derive(Debug, Default)]
pub struct Gate {
    /// Each effect, with the length of the journal that has to be on the disk first.
    waiting: VecDeque<(u64, Effect)>,
    durable: u64,
    /// True if starts wait too, because another manager may follow that has to know of each.
    holds_starts: bool,
    /// Attempts whose starts wait.
    held: SortedSet<AttemptId>,
}

impl Gate {
    /// Makes a gate for a journal whose first `durable` bytes are on the disk.
    pub fn new(durable: u64) -> Self {
        Self { durable, ..Self::default() }
    }

    /// Lets starts wait too.
    #[must_use]
    pub fn holding_starts(self) -> Self {
        Self { holds_starts: true, ..self }
    }

    /// Takes an effect that comes after the first `written` bytes of the journal. Returns it if it may be carried out
    /// at once; otherwise it waits.
    pub fn pass(&mut self, written: u64, effect: Effect) -> Option<Effect> {
        if self.is_urgent(&effect) || (self.waiting.is_empty() && written <= self.durable) {
            return Some(effect);
        }
        if let Effect::Send { message: ToAgent::Start { attempt, .. }, .. } = effect {
            self.held.insert(attempt);
        }
        self.waiting.push_back((written, effect));
        None
    }

    /// Notes that the first `written` bytes of the journal are on the disk.
    pub fn note_durable(&mut self, written: u64) {
        self.durable = self.durable.max(written);
    }

    /// Returns the next effect that has waited long enough.
    pub fn next_due(&mut self) -> Option<Effect> {
        let durable = self.durable;
        let (_, effect) = self.waiting.pop_front_if(|(written, _)| *written <= durable)?;
        if let Effect::Send { message: ToAgent::Start { attempt, .. }, .. } = &effect {
            self.held.remove(attempt);
        }
        Some(effect)
    }

    /// Returns the attempts of a job whose starts wait.
    pub fn held_starts(&self, job: JobId) -> impl Iterator<Item = AttemptId> {
        self.waiting.iter().filter_map(move |(_, effect)| match effect {
            Effect::Send { message: ToAgent::Start { attempt, task, .. }, .. } if task.job == job => Some(*attempt),
            _ => None,
        })
    }

    /// Returns true if nothing waits.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn is_urgent(&self, effect: &Effect) -> bool {
        match effect {
            // A kept result has to be there before the record that says so is synced.
            Effect::Keep { .. } | Effect::Record(_) | Effect::EndSession { .. } => true,
            Effect::Send { message: ToAgent::Start { .. }, .. } => !self.holds_starts,
            // An agent that doesn't know the attempt yet would ignore this, and run it.
            Effect::Send { message: ToAgent::Cancel { attempt } | ToAgent::Recall { attempt }, .. } => {
                !self.held.contains(attempt)
            }
            // The next manager must know why a replica has exited, or it would discard its outputs and restart it.
            Effect::Send { message: ToAgent::Retire { .. }, .. } => false,
            Effect::Send { message, .. } => !matches!(message, ToAgent::Acknowledge { .. }),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, TaskId};
    use titan_proto::message::Part;

    use super::*;
    use crate::event::WorkerId;

    const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };
    const TASK: TaskId = TaskId { job: JobId(0), index: 0 };

    fn send(message: ToAgent) -> Effect {
        Effect::Send { worker: WorkerId(1), message }
    }

    #[test]
    fn an_acknowledgement_waits_for_the_disk_and_a_start_does_not() {
        let mut gate = Gate::new(3);
        let acknowledge = || send(ToAgent::Acknowledge { attempt: ATTEMPT });
        assert_eq!(gate.pass(3, acknowledge()), Some(acknowledge()));
        assert_eq!(gate.pass(4, acknowledge()), None);
        let recall = || send(ToAgent::Recall { attempt: ATTEMPT });
        assert_eq!(gate.pass(4, recall()), Some(recall()));
        assert_eq!(gate.next_due(), None);
        gate.note_durable(4);
        assert_eq!(gate.next_due(), Some(acknowledge()));
        assert!(gate.is_empty());
    }

    #[test]
    fn a_replica_is_retired_only_when_the_reason_is_durable() {
        assert_eq!(Gate::new(0).pass(1, send(ToAgent::Retire { attempt: ATTEMPT })), None);
    }

    #[test]
    fn what_stops_an_attempt_waits_behind_its_start() {
        let start = || send(ToAgent::Start { attempt: ATTEMPT, task: TASK, tried: 1, part: Part::OfJob });
        let cancel = || send(ToAgent::Cancel { attempt: ATTEMPT });
        let recall = || send(ToAgent::Recall { attempt: ATTEMPT });
        assert_eq!(Gate::new(0).pass(1, start()), Some(start()), "one manager after the other has the same disk");
        let mut gate = Gate::new(0).holding_starts();
        assert_eq!([gate.pass(1, start()), gate.pass(1, recall()), gate.pass(1, cancel())], [None, None, None]);
        gate.note_durable(1);
        assert_eq!(
            [gate.next_due(), gate.next_due(), gate.next_due()],
            [Some(start()), Some(recall()), Some(cancel())]
        );
        assert_eq!(gate.pass(2, cancel()), Some(cancel()));
    }

    #[test]
    fn a_held_start_is_listed_under_its_job_until_it_is_released() {
        let mut gate = Gate::new(0).holding_starts();
        gate.pass(1, send(ToAgent::Start { attempt: ATTEMPT, task: TASK, tried: 1, part: Part::OfJob }));
        assert_eq!(gate.held_starts(TASK.job).collect::<Vec<_>>(), [ATTEMPT]);
        assert_eq!(gate.held_starts(JobId(1)).count(), 0);
        gate.note_durable(1);
        assert!(gate.next_due().is_some());
        assert_eq!(gate.held_starts(TASK.job).count(), 0);
    }

    #[test]
    fn what_waits_goes_in_order_even_when_what_follows_needs_nothing() {
        let mut gate = Gate::new(0);
        let commit = Effect::Commit { task: TASK };
        let discard = Effect::Discard { attempt: ATTEMPT };
        assert_eq!(gate.pass(1, commit.clone()), None);
        assert_eq!(gate.pass(0, discard.clone()), None);
        gate.note_durable(1);
        assert_eq!([gate.next_due(), gate.next_due(), gate.next_due()], [Some(commit), Some(discard), None]);
    }
}
