//! Values of tasks, held from when they are read until their task's end is reported. The table is bounded: a producer
//! waits until there is room.

use std::sync::Mutex;

use titan_collections::{SortedMap, SortedSet};
use titan_config::values::combine::Values;
use titan_platform::sync::lock;
use tokio::sync::Notify;

/// The values of the tasks that are under way.
#[derive(Debug)]
pub struct Table {
    inner: Mutex<Inner>,
    has_room: Notify,
    /// Most tasks whose end isn't reported yet.
    max_open: usize,
    /// Maximum number of new tasks that have not been sent to a worker, if that is limited too.
    max_waiting: Option<usize>,
}

#[derive(Debug, Default)]
struct Inner {
    values: SortedMap<u32, Values>,
    /// Number of tasks whose end isn't reported yet.
    open: usize,
    /// Number of tasks that were ever added.
    added: u32,
    is_unbounded: bool,
    /// The tasks that count towards `max_waiting`.
    waiting: SortedSet<u32>,
}

impl Table {
    pub(crate) fn new(max_open: usize) -> Self {
        Self { inner: Mutex::default(), has_room: Notify::new(), max_open, max_waiting: None }
    }

    /// Also limits the tasks that wait for a worker. The open tasks are then bounded by the slots.
    #[must_use]
    pub(crate) fn with_max_waiting(self, max_waiting: Option<usize>) -> Self {
        Self { max_waiting, ..self }
    }

    /// Waits until there is room for another task.
    pub(crate) async fn room(&self) {
        let has_backlog = |inner: &Inner| self.max_waiting.is_some_and(|max| inner.waiting.len() >= max);
        let is_full = |inner: &Inner| (inner.open >= self.max_open || has_backlog(inner)) && !inner.is_unbounded;
        while is_full(&lock(&self.inner)) {
            self.has_room.notified().await;
        }
    }

    /// Lifts or restores the limit on open tasks.
    pub(crate) fn set_unbounded(&self, is_unbounded: bool) {
        lock(&self.inner).is_unbounded = is_unbounded;
        self.has_room.notify_one();
    }

    /// Adds a task, whether there is room or not. `None` stands for a task whose end is already reported.
    pub(crate) fn add(&self, values: Option<Values>) {
        let mut inner = lock(&self.inner);
        let index = inner.added;
        inner.added += 1;
        if let Some(values) = values {
            inner.values.insert(index, values);
            inner.open += 1;
        }
    }

    /// Adds a task that was just read, and waits for a worker.
    pub(crate) fn add_waiting(&self, values: Values) {
        if self.max_waiting.is_some() {
            let mut inner = lock(&self.inner);
            let index = inner.added;
            inner.waiting.insert(index);
        }
        self.add(Some(values));
    }

    /// Notes that a task was sent to a worker, or has finished without one.
    pub(crate) fn stop_waiting(&self, index: u32) {
        if self.max_waiting.is_some() && lock(&self.inner).waiting.remove(&index) {
            self.has_room.notify_one();
        }
    }

    /// Puts back a task that was taken, because it is retried.
    pub(crate) fn put_back(&self, index: u32, values: Values) {
        let mut inner = lock(&self.inner);
        inner.open += usize::from(inner.values.insert(index, values).is_none());
    }

    /// Returns the number of tasks that were added so far.
    pub(crate) fn added(&self) -> u32 {
        lock(&self.inner).added
    }

    /// Returns the values of a task that is under way.
    pub(crate) fn get(&self, index: u32) -> Option<Values> {
        lock(&self.inner).values.get(&index).cloned()
    }

    /// Removes a task whose end is being reported, and returns its values.
    pub(crate) fn take(&self, index: u32) -> Values {
        let mut inner = lock(&self.inner);
        inner.open = inner.open.saturating_sub(1);
        let values = inner.values.remove(&index).unwrap_or_default();
        drop(inner);
        self.has_room.notify_one();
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
    fn a_full_table_has_room_once_enough_tasks_are_taken() {
        let table = Table::new(1);
        table.add(Some(vec![b"a".to_vec()]));
        table.add(Some(vec![b"b".to_vec()]));
        let mut room = pin!(table.room());
        assert!(!is_ready(room.as_mut()));
        assert_eq!(table.take(1), [b"b"]);
        assert!(!is_ready(room.as_mut()));
        assert_eq!(table.take(0), [b"a"]);
        assert!(is_ready(room));
    }

    #[test]
    fn a_task_that_was_sent_to_a_worker_makes_room_for_another_to_wait() {
        let table = Table::new(9).with_max_waiting(Some(1));
        table.add_waiting(Vec::new());
        let mut room = pin!(table.room());
        assert!(!is_ready(room.as_mut()));
        table.stop_waiting(0);
        assert!(is_ready(room));
    }

    #[test]
    fn a_reported_task_takes_an_index_but_no_room() {
        let table = Table::new(1);
        table.add(None);
        assert!(is_ready(pin!(table.room())));
        table.add(Some(vec![b"a".to_vec()]));
        assert_eq!((table.added(), table.get(0), table.get(1)), (2, None, Some(vec![b"a".to_vec()])));
    }

    #[test]
    fn lifting_the_limit_wakes_a_waiter_and_can_be_undone() {
        let table = Table::new(1);
        table.add(Some(Vec::new()));
        let mut room = pin!(table.room());
        assert!(!is_ready(room.as_mut()));
        table.set_unbounded(true);
        assert!(is_ready(room));
        table.set_unbounded(false);
        assert!(!is_ready(pin!(table.room())));
    }
}
