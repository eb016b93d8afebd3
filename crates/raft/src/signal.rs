//! A value behind a mutex whose changes can be awaited.
//!
//! Unlike tokio's watch channel, which wakes its waiters in random order, it is deterministic.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct Signal<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T> Signal<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Mutex::new(value), changed: Notify::new() }
    }

    /// Gives access to the value without waking anyone.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the value and wakes all waiters.
    pub(crate) fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let result = change(&mut self.lock());
        self.changed.notify_waiters();
        result
    }

    /// Calls `check` now and after each update, until it returns something. Cancel-safe.
    pub(crate) async fn wait_for<R>(&self, mut check: impl FnMut(&mut T) -> Option<R>) -> R {
        loop {
            // Created before the check, so that an update between the two is not missed.
            let changed = self.changed.notified();
            if let Some(result) = check(&mut self.lock()) {
                return result;
            }
            changed.await;
        }
    }
}
