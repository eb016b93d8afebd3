//! Attempts that are to begin. Some begin only when the manager has been told.

use std::collections::VecDeque;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::Part;

use crate::files::Staged;

/// An attempt that is to begin.
pub(super) struct Start {
    pub(super) attempt: AttemptId,
    pub(super) task: TaskId,
    pub(super) tried: u32,
    pub(super) part: Part,
    /// Files that it was given.
    pub(super) staged: Staged,
    /// True if it waits for its slot, and tells when it has got it.
    pub(super) waits: bool,
}

impl Start {
    /// Returns true if the attempt may take the agent down. The manager then has to know before that it has begun, to count the
    /// loss. A command is a process of its own, but that is no comfort if it was tried before.
    fn may_take_agent_down(&self) -> bool {
        !self.is_command() || self.tried > 1
    }

    pub(super) fn is_command(&self) -> bool {
        matches!(self.part, Part::Command(_))
    }
}

/// All attempts that are to begin, in order.
#[derive(Default)]
pub(super) struct Starts {
    /// Attempts whose announcement hasn't left yet. The first `leaving` of them are in the write under way.
    unannounced: VecDeque<Start>,
    leaving: usize,
    /// True if attempts were unannounced at the last tick, and no write has completed since.
    is_stalled: bool,
    /// Attempts that begin now.
    ready: VecDeque<Start>,
}

impl Starts {
    pub(super) fn add(&mut self, start: Start) {
        let queue = if start.may_take_agent_down() { &mut self.unannounced } else { &mut self.ready };
        queue.push_back(start);
    }

    /// Returns true if an attempt waits until the manager has been told.
    pub(super) fn has_unannounced(&self) -> bool {
        !self.unannounced.is_empty()
    }

    /// Notes that the announcements of all waiting attempts are being written.
    pub(super) fn leave(&mut self) {
        self.leaving = self.unannounced.len();
    }

    /// Notes that these announcements have been written, so that their attempts can begin.
    pub(super) fn have_left(&mut self) {
        self.ready.extend(self.unannounced.drain(..std::mem::take(&mut self.leaving)));
        self.is_stalled = false;
    }

    /// Starts attempts unannounced if there is no connection or it has stalled for a whole tick: that is no reason to be idle.
    pub(super) fn tick(&mut self, is_connected: bool) {
        if self.is_stalled || !is_connected {
            self.leave();
            self.have_left();
        }
        self.is_stalled = self.has_unannounced();
    }

    pub(super) fn next(&mut self) -> Option<Start> {
        self.ready.pop_front()
    }

    /// Withdraws a command. True: it hadn't begun, and never will.
    pub(super) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        let is_it = |start: &Start| start.attempt == attempt && start.is_command();
        if let Some(place) = self.ready.iter().position(is_it) {
            self.ready.remove(place);
            return true;
        }
        let Some(place) = self.unannounced.iter().position(is_it) else { return false };
        self.unannounced.remove(place);
        self.leaving -= usize::from(place < self.leaving);
        true
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    fn start(number: u32, tried: u32, is_command: bool) -> Start {
        let attempt = AttemptId { epoch: Epoch(1), number };
        let task = TaskId { job: JobId(0), index: number };
        let part = if is_command { Part::Command(Box::default()) } else { Part::OfJob };
        Start { attempt, task, tried, part, staged: Staged::default(), waits: false }
    }

    fn begun(starts: &mut Starts) -> Vec<u32> {
        std::iter::from_fn(|| starts.next()).map(|start| start.attempt.number).collect()
    }

    #[test]
    fn a_tick_skips_the_announcement_only_if_the_connection_is_stalled_or_gone() {
        let mut starts = Starts::default();
        starts.add(start(1, 1, false));
        starts.tick(true);
        assert!(starts.next().is_none());
        starts.tick(true);
        assert!(starts.next().is_some());
        starts.add(start(2, 1, false));
        starts.tick(false);
        assert!(starts.next().is_some());
    }

    #[test]
    fn what_may_take_the_agent_down_begins_when_the_manager_knows() {
        let mut starts = Starts::default();
        for start in [start(1, 1, true), start(2, 2, true), start(3, 1, false)] {
            starts.add(start);
        }
        assert_eq!(begun(&mut starts), [1]);
        starts.leave();
        starts.add(start(4, 1, false));
        starts.have_left();
        assert_eq!(begun(&mut starts), [2, 3]);
        assert!(starts.has_unannounced());
    }

    #[test]
    fn a_command_that_has_not_begun_is_withdrawn_wherever_it_waits() {
        let mut starts = Starts::default();
        for start in [start(1, 1, true), start(2, 2, true), start(3, 2, true), start(4, 1, false)] {
            starts.add(start);
        }
        starts.leave();
        let mut withdrawn = |number| starts.withdraw(AttemptId { epoch: Epoch(1), number });
        assert_eq!([1, 2, 4, 5].map(&mut withdrawn), [true, true, false, false]);
        starts.have_left();
        assert_eq!(begun(&mut starts), [3, 4]);
    }
}
