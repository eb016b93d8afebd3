//! Shared state. The simulation has one thread, but the product's traits require `Send` and `Sync`.

use std::sync::{Mutex, MutexGuard, TryLockError};

/// Locks a mutex. With one thread, contention can only be recursion, so it panics instead of deadlocking.
#[track_caller]
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    match mutex.try_lock() {
        Ok(guard) => guard,
        Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
        Err(TryLockError::WouldBlock) => panic!("recursive lock"),
    }
}
