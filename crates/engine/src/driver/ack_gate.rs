//! Holds back what is sent to an agent until its acknowledgments are safe.
//!
//! Every frame acknowledges the output received so far, and the agent then drops its copy. So a frame waits until that
//! output is committed, and while the batch is paused for a handover, whose snapshot may already have been taken.

use titan_store::journal::Committed;
use tokio::sync::watch;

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

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;

    fn gate() -> (AckGate, watch::Sender<Committed>, watch::Sender<bool>) {
        let log = watch::Sender::new(Ok(0));
        let pause = watch::Sender::new(false);
        (AckGate { committed: log.subscribe(), is_paused: pause.subscribe() }, log, pause)
    }

    fn is_ready(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn the_gate_opens_once_the_position_is_committed_and_the_batch_is_not_paused() {
        let (mut gate, log, pause) = gate();
        let mut opened = pin!(gate.opened(2));
        log.send(Ok(1)).unwrap();
        assert!(!is_ready(opened.as_mut()));
        pause.send(true).unwrap();
        log.send(Ok(2)).unwrap();
        assert!(!is_ready(opened.as_mut()));
        pause.send(false).unwrap();
        assert!(is_ready(opened));
    }

    #[test]
    fn a_failed_log_opens_the_gate_unless_the_batch_is_paused() {
        let (gate, log, pause) = gate();
        log.send(Err(std::io::Error::other("disk full").into())).unwrap();
        assert!(gate.is_open(u64::MAX));
        pause.send(true).unwrap();
        assert!(!gate.is_open(0));
    }

    #[test]
    fn a_paused_gate_stays_closed_when_the_driver_is_gone() {
        let (mut gate, log, pause) = gate();
        pause.send(true).unwrap();
        drop((log, pause));
        assert!(!is_ready(pin!(gate.opened(0))));
    }
}
