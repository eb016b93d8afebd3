//! The operating system as a batch uses it: threads, log files, the boot clock and [`network`] changes.
//!
//! Everything else that is not deterministic comes from tokio (timers) or from a launch `Transport`.
//! The simulation replaces all three, and so runs the production code on one thread in virtual time.

mod network;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use titan_wal::Storage;
use tokio::sync::oneshot;

pub use network::Network;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of a future that is to be spawned. Tokio compiles a task's code four times for each type of future.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(future)
}

/// Runs `work` with [`System::spawn_blocking`]. Receiving its result fails if it has panicked.
pub fn blocking<T: Send + 'static>(
    system: &dyn System,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    system.spawn_blocking(Box::new(move || drop(sender.send(work()))));
    result
}

/// The services that one process gets from its machine.
pub trait System: Send + Sync + Debug {
    /// Returns an ID that changes when the machine reboots, or an empty string if there is none.
    fn boot_id(&self) -> String;

    /// Returns the time since the boot, including time spent suspended.
    fn uptime(&self) -> Duration;

    /// Runs `work` on its own thread, where it may block. That thread has no tokio runtime: it can use channels, but
    /// must use [`System::sleep`] instead of tokio's timers.
    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()>;

    /// Runs a short blocking call on a thread pool. The caller must be in a tokio runtime.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// Pauses a thread that [`System::spawn_thread`] started.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Opens or creates an append-only file.
    fn open_log(&self, path: &Path) -> io::Result<Arc<dyn Storage>>;

    /// Subscribes to changes of network interfaces, addresses and routes.
    fn network_changes(&self) -> Network;
}

/// The real operating system.
#[derive(Debug, Clone, Copy)]
pub struct Os;

impl System for Os {
    fn boot_id(&self) -> String {
        titan_platform::machine::boot_id().unwrap_or_default()
    }

    fn uptime(&self) -> Duration {
        titan_platform::machine::since_boot()
    }

    fn spawn_thread(&self, name: &str, mut work: BoxFuture<'static, ()>) -> io::Result<()> {
        // Not a tokio runtime: these threads call into users' iterators, which may start a runtime themselves.
        let run = move || {
            let waker = Waker::from(Arc::new(Unpark(thread::current())));
            while work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                thread::park();
            }
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move { thread::sleep(duration) })
    }

    fn open_log(&self, path: &Path) -> io::Result<Arc<dyn Storage>> {
        titan_wal::open_file(path)
    }

    fn network_changes(&self) -> Network {
        Network::listen()
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
