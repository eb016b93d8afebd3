//! Reasons to end a batch before its tasks are done.

use std::future;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// True if a signal has come that asks this process to end.
static SIGNAL_CAME: AtomicBool = AtomicBool::new(false);

/// Notes that a signal asks this process to end. A pipe that ends at that moment may lack a part of its list.
pub fn note_signal() {
    SIGNAL_CAME.store(true, Ordering::Relaxed);
}

/// True if a signal has asked this process to end.
pub fn signal_came() -> bool {
    SIGNAL_CAME.load(Ordering::Relaxed)
}

/// Reason to end a batch early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    Hangup,
    Interrupt,
    Terminate,
    /// Not a signal: the program that runs the batch doesn't want its results any more.
    Dropped,
    /// Not a signal: a thread of titan has panicked.
    Bug,
}

impl Ending {
    pub fn signal(self) -> Option<Signal> {
        match self {
            Self::Hangup => Some(Signal::HUP),
            Self::Interrupt => Some(Signal::INT),
            Self::Terminate => Some(Signal::TERM),
            Self::Dropped | Self::Bug => None,
        }
    }
}

/// Receives reasons to end a batch early.
#[derive(Debug)]
pub struct Endings(mpsc::UnboundedReceiver<Ending>);

impl Endings {
    /// Makes a sender of endings, and their receiver.
    pub fn channel() -> (mpsc::UnboundedSender<Ending>, Self) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (sender, Self(receiver))
    }

    /// Waits for the next one. If nobody can send any, it waits for ever.
    pub async fn next(&mut self) -> Ending {
        match self.0.recv().await {
            Some(ending) => ending,
            None => future::pending().await,
        }
    }
}
