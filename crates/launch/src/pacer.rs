//! Spreads out the connections to many hosts.
//!
//! If all of them started at once, their handshakes would compete for the CPU until they timed out, and would delay the
//! heartbeats of established connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::deadline::DeadlinePause;

/// Starts a connection attempt when an earlier one has finished, or after a maximum delay. Unreachable hosts therefore
/// do not block the others.
pub struct ConnectionPacer {
    /// Has a permit for each attempt that may be in progress without delaying the next one.
    window: Arc<Semaphore>,
    /// Held by the first waiting caller, so that the delay separates one caller from the next.
    queue: Mutex<()>,
    max_delay: Duration,
}

/// Must be dropped when the connection attempt has finished.
pub struct PacerPermit {
    _permit: Option<OwnedSemaphorePermit>,
}

impl ConnectionPacer {
    /// For connections between host daemons that only exchange a message.
    pub fn for_calls() -> Self {
        Self::new(8, Duration::from_millis(20))
    }

    /// For starting the agents or host daemons of a detached batch, whose Raft group must stay responsive.
    pub fn for_launches() -> Self {
        Self::new(8, Duration::from_millis(250))
    }

    /// For ssh logins. The window is large, because a login spends most of its time waiting for the network.
    pub(crate) fn for_logins() -> Self {
        Self::new(32, Duration::from_millis(500))
    }

    fn new(window: usize, max_delay: Duration) -> Self {
        Self { window: Arc::new(Semaphore::new(window)), queue: Mutex::default(), max_delay }
    }

    /// Waits for the caller's turn. The wait does not count toward the caller's deadline.
    pub async fn acquire(&self) -> PacerPermit {
        let _pause = DeadlinePause::current();
        let _first_in_queue = self.queue.lock().await;
        let permit = timeout(self.max_delay, Arc::clone(&self.window).acquire_owned()).await;
        PacerPermit { _permit: permit.ok().and_then(Result::ok) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_attempts_beyond_window_are_delayed() {
        let pacer = ConnectionPacer::new(2, Duration::from_secs(1));
        let started_at = Instant::now();
        let mut permits = vec![pacer.acquire().await, pacer.acquire().await];
        let acquire = async || (pacer.acquire().await, started_at.elapsed().as_secs()).1;
        assert_eq!(tokio::join!(acquire(), acquire()), (1, 2));
        permits.pop();
        assert_eq!(acquire().await, 2);
    }
}
