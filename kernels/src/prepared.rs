//! Something that all tasks of a plan need on a host, such as a table. The first task makes it, and the others wait.

use std::sync::{Arc, Mutex, PoisonError, TryLockError};
use std::thread;
use std::time::Duration;

use crate::{Cancel, ComputeError};

/// Time between two looks whether another thread has made it.
const LOOK_SPAN: Duration = Duration::from_millis(5);

/// A value that is made when it is first needed. A [`crate::Compute`] keeps it between its tasks.
#[derive(Debug)]
pub struct Prepared<T>(Mutex<Option<Arc<T>>>);

impl<T> Default for Prepared<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Prepared<T> {
    /// Holds a value that is there already.
    pub fn ready(value: T) -> Self {
        Self(Mutex::new(Some(Arc::new(value))))
    }

    /// Returns the value, or makes it. `make` has to look at `cancel` as tasks do.
    ///
    /// # Errors
    /// `cancel` was set, or `make` has failed: then the next task tries it again.
    pub fn get(&self, cancel: &Cancel, make: impl FnOnce() -> Result<T, ComputeError>) -> Result<Arc<T>, ComputeError> {
        let mut value = loop {
            match self.0.try_lock() {
                Ok(value) => break value,
                Err(TryLockError::Poisoned(value)) => break PoisonError::into_inner(value),
                Err(TryLockError::WouldBlock) if cancel.is_set() => return Err(ComputeError::Cancelled),
                Err(TryLockError::WouldBlock) => thread::sleep(LOOK_SPAN),
            }
        };
        if let Some(value) = &*value {
            return Ok(Arc::clone(value));
        }
        Ok(Arc::clone(value.insert(Arc::new(make()?))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn one_task_makes_it_for_all_and_a_failure_is_tried_again() {
        let prepared = Prepared::default();
        let cancel = Cancel::default();
        assert_eq!(prepared.get(&cancel, || Err(ComputeError::Cancelled)), Err(ComputeError::Cancelled));
        let times = AtomicU32::new(0);
        let make = || Ok(times.fetch_add(1, Ordering::Relaxed));
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert_eq!(prepared.get(&cancel, make), Ok(Arc::new(0))));
            }
        });
    }

    #[test]
    fn a_set_cancel_ends_the_wait() {
        let prepared = Prepared::<u32>::default();
        let cancel = Cancel::default();
        let _making = prepared.0.lock().expect("nobody has it");
        cancel.set();
        assert_eq!(prepared.get(&cancel, || Ok(1)), Err(ComputeError::Cancelled));
    }
}
