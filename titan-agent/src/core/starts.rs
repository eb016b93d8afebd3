//! Decides which attempts begin.

use std::collections::VecDeque;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Part, ToManager};
use titan_proto::time::Timestamp;

use super::{Agent, Effect, Kind, MAX_UNACKNOWLEDGED_BYTES, QUICK, Queued, Run, SHORT};

/// Most quick computations that are begun together for each slot.
pub(super) const TOGETHER: usize = 128;
/// Most quick computations that are begun together in all: if the agent goes down, the cause is one of them.
const MOST_TOGETHER: usize = 1_024;
/// Number of short commands that wait for each slot, so that it takes the next one by itself.
pub(super) const AHEAD: usize = 16;

impl Agent {
    pub(super) fn start_what_fits(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        // After a sleep longer than the lease nothing begins before the manager is heard again.
        if !self.lease.is_zero() && now.since(self.last_heard) >= self.lease {
            return;
        }
        let together = self.together();
        self.start_replicas(effects);
        while !self.exited && self.unacknowledged_bytes < MAX_UNACKNOWLEDGED_BYTES {
            let Some(next) = self.next_in_queue() else { return };
            // Commands that already wait for slots come first.
            let has_place = self.ahead.is_empty() && self.running() < self.places_for(&self.queue[next], together);
            if !has_place && !self.may_wait_for_slot(&self.queue[next]) {
                return;
            }
            let Some(Queued { attempt, task, tried, part, .. }) = self.queue.remove(next) else { return };
            if has_place {
                self.begin(attempt, task, kind_of(&part, tried), effects);
            } else {
                self.ahead.insert(attempt, task);
            }
            effects.push(Effect::Start { attempt, task, tried, part, waits: !has_place });
        }
    }

    /// Returns the position of the next attempt to start. It may overtake attempts that wait for their files, unless there is
    /// only one slot: users choose that to run tasks in order. Replicas take no slot, so they hold nothing back.
    fn next_in_queue(&self) -> Option<usize> {
        let holds_back = |queued: &Queued| self.slots == 1 && !self.services.contains(&queued.task.job);
        let next = self.queue.iter().position(|queued| !queued.waits || holds_back(queued))?;
        (!self.queue[next].waits).then_some(next)
    }

    /// Starts replicas of services, which wait for their files and for nothing else.
    fn start_replicas(&mut self, effects: &mut Vec<Effect>) {
        let is_due = |queued: &Queued| self.services.contains(&queued.task.job) && !queued.waits;
        if self.services.is_empty() || self.exited || !self.queue.iter().any(is_due) {
            return;
        }
        let (due, others): (VecDeque<_>, _) = std::mem::take(&mut self.queue).into_iter().partition(is_due);
        self.queue = others;
        for Queued { attempt, task, tried, part, .. } in due {
            self.begin(attempt, task, Kind::Replica, effects);
            effects.push(Effect::Start { attempt, task, tried, part, waits: false });
        }
    }

    pub(super) fn begin(&mut self, attempt: AttemptId, task: TaskId, kind: Kind, effects: &mut Vec<Effect>) {
        self.add_running(attempt, task, kind);
        effects.push(Effect::Send(ToManager::Started { attempt }));
    }

    pub(super) fn add_running(&mut self, attempt: AttemptId, task: TaskId, kind: Kind) {
        self.running.insert(attempt, Run { task, kind });
        self.kinds[kind as usize] += 1;
    }

    fn runs_only(&self, kind: Kind) -> bool {
        self.kinds[kind as usize] == self.running()
    }

    /// Returns true if an attempt is handed over before a slot is free for it. That is done with short commands when many of them
    /// wait and nothing else runs, so that a slot needn't be told of each.
    fn may_wait_for_slot(&self, next: &Queued) -> bool {
        let slots = self.room as usize;
        matches!(next.part, Part::Command(_))
            && next.tried <= 1
            && self.command < SHORT
            && self.ahead.len() < slots * AHEAD
            && self.runs_only(Kind::Command)
            && self.queue.len() >= slots * AHEAD
    }

    /// Returns how many quick computations may run together, once half of those begun before are over. The threads take one after
    /// the other, since telling of each alone would take longer than computing all of them. At most half of the queue is begun: the
    /// rest can still be asked back if the computations turn out to be slow.
    fn together(&self) -> usize {
        let most = (self.queue.len() / 2).min(self.room as usize * TOGETHER).min(MOST_TOGETHER);
        if self.compute < QUICK && self.running() <= most / 2 { most } else { 0 }
    }

    /// Returns the number of running attempts below which this one may begin: the slots, or more for quick computations.
    fn places_for(&self, next: &Queued, together: usize) -> usize {
        let is_free = kind_of(&next.part, next.tried) == Kind::Computation && self.runs_only(Kind::Computation);
        let slots = self.room as usize;
        if is_free { slots.max(together) } else { slots }
    }
}

fn kind_of(part: &Part, tried: u32) -> Kind {
    match part {
        Part::Command(_) => Kind::Command,
        Part::OfJob | Part::Run { .. } if tried > 1 => Kind::Suspect,
        Part::OfJob | Part::Run { .. } => Kind::Computation,
    }
}
