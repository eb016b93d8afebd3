//! A mutex-protected value that tasks can wait on for changes.
//!
//! This replaces tokio's watch channel, which wakes its waiters in random order and would make simulations
//! nondeterministic.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct WatchCell<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T> WatchCell<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Mutex::new(value), changed: Notify::new() }
    }

    /// Locks the value. Changes that are made through the guard do not wake the waiters.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the value and wakes all waiters.
    pub(crate) fn update<R>(&self, modify: impl FnOnce(&mut T) -> R) -> R {
        let result = modify(&mut self.lock());
        self.changed.notify_waiters();
        result
    }

    /// Calls `check` now and after each update, until it returns `Some`. Cancel-safe.
    pub(crate) async fn wait_for<R>(&self, mut check: impl FnMut(&mut T) -> Option<R>) -> R {
        loop {
            // Subscribe before checking, so that an update between the check and the wait is not missed.
            let changed = self.changed.notified();
            if let Some(result) = check(&mut self.lock()) {
                return result;
            }
            changed.await;
        }
    }
}
