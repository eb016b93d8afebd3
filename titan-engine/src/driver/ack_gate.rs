//! Holds back what is sent to an agent until its acknowledgments are safe.
//!
//! Every frame acknowledges the output received so far, and the agent then drops its copy. So a frame waits until that
//! output is committed, and while the batch is paused for a handover, whose snapshot may already have been taken.

use tokio::sync::watch;

use crate::state::journal::Committed;

#[derive(Debug, Clone)]
pub(crate) struct AckGate {
    pub(crate) committed: watch::Receiver<Committed>,
    pub(crate) is_paused: watch::Receiver<bool>,
}

impl AckGate {
    /// Returns true if output up to this log position may be acknowledged.
    pub(crate) fn is_open(&self, position: u64) -> bool {
        // After a failure of a local log, agents must still be told to exit. A leader whose log has failed has lost its
        // lease, so nothing that it writes reaches them.
        let is_behind = self.committed.borrow().as_ref().is_ok_and(|committed| *committed < position);
        !is_behind && !*self.is_paused.borrow()
    }

    pub(crate) async fn opened(&mut self, position: u64) {
        while !self.is_open(position) {
            tokio::select! {
                Ok(()) = self.committed.changed() => {}
                Ok(()) = self.is_paused.changed() => {}
                else => std::future::pending().await,
            }
        }
    }
}
