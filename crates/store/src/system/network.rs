//! Detects changes of network interfaces, addresses and routes. A host task that is waiting to reconnect then retries
//! immediately, so a laptop that wakes up gets its hosts back quickly.

use std::time::Duration;
use std::{future, thread};

use titan_platform::network::Monitor;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Minimum interval between two reported changes. On machines with containers, interfaces change constantly, which must
/// not cause more frequent retries.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// Reports changes of the network.
#[derive(Debug, Clone)]
pub struct Network {
    changes: watch::Receiver<()>,
    /// Time of the last reported change.
    told: Option<Instant>,
}

impl Network {
    /// Returns a network that never changes.
    pub fn constant() -> Self {
        Self { changes: watch::Sender::new(()).subscribe(), told: None }
    }

    /// Starts listening on a thread that lives as long as the process. If the system cannot be monitored, no change is ever
    /// reported.
    pub(super) fn listen() -> Self {
        let (sender, changes) = watch::channel(());
        if let Ok(mut monitor) = Monitor::open() {
            let listen = move || {
                while let Ok(has_changed) = monitor.wait()
                    && !sender.is_closed()
                {
                    sender.send_if_modified(|()| has_changed);
                }
            };
            let _ = thread::Builder::new().name("network".to_owned()).spawn(listen);
        }
        Self { changes, told: None }
    }

    /// Waits for the next change.
    pub async fn changed(&mut self) {
        if let Some(told) = self.told {
            sleep_until(told + MIN_INTERVAL).await;
        }
        if self.changes.changed().await.is_err() {
            future::pending::<()>().await;
        }
        self.told = Some(Instant::now());
    }

    /// Ignores the changes so far.
    pub fn forget(&mut self) {
        self.changes.mark_unchanged();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_can_be_asked() {
        assert!(Monitor::open().is_ok());
    }
}
