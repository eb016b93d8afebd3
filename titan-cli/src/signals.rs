//! The signals INT, TERM and HUP. A signal that is ignored when titan starts, as with `nohup`, stays ignored.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::{future, io};

use titan_config::Error;
use titan_platform::signals::is_ignored;
use titan_store::ending;
use titan_store::ending::{Ending, Endings};
use titan_store::system::boxed;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::bug;

static HAS_DEFAULT_ACTIONS: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Listens for the signals that aren't ignored.
pub(crate) struct Signals(Vec<(Signal, Ending)>);

impl Signals {
    pub(crate) fn listen() -> Result<Self, Error> {
        let signals = handled().map(|(kind, ending)| Ok((signal(kind)?, ending))).collect::<io::Result<_>>();
        if let Some(has_defaults) = HAS_DEFAULT_ACTIONS.get() {
            has_defaults.store(false, Ordering::SeqCst);
        }
        signals.map(Self).map_err(Error::local)
    }

    /// Waits for the next signal, or for a panic of one of titan's threads.
    pub(crate) async fn next(&mut self) -> Ending {
        let signal = future::poll_fn(|context| {
            let mut come = self
                .0
                .iter_mut()
                .filter_map(|(signal, ending)| signal.poll_recv(context).is_ready().then_some(*ending));
            come.next().map_or(Poll::Pending, Poll::Ready)
        });
        let ending = tokio::select! {
            ending = signal => ending,
            () = bug::noticed() => return Ending::Bug,
        };
        ending::note_signal();
        ending
    }

    /// Passes all signals on to a batch, and a panic once.
    pub(crate) fn into_endings(mut self) -> Endings {
        let (sender, endings) = Endings::channel();
        tokio::spawn(boxed(async move {
            loop {
                let ending = self.next().await;
                if sender.send(ending).is_err() || ending == Ending::Bug {
                    return;
                }
            }
        }));
        endings
    }
}

fn handled() -> impl Iterator<Item = (SignalKind, Ending)> {
    let known = [
        (SignalKind::hangup(), Ending::Hangup),
        (SignalKind::interrupt(), Ending::Interrupt),
        (SignalKind::terminate(), Ending::Terminate),
    ];
    known.into_iter().filter(|(kind, _)| !is_ignored(kind.as_raw_value()))
}

/// Lets the signals kill the process again, until the next [`Signals::listen`]. Tokio never removes its handlers.
pub(crate) fn restore_default_actions() {
    let register = || {
        let has_defaults = Arc::default();
        for (kind, _) in handled() {
            // This fails only for unknown signals.
            let _ = signal_hook::flag::register_conditional_default(kind.as_raw_value(), Arc::clone(&has_defaults));
        }
        has_defaults
    };
    HAS_DEFAULT_ACTIONS.get_or_init(register).store(true, Ordering::SeqCst);
}
