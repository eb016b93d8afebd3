//! The wall clock that all simulated machines share. It advances with virtual time.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// Wall-clock time at which every simulation starts.
///
/// It lies in the past, so the real modification times of a batch's files are later than the batch's start time.
const START_UNIX_TIME: Duration = Duration::from_secs(1_700_000_000);

thread_local! {
    /// Virtual time at which this thread's simulation started.
    static STARTED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts this thread's wall clock at [`START_UNIX_TIME`].
pub(crate) fn start() {
    STARTED_AT.set(Some(Instant::now()));
}

/// Returns the simulated time since the Unix epoch, or `None` if this thread is not running a simulation.
pub fn wall_clock() -> Option<Duration> {
    STARTED_AT.get().map(|started_at| START_UNIX_TIME + started_at.elapsed())
}
