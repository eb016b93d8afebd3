//! Requests to stop a batch before its tasks have finished.

use std::future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// Set once this process has received a termination signal.
static SIGNAL_RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
/// Set if the terminal's signals reach this process only through another one.
static SIGNALS_ARE_FORWARDED: AtomicBool = AtomicBool::new(false);

/// Returns the flag that the handler of a termination signal must set.
pub fn signal_flag() -> Arc<AtomicBool> {
    Arc::clone(&SIGNAL_RECEIVED)
}

/// Returns `true` if this process has received a termination signal, even if no event loop has seen it yet.
///
/// The signal may also have killed the writer of an input pipe, so EOF on that pipe no longer proves that the input is
/// complete.
pub fn signal_received() -> bool {
    titan_platform::signals::deliver_pending();
    SIGNAL_RECEIVED.load(Ordering::SeqCst)
}

/// Records that this process is leaving the terminal's process group, and that another one forwards its signals.
pub fn expect_forwarded_signals() {
    SIGNALS_ARE_FORWARDED.store(true, Ordering::SeqCst);
}

/// Returns `true` if a signal reaches this process later than it reaches the writer of an input pipe.
pub(crate) fn signals_are_forwarded() -> bool {
    SIGNALS_ARE_FORWARDED.load(Ordering::SeqCst)
}

/// The reason for stopping a batch early: a signal or an event within the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownReason {
    Hangup,
    Interrupt,
    Terminate,
    /// The program that embeds Titan no longer needs the batch's results.
    Dropped,
    /// One of Titan's threads panicked.
    Bug,
}

impl ShutdownReason {
    pub fn signal(self) -> Option<Signal> {
        match self {
            Self::Hangup => Some(Signal::HUP),
            Self::Interrupt => Some(Signal::INT),
            Self::Terminate => Some(Signal::TERM),
            Self::Dropped | Self::Bug => None,
        }
    }
}

/// Receives requests to stop a batch early.
#[derive(Debug)]
pub struct ShutdownReceiver(mpsc::UnboundedReceiver<ShutdownReason>);

impl ShutdownReceiver {
    /// Creates a channel for shutdown requests.
    pub fn channel() -> (mpsc::UnboundedSender<ShutdownReason>, Self) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (sender, Self(receiver))
    }

    /// Waits for the next request. Never completes if all senders have been dropped.
    pub async fn next(&mut self) -> ShutdownReason {
        match self.0.recv().await {
            Some(reason) => reason,
            None => future::pending().await,
        }
    }
}
