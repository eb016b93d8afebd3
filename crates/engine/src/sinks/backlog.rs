//! Counts the results that wait in the spool to be printed, and decides from them which tasks may start.
//!
//! The driver adds results and the sink thread removes them, so the count is right even while that thread is blocked.

use titan_collections::SortedMap;
use titan_manager::Backpressure;
use titan_proto::id::TaskId;

/// Limits on unprinted output. One result per slot may always wait, so that large results leave no slot idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogLimits {
    /// For output that waits only for the reader.
    pub due_bytes: u64,
    /// For output that waits for an earlier task.
    pub held_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Backlog {
    limits: BacklogLimits,
    due: Results,
    held: Results,
    /// Unprinted output of running attempts, with `--line-buffer`.
    pub(super) live_bytes: u64,
}

/// The sizes of non-empty results.
#[derive(Debug, Default)]
struct Results {
    sizes: SortedMap<TaskId, u64>,
    total_bytes: u64,
}

impl Results {
    fn add(&mut self, task: TaskId, bytes: u64) {
        if bytes > 0 {
            self.total_bytes = self.total_bytes + bytes - self.sizes.insert(task, bytes).unwrap_or(0);
        }
    }

    fn remove(&mut self, task: TaskId) -> u64 {
        let bytes = self.sizes.remove(&task).unwrap_or(0);
        self.total_bytes -= bytes;
        bytes
    }

    fn exceeds(&self, max_bytes: u64, slots: &dyn Fn() -> usize) -> bool {
        self.total_bytes > max_bytes && self.sizes.len() >= slots()
    }
}

impl Backlog {
    pub(super) fn new(limits: BacklogLimits) -> Self {
        Self { limits, due: Results::default(), held: Results::default(), live_bytes: 0 }
    }

    pub(super) fn lift_limits(&mut self) {
        self.limits = BacklogLimits { due_bytes: u64::MAX, held_bytes: u64::MAX };
    }

    pub(super) fn add(&mut self, task: TaskId, bytes: u64) {
        self.due.add(task, bytes);
    }

    pub(super) fn set_held(&mut self, task: TaskId, is_held: bool) {
        let (from, to) = if is_held { (&mut self.due, &mut self.held) } else { (&mut self.held, &mut self.due) };
        to.add(task, from.remove(task));
    }

    pub(super) fn remove(&mut self, task: TaskId) {
        self.due.remove(task);
        self.held.remove(task);
    }

    /// Returns false if there is no backpressure, whatever the number of slots.
    pub(super) fn is_large(&self) -> bool {
        self.backpressure(&|| 0) != Backpressure::Off
    }

    /// Returns true if running attempts are too far ahead of the reader.
    pub(super) fn has_too_many_lines(&self) -> bool {
        self.live_bytes > self.limits.due_bytes
    }

    /// This cannot deadlock: due output needs no task to run, and every task that held output waits for may start.
    pub(super) fn backpressure(&self, slots: &dyn Fn() -> usize) -> Backpressure {
        match self.held.sizes.last_key_value() {
            _ if self.has_too_many_lines() || self.due.exceeds(self.limits.due_bytes, slots) => Backpressure::All,
            Some((last, _)) if self.held.exceeds(self.limits.held_bytes, slots) => Backpressure::After(*last),
            _ => Backpressure::Off,
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    #[test]
    fn due_output_stops_all_tasks_and_held_output_only_later_ones() {
        let task = |index| TaskId { job: JobId(0), index };
        let mut backlog = Backlog::new(BacklogLimits { due_bytes: 10, held_bytes: 30 });
        for (index, bytes) in [(2, 20), (2, 20), (4, 20), (9, 0)] {
            backlog.add(task(index), bytes);
        }
        assert_eq!([2, 3].map(|slots| backlog.backpressure(&|| slots)), [Backpressure::All, Backpressure::Off]);
        [2, 4, 9].into_iter().for_each(|index| backlog.set_held(task(index), true));
        assert_eq!(backlog.backpressure(&|| 2), Backpressure::After(task(4)));
        backlog.remove(task(2));
        assert!(!backlog.is_large());
    }
}
