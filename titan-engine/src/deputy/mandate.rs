//! Time until which the titan that runs a batch may speak to agents. Each answer prolongs an agent's lease, and the next titan waits for the end
//! of that lease. So a titan that stood still says nothing before its deputy has seen that it still leads.

use std::sync::Arc;
use std::time::Duration;

use titan_agent::machine::since_boot;
use tokio::sync::watch;

/// Time for which a titan may speak after its deputy has seen that it leads.
const SPAN: Duration = Duration::from_secs(1);

/// Longest time for which a titan may speak after others have begun to follow another one.
pub(crate) const LATE_SPAN: Duration = titan_council::LATE_SPAN.saturating_add(SPAN);

/// The permission to speak. Clones share it.
#[derive(Debug, Clone)]
pub struct Mandate(Arc<watch::Sender<Duration>>);

impl Mandate {
    /// A mandate that is still to be given.
    pub(super) fn new() -> Self {
        Self(Arc::new(watch::Sender::new(Duration::ZERO)))
    }

    /// Notes when the deputy has last seen that it leads, counted from the machine's start.
    pub(super) fn prolong(&self, seen_at: Duration) {
        self.0.send_replace(seen_at + SPAN);
    }

    /// Waits until this titan may speak.
    pub(crate) async fn wait(&self) {
        // The sender lives as long as this does.
        let _ = self.0.subscribe().wait_for(|until| since_boot() < *until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nobody_speaks_before_the_deputy_has_seen_that_it_leads() {
        let mandate = Mandate::new();
        let mut waits = Box::pin(mandate.wait());
        assert!(poll_once(&mut waits).await.is_none(), "it was never given");
        mandate.prolong(since_boot().saturating_sub(SPAN));
        assert!(poll_once(&mut waits).await.is_none(), "it is over");
        mandate.prolong(since_boot());
        waits.await;
    }

    /// Polls a future once.
    async fn poll_once(waits: &mut (impl Future<Output = ()> + Unpin)) -> Option<()> {
        tokio::select! { biased; () = waits => Some(()), () = std::future::ready(()) => None }
    }
}
