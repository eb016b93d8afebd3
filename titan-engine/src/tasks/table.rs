//! Values of tasks, kept from when they are read until the end of their task is reported. The table is bounded: whoever adds values waits
//! until there is room.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::sync::Notify;

use crate::faults::lock;
use titan_config::values::combine::Values;

/// The values of the tasks that are under way.
#[derive(Debug)]
pub struct Table {
    inner: Mutex<Inner>,
    has_room: Notify,
    /// Most tasks whose end isn't reported yet.
    max_open: usize,
}

#[derive(Debug, Default)]
struct Inner {
    values: BTreeMap<u32, Values>,
    /// Number of tasks whose end isn't reported yet.
    open: usize,
    /// Number of tasks that were ever added.
    added: u32,
    is_unbounded: bool,
}

impl Table {
    pub fn new(max_open: usize) -> Self {
        Self { inner: Mutex::default(), has_room: Notify::new(), max_open }
    }

    /// Waits until there is room for another task.
    pub async fn room(&self) {
        let is_full = |inner: &Inner| inner.open >= self.max_open && !inner.is_unbounded;
        while is_full(&lock(&self.inner)) {
            self.has_room.notified().await;
        }
    }

    /// Lifts or restores the limit on open tasks.
    pub fn set_unbounded(&self, is_unbounded: bool) {
        lock(&self.inner).is_unbounded = is_unbounded;
        self.has_room.notify_one();
    }

    /// Adds a task, whether there is room or not. `None` stands for a task whose end is already reported.
    pub fn add(&self, values: Option<Values>) {
        let mut inner = lock(&self.inner);
        let index = inner.added;
        inner.added += 1;
        if let Some(values) = values {
            inner.values.insert(index, values);
            inner.open += 1;
        }
    }

    /// Returns the number of tasks that were added so far.
    pub fn added(&self) -> u32 {
        lock(&self.inner).added
    }

    /// Returns the values of a task that is under way.
    pub fn get(&self, index: u32) -> Option<Values> {
        lock(&self.inner).values.get(&index).cloned()
    }

    /// Removes a task whose end is being reported, and returns its values.
    pub fn take(&self, index: u32) -> Values {
        let mut inner = lock(&self.inner);
        inner.open = inner.open.saturating_sub(1);
        let values = inner.values.remove(&index).unwrap_or_default();
        drop(inner);
        self.has_room.notify_one();
        values
    }
}
