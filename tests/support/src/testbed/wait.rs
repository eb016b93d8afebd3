//! Polling with a timeout. Tests use these functions instead of sleeping.

use std::thread;
use std::time::{Duration, Instant};

/// Minimum delay between two checks of a condition.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum delay between two checks of a condition.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls until `condition` returns `true`. Panics with `description` on timeout.
#[track_caller]
pub fn wait_until(timeout: Duration, description: &str, condition: impl FnMut() -> bool) {
    assert!(poll_until(timeout, condition), "timed out after {timeout:?} waiting until {description}");
}

/// Polls until `condition` returns `true`, and returns `false` on timeout. The condition is checked once more after the
/// timeout expires.
pub fn poll_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        let check_started = Instant::now();
        let is_last_check = check_started >= deadline;
        if condition() {
            return true;
        }
        if is_last_check {
            return false;
        }
        // Poll expensive conditions less often, to leave CPU time for the process under test.
        thread::sleep((check_started.elapsed() * 3).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}
