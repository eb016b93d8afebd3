//! Lazy initialization of data that all tasks of a plan share on a host, such as a lookup table.

use std::sync::{Arc, Mutex, PoisonError, TryLockError};
use std::thread;
use std::time::Duration;

use crate::{CancelFlag, ComputeError};

/// How often a waiting thread retries the lock and checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A value that the first task initializes while other tasks wait. Unlike with `OnceLock`, the wait can be cancelled.
///
/// A [`crate::Compute`] stores the cell to reuse the value across tasks.
#[derive(Debug)]
pub struct SharedOnceCell<T>(Mutex<Option<Arc<T>>>);

impl<T> Default for SharedOnceCell<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> SharedOnceCell<T> {
    /// Creates a cell that is already initialized.
    pub fn with_value(value: T) -> Self {
        Self(Mutex::new(Some(Arc::new(value))))
    }

    /// Returns the value, calling `init` if the cell is empty. Like any task computation, `init` must check `cancel` at
    /// least every 100 ms.
    ///
    /// # Errors
    /// Fails if `cancel` is set while waiting, or if `init` fails. The cell then stays empty, so the next task retries.
    pub fn get_or_try_init(
        &self,
        cancel: &CancelFlag,
        init: impl FnOnce() -> Result<T, ComputeError>,
    ) -> Result<Arc<T>, ComputeError> {
        let mut guard = loop {
            match self.0.try_lock() {
                Ok(guard) => break guard,
                Err(TryLockError::Poisoned(poisoned)) => break PoisonError::into_inner(poisoned),
                Err(TryLockError::WouldBlock) if cancel.is_set() => return Err(ComputeError::Cancelled),
                Err(TryLockError::WouldBlock) => thread::sleep(POLL_INTERVAL),
            }
        };
        if let Some(value) = &*guard {
            return Ok(Arc::clone(value));
        }
        Ok(Arc::clone(guard.insert(Arc::new(init()?))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn initializes_once_and_retries_after_failure() {
        let cell = SharedOnceCell::default();
        let cancel = CancelFlag::default();
        assert_eq!(cell.get_or_try_init(&cancel, || Err(ComputeError::Cancelled)), Err(ComputeError::Cancelled));
        let init_count = AtomicU32::new(0);
        let init = || Ok(init_count.fetch_add(1, Ordering::Relaxed));
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert_eq!(cell.get_or_try_init(&cancel, init), Ok(Arc::new(0))));
            }
        });
    }

    #[test]
    fn cancellation_interrupts_wait() {
        let cell = SharedOnceCell::<u32>::default();
        let cancel = CancelFlag::default();
        let _guard = cell.0.lock().expect("the mutex is not poisoned");
        cancel.set();
        assert_eq!(cell.get_or_try_init(&cancel, || Ok(1)), Err(ComputeError::Cancelled));
    }
}
