//! Waiting for a condition with a deadline: the one place where tests sleep.

use std::thread;
use std::time::{Duration, Instant};

/// Time between two checks of a condition, if a check is quick.
const POLL: Duration = Duration::from_millis(5);
/// Maximum time between two checks.
const MAX_POLL: Duration = Duration::from_millis(500);

/// Waits until `condition` holds.
#[track_caller]
pub fn wait_until(deadline: Duration, what: &str, condition: impl FnMut() -> bool) {
    assert!(holds_within(deadline, condition), "timed out after {deadline:?} waiting until {what}");
}

/// True if `condition` comes to hold within `deadline`. It is checked once more at the end.
pub fn holds_within(deadline: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + deadline;
    loop {
        let look = Instant::now();
        let last = look >= end;
        if condition() {
            return true;
        }
        if last {
            return false;
        }
        // Expensive checks run less often, because the process that is waited for may need this core.
        thread::sleep((look.elapsed() * 3).clamp(POLL, MAX_POLL));
    }
}
