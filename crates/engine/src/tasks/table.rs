//! Stores the values of each task from when they are read until the task is reported. The table is bounded, so a
//! producer waits for capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use titan_config::values::combine::ValueRow;
use titan_platform::sync::lock;
use tokio::sync::Notify;

/// The values of a job's open tasks: those that have been added but not reported yet.
#[derive(Debug)]
pub struct ValueTable {
    state: Mutex<ValueTableState>,
    capacity_available: Notify,
    /// Maximum number of open tasks.
    max_open_tasks: usize,
    /// `None` unless the tasks process the chunks of a pipe.
    chunk_limits: Option<ChunkLimits>,
}

/// Limits on the chunks of a pipe that take up disk space although no worker has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkLimits {
    /// Maximum number of new tasks that have not been sent to a worker.
    pub(crate) max_waiting: usize,
    /// Maximum number of finished tasks whose chunks are not freed yet, because the journal or the sink is behind.
    pub(crate) max_finished: usize,
}

#[derive(Debug, Default)]
struct ValueTableState {
    values: BTreeMap<u32, ValueRow>,
    open_count: usize,
    /// Number of tasks that were ever added.
    added_count: u32,
    /// True while all limits are lifted.
    is_unbounded: bool,
    /// The tasks that count toward [`ChunkLimits::max_waiting`].
    waiting_tasks: BTreeSet<u32>,
    /// The tasks that count toward [`ChunkLimits::max_finished`].
    finished_tasks: BTreeSet<u32>,
}

impl ValueTable {
    pub(crate) fn new(max_open_tasks: usize) -> Self {
        Self { state: Mutex::default(), capacity_available: Notify::new(), max_open_tasks, chunk_limits: None }
    }

    /// Also limits the chunks of a pipe. They are then read only as fast as they are processed and freed.
    #[must_use]
    pub(crate) fn with_chunk_limits(self, chunk_limits: Option<ChunkLimits>) -> Self {
        Self { chunk_limits, ..self }
    }

    /// Waits until another task may be added.
    pub(crate) async fn wait_for_capacity(&self) {
        let has_too_many_chunks = |state: &ValueTableState| {
            self.chunk_limits.is_some_and(|limits| {
                state.waiting_tasks.len() >= limits.max_waiting || state.finished_tasks.len() >= limits.max_finished
            })
        };
        let is_full = |state: &ValueTableState| {
            (state.open_count >= self.max_open_tasks || has_too_many_chunks(state)) && !state.is_unbounded
        };
        while is_full(&lock(&self.state)) {
            self.capacity_available.notified().await;
        }
    }

    /// Lifts or restores the limits on open tasks and on chunks.
    pub(crate) fn set_unbounded(&self, is_unbounded: bool) {
        lock(&self.state).is_unbounded = is_unbounded;
        self.capacity_available.notify_one();
    }

    /// Adds a task, even if the table is full. `None` reserves the index of a task that has already been reported.
    pub(crate) fn add(&self, values: Option<ValueRow>) {
        let mut state = lock(&self.state);
        let index = state.added_count;
        state.added_count += 1;
        if let Some(values) = values {
            state.values.insert(index, values);
            state.open_count += 1;
        }
    }

    /// Adds a newly read task, which counts toward [`ChunkLimits::max_waiting`] until it is dispatched.
    pub(crate) fn add_waiting(&self, values: ValueRow) {
        if self.chunk_limits.is_some() {
            let mut state = lock(&self.state);
            let index = state.added_count;
            state.waiting_tasks.insert(index);
        }
        self.add(Some(values));
    }

    /// Records that a task no longer waits for a worker: it was sent to one, or has finished without running.
    pub(crate) fn mark_dispatched(&self, index: u32) {
        if self.chunk_limits.is_none() {
            return;
        }
        let was_waiting = lock(&self.state).waiting_tasks.remove(&index);
        if was_waiting {
            self.capacity_available.notify_one();
        }
    }

    /// Records that a task has finished. Its chunk stays on disk until [`ValueTable::mark_freed`] is called.
    pub(crate) fn mark_finished(&self, index: u32) {
        if self.chunk_limits.is_some() {
            lock(&self.state).finished_tasks.insert(index);
        }
    }

    /// Records that the chunk of a finished task no longer counts toward any limit.
    pub(crate) fn mark_freed(&self, index: u32) {
        lock(&self.state).finished_tasks.remove(&index);
        self.mark_dispatched(index);
        self.capacity_available.notify_one();
    }

    /// Undoes [`ValueTable::take`] for a task that is retried.
    pub(crate) fn reinsert(&self, index: u32, values: ValueRow) {
        let mut state = lock(&self.state);
        state.open_count += usize::from(state.values.insert(index, values).is_none());
    }

    /// Returns the number of tasks that were added so far.
    pub(crate) fn added_count(&self) -> u32 {
        lock(&self.state).added_count
    }

    /// Returns the values of an open task.
    pub(crate) fn get(&self, index: u32) -> Option<ValueRow> {
        lock(&self.state).values.get(&index).cloned()
    }

    /// Removes a task that is being reported, and returns its values.
    pub(crate) fn take(&self, index: u32) -> ValueRow {
        let mut state = lock(&self.state);
        state.open_count = state.open_count.saturating_sub(1);
        let values = state.values.remove(&index).unwrap_or_default();
        drop(state);
        self.capacity_available.notify_one();
        values
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;

    fn is_ready(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn full_table_has_capacity_after_enough_tasks_are_taken() {
        let table = ValueTable::new(1);
        table.add(Some(vec![b"a".to_vec()]));
        table.add(Some(vec![b"b".to_vec()]));
        let mut capacity_future = pin!(table.wait_for_capacity());
        assert!(!is_ready(capacity_future.as_mut()));
        assert_eq!(table.take(1), [b"b"]);
        assert!(!is_ready(capacity_future.as_mut()));
        assert_eq!(table.take(0), [b"a"]);
        assert!(is_ready(capacity_future));
    }

    #[test]
    fn chunk_uses_capacity_until_it_is_dispatched_and_again_until_it_is_freed() {
        let table = ValueTable::new(9).with_chunk_limits(Some(ChunkLimits { max_waiting: 1, max_finished: 1 }));
        table.add_waiting(Vec::new());
        let mut capacity_future = pin!(table.wait_for_capacity());
        assert!(!is_ready(capacity_future.as_mut()));
        table.mark_dispatched(0);
        assert!(is_ready(capacity_future));
        table.mark_finished(0);
        let mut capacity_future = pin!(table.wait_for_capacity());
        assert!(!is_ready(capacity_future.as_mut()));
        table.mark_freed(0);
        assert!(is_ready(capacity_future));
    }

    #[test]
    fn reported_task_uses_index_but_no_capacity() {
        let table = ValueTable::new(1);
        table.add(None);
        assert!(is_ready(pin!(table.wait_for_capacity())));
        table.add(Some(vec![b"a".to_vec()]));
        assert_eq!((table.added_count(), table.get(0), table.get(1)), (2, None, Some(vec![b"a".to_vec()])));
    }

    #[test]
    fn lifting_limit_wakes_waiter_and_is_reversible() {
        let table = ValueTable::new(1);
        table.add(Some(Vec::new()));
        let mut capacity_future = pin!(table.wait_for_capacity());
        assert!(!is_ready(capacity_future.as_mut()));
        table.set_unbounded(true);
        assert!(is_ready(capacity_future));
        table.set_unbounded(false);
        assert!(!is_ready(pin!(table.wait_for_capacity())));
    }
}
