//! Handles SIGINT, SIGTERM and SIGHUP. A signal that is ignored at startup, as under `nohup`, stays ignored.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::{future, io, thread};

use rustix::event::{PollFd, PollFlags, poll};
use titan_config::Error;
use titan_platform::signals::is_ignored;
use titan_store::shutdown;
use titan_store::shutdown::{ShutdownReason, ShutdownReceiver};
use titan_system::boxed;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::panic_hook;

/// The flag that makes the signal handlers emulate the default actions. Created by [`register_handlers`].
static USE_DEFAULT_ACTIONS: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Receives the shutdown signals that are not ignored.
pub(crate) struct SignalListener(Vec<(Signal, ShutdownReason)>);

impl SignalListener {
    pub(crate) fn install() -> Result<Self, Error> {
        let use_defaults = USE_DEFAULT_ACTIONS.get_or_init(register_handlers);
        let signals = handled_signals().map(|(kind, reason)| Ok((signal(kind)?, reason))).collect::<io::Result<_>>();
        use_defaults.store(false, Ordering::SeqCst);
        signals.map(Self).map_err(Error::local)
    }

    /// Waits for the next signal, or for a panic on any thread.
    pub(crate) async fn next(&mut self) -> ShutdownReason {
        let next_signal = future::poll_fn(|context| {
            let mut received = self
                .0
                .iter_mut()
                .filter_map(|(signal, reason)| signal.poll_recv(context).is_ready().then_some(*reason));
            received.next().map_or(Poll::Pending, Poll::Ready)
        });
        tokio::select! {
            reason = next_signal => reason,
            () = panic_hook::wait_for_panic() => ShutdownReason::Bug,
        }
    }

    /// Spawns a Tokio task that forwards signals to the returned receiver. If any thread panics, the task sends
    /// [`ShutdownReason::Bug`] once and exits.
    pub(crate) fn into_shutdown_receiver(mut self) -> ShutdownReceiver {
        let (sender, receiver) = ShutdownReceiver::channel();
        tokio::spawn(boxed(async move {
            loop {
                let reason = self.next().await;
                if sender.send(reason).is_err() || reason == ShutdownReason::Bug {
                    return;
                }
            }
        }));
        receiver
    }

    /// Like [`Self::into_shutdown_receiver`], but a signal cancels the batch permanently, and so does a closed stdout.
    pub(crate) fn into_cancelling_receiver(mut self) -> Result<ShutdownReceiver, Error> {
        let (closed_sender, stdout_closed) = oneshot::channel::<()>();
        thread::Builder::new().name("stdout".to_owned()).spawn(move || {
            wait_until_stdout_is_closed();
            drop(closed_sender);
        })?;
        let (sender, receiver) = ShutdownReceiver::channel();
        tokio::spawn(boxed(async move {
            // One signal may stop both Titan and the reader. A second request would cut the shutdown short.
            let is_bug = tokio::select! {
                reason = self.next() => reason == ShutdownReason::Bug,
                _ = stdout_closed => false,
            };
            // Sending fails only if the batch has already finished.
            let _ = sender.send(if is_bug { ShutdownReason::Bug } else { ShutdownReason::Dropped });
        }));
        Ok(receiver)
    }
}

/// Blocks until the reader of stdout has closed its pipe or socket. Never returns if stdout is a file.
fn wait_until_stdout_is_closed() {
    let stdout = io::stdout();
    while poll(&mut [PollFd::new(&stdout, PollFlags::HUP)], None) == Err(rustix::io::Errno::INTR) {}
}

fn handled_signals() -> impl Iterator<Item = (SignalKind, ShutdownReason)> {
    let signals = [
        (SignalKind::hangup(), ShutdownReason::Hangup),
        (SignalKind::interrupt(), ShutdownReason::Interrupt),
        (SignalKind::terminate(), ShutdownReason::Terminate),
    ];
    signals.into_iter().filter(|(kind, _)| !is_ignored(kind.as_raw_value()))
}

/// Makes the signals terminate the process again, until the next [`SignalListener::install`].
///
/// Tokio never removes its handlers, so the default actions are emulated.
pub(crate) fn restore_default_actions() {
    USE_DEFAULT_ACTIONS.get_or_init(register_handlers).store(true, Ordering::SeqCst);
}

/// Registers the handlers that run before Tokio's. They emulate the default action while the returned flag is set, and
/// otherwise record the signal for [`shutdown::signal_received`].
fn register_handlers() -> Arc<AtomicBool> {
    let use_defaults = Arc::new(AtomicBool::new(true));
    for (kind, _) in handled_signals() {
        // Both calls fail only for unknown signals.
        let _ = signal_hook::flag::register_conditional_default(kind.as_raw_value(), Arc::clone(&use_defaults));
        let _ = signal_hook::flag::register(kind.as_raw_value(), shutdown::signal_flag());
    }
    use_defaults
}
