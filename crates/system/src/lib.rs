//! An abstraction over the operating system services that a batch uses: threads, log files, the boot ID, the uptime and
//! network changes.
//!
//! The only other sources of nondeterminism are tokio's timers and the connections to agents. The simulator replaces
//! those two and [`System`], which lets it run the production code on one thread in virtual time.

#![forbid(unsafe_code)]

mod network;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime};

use titan_wal::WalStorage;
use tokio::sync::oneshot;

pub use network::NetworkWatcher;
pub use titan_platform::power::SleepInhibitor;

/// A future whose type is erased.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of a future before it is spawned. This reduces code size, because tokio generates four copies of its
/// task code for each distinct future type.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(future)
}

/// Runs `work` with [`System::spawn_blocking`]. The returned receiver yields an error if `work` panics.
pub fn run_blocking<T: Send + 'static>(
    system: &dyn System,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    system.spawn_blocking(Box::new(move || drop(sender.send(work()))));
    receiver
}

/// Returns the wall-clock time in Unix milliseconds. The clock can jump, so leases must not depend on it.
pub fn now_ms() -> u64 {
    #[expect(clippy::disallowed_methods, reason = "used for display, and to measure time across manager restarts")]
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// The operating system services that a batch depends on.
pub trait System: Send + Sync + Debug {
    /// Returns an ID that changes when the machine reboots, or an empty string if there is none.
    fn boot_id(&self) -> String;

    /// Returns the time since boot, including time spent suspended.
    fn uptime(&self) -> Duration;

    /// Runs `work` on its own thread, where it may block. That thread has no tokio runtime: it can use channels, but
    /// must use [`System::sleep`] instead of tokio's timers.
    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()>;

    /// Runs a short blocking call on a thread pool. The caller must be in a tokio runtime.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// Pauses a thread that [`System::spawn_thread`] started.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Opens or creates an append-only file.
    fn open_log(&self, path: &Path) -> io::Result<Arc<dyn WalStorage>>;

    /// Subscribes to changes of network interfaces, addresses and routes.
    fn network_changes(&self) -> NetworkWatcher;

    /// Keeps the machine from sleeping when idle, until the result is dropped. Returns `None` if that is impossible.
    fn inhibit_sleep(&self) -> Option<SleepInhibitor>;
}

/// The real operating system.
#[derive(Debug, Clone, Copy)]
pub struct RealSystem;

impl System for RealSystem {
    fn boot_id(&self) -> String {
        titan_platform::machine::boot_id().unwrap_or_default()
    }

    fn uptime(&self) -> Duration {
        titan_platform::machine::uptime()
    }

    fn spawn_thread(&self, name: &str, mut work: BoxFuture<'static, ()>) -> io::Result<()> {
        // Use a minimal executor instead of a tokio runtime. These threads call user-provided iterators, which may
        // start their own runtime.
        let run = move || {
            let waker = Waker::from(Arc::new(UnparkWaker(thread::current())));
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

    fn open_log(&self, path: &Path) -> io::Result<Arc<dyn WalStorage>> {
        titan_wal::open_file(path)
    }

    fn network_changes(&self) -> NetworkWatcher {
        NetworkWatcher::spawn()
    }

    fn inhibit_sleep(&self) -> Option<SleepInhibitor> {
        SleepInhibitor::start()
    }
}

struct UnparkWaker(Thread);

impl Wake for UnparkWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
