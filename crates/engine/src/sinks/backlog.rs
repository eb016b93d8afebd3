//! Tracks the results that are stored but not printed yet, and derives from their size which tasks may start.
//!
//! The driver adds results and the sink thread, which prints them, removes them. The totals are therefore correct even
//! while the sink thread is blocked.

use std::collections::BTreeMap;

use titan_manager::Backpressure;
use titan_proto::id::TaskId;

/// Limits on unprinted output. One result per slot is always allowed, so that large results do not leave slots idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogLimits {
    /// Limit on output that is ready to print, and waits only for the process that reads Titan's output.
    pub max_ready_bytes: u64,
    /// Limit on output that is held back until an earlier task has been printed.
    pub max_held_bytes: u64,
}

#[derive(Debug)]
pub(super) struct OutputBacklog {
    limits: BacklogLimits,
    /// Results that can be printed now.
    ready: ResultSizes,
    /// Results that are held back until an earlier task has been printed.
    held: ResultSizes,
    /// Unprinted output of running attempts, with `--line-buffer`.
    pub(super) live_bytes: u64,
}

/// The sizes of non-empty results.
#[derive(Debug, Default)]
struct ResultSizes {
    bytes_by_task: BTreeMap<TaskId, u64>,
    total_bytes: u64,
}

impl ResultSizes {
    fn add(&mut self, task: TaskId, result_bytes: u64) {
        if result_bytes > 0 {
            self.total_bytes =
                self.total_bytes + result_bytes - self.bytes_by_task.insert(task, result_bytes).unwrap_or(0);
        }
    }

    /// Removes a task's result and returns its size, or 0 if the task has no entry.
    fn remove(&mut self, task: TaskId) -> u64 {
        let result_bytes = self.bytes_by_task.remove(&task).unwrap_or(0);
        self.total_bytes -= result_bytes;
        result_bytes
    }

    /// Returns true if the total size exceeds `max_bytes` and there is at least one result per slot.
    fn exceeds(&self, max_bytes: u64, total_slots: &dyn Fn() -> usize) -> bool {
        self.total_bytes > max_bytes && self.bytes_by_task.len() >= total_slots()
    }
}

impl OutputBacklog {
    pub(super) fn new(limits: BacklogLimits) -> Self {
        Self { limits, ready: ResultSizes::default(), held: ResultSizes::default(), live_bytes: 0 }
    }

    pub(super) fn lift_limits(&mut self) {
        self.limits = BacklogLimits { max_ready_bytes: u64::MAX, max_held_bytes: u64::MAX };
    }

    pub(super) fn add(&mut self, task: TaskId, result_bytes: u64) {
        self.ready.add(task, result_bytes);
    }

    pub(super) fn set_held(&mut self, task: TaskId, is_held: bool) {
        let (from, to) = if is_held { (&mut self.ready, &mut self.held) } else { (&mut self.held, &mut self.ready) };
        to.add(task, from.remove(task));
    }

    pub(super) fn remove(&mut self, task: TaskId) {
        self.ready.remove(task);
        self.held.remove(task);
    }

    /// Returns true if a byte limit is exceeded. Whether backpressure then applies may also depend on the number of
    /// slots.
    pub(super) fn may_cause_backpressure(&self) -> bool {
        self.backpressure(&|| 0) != Backpressure::Off
    }

    /// Returns true if running attempts are too far ahead of the reader.
    pub(super) fn exceeds_live_limit(&self) -> bool {
        self.live_bytes > self.limits.max_ready_bytes
    }

    /// Returns which tasks must not start.
    ///
    /// This cannot deadlock: ready output is printed without running any task, and held output waits only for earlier
    /// tasks, which may still start.
    pub(super) fn backpressure(&self, total_slots: &dyn Fn() -> usize) -> Backpressure {
        match self.held.bytes_by_task.last_key_value() {
            _ if self.exceeds_live_limit() || self.ready.exceeds(self.limits.max_ready_bytes, total_slots) => {
                Backpressure::All
            }
            Some((last_held, _)) if self.held.exceeds(self.limits.max_held_bytes, total_slots) => {
                Backpressure::After(*last_held)
            }
            _ => Backpressure::Off,
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    #[test]
    fn ready_output_blocks_all_tasks_held_output_only_later_ones() {
        let task = |index| TaskId { job: JobId(0), index };
        let mut backlog = OutputBacklog::new(BacklogLimits { max_ready_bytes: 10, max_held_bytes: 30 });
        for (index, result_bytes) in [(2, 20), (2, 20), (4, 20), (9, 0)] {
            backlog.add(task(index), result_bytes);
        }
        assert_eq!(
            [2, 3].map(|total_slots| backlog.backpressure(&|| total_slots)),
            [Backpressure::All, Backpressure::Off]
        );
        for index in [2, 4, 9] {
            backlog.set_held(task(index), true);
        }
        assert_eq!(backlog.backpressure(&|| 2), Backpressure::After(task(4)));
        backlog.remove(task(2));
        assert!(!backlog.may_cause_backpressure());
    }
}
