//! The concurrency budget that all heavy tests share, so that they do not starve each other into timeouts.
//!
//! A unit stands for one busy host. Units are file locks, so the budget also holds across test processes.

use std::cell::RefCell;
use std::fs::{self, File};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use crate::program;
use crate::testbed::wait_until;

/// Units for each CPU core.
const UNITS_PER_CORE: usize = 5;
/// Maximum wait for running tests to release their units.
const TIMEOUT: Duration = Duration::from_secs(3_600);

thread_local! {
    static HELD: RefCell<Weak<Vec<File>>> = const { RefCell::new(Weak::new()) };
}

/// A share of the budget, released on drop.
#[derive(Debug)]
pub struct Permit {
    _locks: Arc<Vec<File>>,
}

impl Permit {
    /// Waits for that many units, or for the whole budget if it is smaller.
    ///
    /// A test that already holds a permit gets the same one again: waiting for more while holding some could deadlock.
    pub fn acquire(units: usize) -> Self {
        let locks = HELD.with_borrow(Weak::upgrade).unwrap_or_else(|| Arc::new(lock_units(units)));
        HELD.set(Arc::downgrade(&locks));
        Self { _locks: locks }
    }

    /// Waits until no other heavy test runs.
    pub fn exclusive() -> Self {
        Self::acquire(usize::MAX)
    }
}

fn lock_units(units: usize) -> Vec<File> {
    // Any compilation must be over before a test starts its clocks.
    program::titan();
    let directory = program::profile_directory().join("test-budget");
    fs::create_dir_all(&directory).expect("the target directory is writable");
    let open = |name: &str| File::create(directory.join(name)).expect("the target directory is writable");
    // One test collects units at a time, so a large request is neither starved nor deadlocked.
    let queue = open("queue");
    queue.lock().expect("the target directory supports locks");
    let total = thread::available_parallelism().map_or(1, usize::from) * UNITS_PER_CORE;
    let wanted = units.min(total);
    let mut locks = Vec::new();
    wait_until(TIMEOUT, "other tests release their units", || {
        let free = (0..total).map(|unit| open(&unit.to_string())).filter(|file| file.try_lock().is_ok());
        locks.extend(free.take(wanted - locks.len()));
        locks.len() == wanted
    });
    locks
}
