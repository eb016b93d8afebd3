//! Delays writes to an agent until it is safe to acknowledge the agent's output.
//!
//! Every frame that is sent to an agent acknowledges the output received so far, and the agent then discards its copy.
//! A frame therefore waits until that output is committed to the journal. It also waits while the batch is paused for a
//! handover to the next manager (`titan detach`), because the batch directory may already have been copied for that
//! manager.

use titan_store::journal::CommitStatus;
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub(crate) struct AckGate {
    /// The journal's committed position, or the error with which the journal has failed.
    pub(crate) commit_status: watch::Receiver<CommitStatus>,
    pub(crate) is_paused: watch::Receiver<bool>,
}

impl AckGate {
    /// Returns true if output up to this journal position may be acknowledged.
    pub(crate) fn is_open(&self, position: u64) -> bool {
        // A failed journal opens the gate, because agents must still receive the message to exit. This is also safe on
        // the leader of a detached batch: if its journal has failed, it has lost its leader lease, and its writes no
        // longer reach the agents.
        let is_behind = self.commit_status.borrow().as_ref().is_ok_and(|committed| *committed < position);
        !is_behind && !*self.is_paused.borrow()
    }

    pub(crate) async fn wait_until_open(&mut self, position: u64) {
        while !self.is_open(position) {
            tokio::select! {
                Ok(()) = self.commit_status.changed() => {}
                Ok(()) = self.is_paused.changed() => {}
                else => std::future::pending().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;

    fn new_gate() -> (AckGate, watch::Sender<CommitStatus>, watch::Sender<bool>) {
        let commit_tx = watch::Sender::new(Ok(0));
        let pause_tx = watch::Sender::new(false);
        (AckGate { commit_status: commit_tx.subscribe(), is_paused: pause_tx.subscribe() }, commit_tx, pause_tx)
    }

    fn is_ready(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn opens_when_committed_and_not_paused() {
        let (mut gate, commit_tx, pause_tx) = new_gate();
        let mut open_future = pin!(gate.wait_until_open(2));
        commit_tx.send(Ok(1)).unwrap();
        assert!(!is_ready(open_future.as_mut()));
        pause_tx.send(true).unwrap();
        commit_tx.send(Ok(2)).unwrap();
        assert!(!is_ready(open_future.as_mut()));
        pause_tx.send(false).unwrap();
        assert!(is_ready(open_future));
    }

    #[test]
    fn journal_failure_opens_gate_unless_paused() {
        let (gate, commit_tx, pause_tx) = new_gate();
        commit_tx.send(Err(std::io::Error::other("disk full").into())).unwrap();
        assert!(gate.is_open(u64::MAX));
        pause_tx.send(true).unwrap();
        assert!(!gate.is_open(0));
    }

    #[test]
    fn paused_gate_stays_closed_after_driver_exits() {
        let (mut gate, commit_tx, pause_tx) = new_gate();
        pause_tx.send(true).unwrap();
        drop((commit_tx, pause_tx));
        assert!(!is_ready(pin!(gate.wait_until_open(0))));
    }
}
