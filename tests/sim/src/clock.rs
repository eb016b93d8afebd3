//! The wall clock of all simulated machines. It follows virtual time.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::Instant;

/// When every simulation starts. It is in the past, so the files that a batch writes are newer than the batch.
const START: Duration = Duration::from_secs(1_700_000_000);

thread_local! {
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
}

pub(crate) fn start() {
    STARTED.set(Some(Instant::now()));
}

/// Returns the simulated time since 1970, or `None` if this thread runs no simulation.
pub fn wall_clock() -> Option<Duration> {
    STARTED.get().map(|started| START + started.elapsed())
}
