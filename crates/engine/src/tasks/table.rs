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
    /// Maximum number of new tasks that have not been sent to a worker, or `None` for no separate limit.
    max_waiting_tasks: Option<usize>,
}

#[derive(Debug, Default)]
struct ValueTableState {
    values: BTreeMap<u32, ValueRow>,
    open_count: usize,
    /// Number of tasks that were ever added.
    added_count: u32,
    /// True while both limits are lifted.
    is_unbounded: bool,
    /// The tasks that count toward `max_waiting_tasks`.
    waiting_tasks: BTreeSet<u32>,
}

impl ValueTable {
    pub(crate) fn new(max_open_tasks: usize) -> Self {
        Self { state: Mutex::default(), capacity_available: Notify::new(), max_open_tasks, max_waiting_tasks: None }
    }

    /// Also limits the tasks that wait for a worker. Values are then read only as fast as workers accept tasks.
    #[must_use]
    pub(crate) fn with_max_waiting(self, max_waiting_tasks: Option<usize>) -> Self {
        Self { max_waiting_tasks, ..self }
    }

    /// Waits until another task may be added.
    pub(crate) async fn wait_for_capacity(&self) {
        let has_too_many_waiting =
            |state: &ValueTableState| self.max_waiting_tasks.is_some_and(|max| state.waiting_tasks.len() >= max);
        let is_full = |state: &ValueTableState| {
            (state.open_count >= self.max_open_tasks || has_too_many_waiting(state)) && !state.is_unbounded
        };
        while is_full(&lock(&self.state)) {
            self.capacity_available.notified().await;
        }
    }

    /// Lifts or restores the limits on open and waiting tasks.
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

    /// Adds a newly read task, which counts toward `max_waiting_tasks` until it is dispatched.
    pub(crate) fn add_waiting(&self, values: ValueRow) {
        if self.max_waiting_tasks.is_some() {
            let mut state = lock(&self.state);
            let index = state.added_count;
            state.waiting_tasks.insert(index);
        }
        self.add(Some(values));
    }

    /// Records that a task no longer waits for a worker: it was sent to one, or has finished without running.
    pub(crate) fn mark_dispatched(&self, index: u32) {
        if self.max_waiting_tasks.is_none() {
            return;
        }
        let was_waiting = lock(&self.state).waiting_tasks.remove(&index);
        if was_waiting {
            self.capacity_available.notify_one();
        }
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
    fn dispatching_task_frees_waiting_capacity() {
        let table = ValueTable::new(9).with_max_waiting(Some(1));
        table.add_waiting(Vec::new());
        let mut capacity_future = pin!(table.wait_for_capacity());
        assert!(!is_ready(capacity_future.as_mut()));
        table.mark_dispatched(0);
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
