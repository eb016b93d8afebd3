//! Faults that tests inject into titan's threads, and locks that survive a panic.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use titan_agent::faults::checkpoint;

/// Locks a mutex, even if a thread has panicked while it held the lock: titan still has to clean up then.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
