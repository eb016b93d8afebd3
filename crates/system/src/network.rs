//! Detects changes to network interfaces, addresses and routes. A change triggers an immediate reconnection attempt, so
//! that a laptop that wakes from sleep reconnects to its hosts quickly.

use std::time::Duration;
use std::{future, thread};

use titan_platform::network::NetworkMonitor;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Minimum interval between reported changes. On machines that run containers, interfaces change constantly, which
/// would otherwise cause a flood of retries.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// Reports network changes, at most once per `MIN_INTERVAL`.
#[derive(Debug, Clone)]
pub struct NetworkWatcher {
    changes: watch::Receiver<()>,
    last_reported_at: Option<Instant>,
}

impl NetworkWatcher {
    /// Returns a watcher that never reports a change.
    pub fn disabled() -> Self {
        Self { changes: watch::Sender::new(()).subscribe(), last_reported_at: None }
    }

    /// Starts monitoring on a background thread that lives as long as the process. If monitoring is unavailable, the
    /// watcher never reports a change.
    pub(super) fn spawn() -> Self {
        let (sender, changes) = watch::channel(());
        if let Ok(mut monitor) = NetworkMonitor::open() {
            let listen = move || {
                while let Ok(has_changed) = monitor.wait_for_change()
                    && !sender.is_closed()
                {
                    sender.send_if_modified(|()| has_changed);
                }
            };
            let _ = thread::Builder::new().name("network".to_owned()).spawn(listen);
        }
        Self { changes, last_reported_at: None }
    }

    /// Waits for the next change.
    pub async fn changed(&mut self) {
        if let Some(last_reported_at) = self.last_reported_at {
            sleep_until(last_reported_at + MIN_INTERVAL).await;
        }
        if self.changes.changed().await.is_err() {
            future::pending::<()>().await;
        }
        self.last_reported_at = Some(Instant::now());
    }

    /// Marks all changes so far as seen.
    pub fn ignore_pending_changes(&mut self) {
        self.changes.mark_unchanged();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_monitor_opens() {
        assert!(NetworkMonitor::open().is_ok());
    }
}
