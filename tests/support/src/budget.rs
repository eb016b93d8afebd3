//! A concurrency budget that limits how many heavy tests run at once, so that CPU contention does not cause timeouts.
//!
//! The budget is divided into units. One unit stands for the CPU load of one simulated host. A test holds a unit by
//! locking a file, so the budget is shared across test processes.

use std::cell::RefCell;
use std::fs::{self, File};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use crate::program;
use crate::testbed::wait_until;

/// Number of units per CPU core.
const UNITS_PER_CORE: usize = 5;
/// Maximum time to wait for running tests to release their units.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3_600);

thread_local! {
    /// The locked unit files of the test that runs on this thread, if it holds a permit.
    static HELD_LOCKS: RefCell<Weak<Vec<File>>> = const { RefCell::new(Weak::new()) };
}

/// A share of the budget, released on drop.
#[derive(Debug)]
pub struct BudgetPermit {
    _locks: Arc<Vec<File>>,
}

impl BudgetPermit {
    /// Blocks until `units` units are available. A request that exceeds the budget acquires the entire budget.
    ///
    /// If the test already holds a permit, the new permit shares its units. Waiting for more units while holding some
    /// could deadlock.
    pub fn acquire(units: usize) -> Self {
        let locks = HELD_LOCKS.with_borrow(Weak::upgrade).unwrap_or_else(|| Arc::new(lock_units(units)));
        HELD_LOCKS.set(Arc::downgrade(&locks));
        Self { _locks: locks }
    }

    /// Acquires the entire budget, so that no other heavy test runs concurrently.
    pub fn acquire_exclusive() -> Self {
        Self::acquire(usize::MAX)
    }
}

/// Blocks until `units` unit files are locked, or all of them if the budget is smaller. Returns the locked files.
fn lock_units(units: usize) -> Vec<File> {
    // Build titan now, so that compilation does not count against the test's timeouts.
    program::titan_path();
    let dir = program::profile_dir().join("test-budget");
    fs::create_dir_all(&dir).expect("the target directory is writable");
    let open = |name: &str| File::create(dir.join(name)).expect("the target directory is writable");
    // Only one test acquires units at a time, so large requests can neither starve nor deadlock.
    let queue_lock = open("queue");
    queue_lock.lock().expect("the target directory supports locks");
    let total_units = thread::available_parallelism().map_or(1, usize::from) * UNITS_PER_CORE;
    let required_units = units.min(total_units);
    let mut locks = Vec::new();
    wait_until(ACQUIRE_TIMEOUT, "other tests release their units", || {
        let free_units = (0..total_units).map(|unit| open(&unit.to_string())).filter(|file| file.try_lock().is_ok());
        locks.extend(free_units.take(required_units - locks.len()));
        locks.len() == required_units
    });
    locks
}
