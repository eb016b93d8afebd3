//! The Tokio runtime. A command that needs async I/O creates its own runtime, and shuts it down when its future
//! completes.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::pin::Pin;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use titan_config::Error;

/// Number of threads that poll futures.
const WORKER_THREADS: usize = 2;
/// Maximum time to wait for background work when the runtime shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed after a panic for the driver's per-host supervisors, which run in the background, to shut down their
/// agents.
const PANIC_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Runs a future to completion on a new runtime.
///
/// # Panics
///
/// Propagates a panic of the future.
pub fn block_on<T, E: From<Error>>(future: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let mut output = None;
    block_on_boxed(Box::pin(async { output = Some(future.await) }))?;
    output.expect("the future has completed")
}

/// The non-generic part of [`block_on`], which avoids compiling the runtime for every future type.
fn block_on_boxed(future: Pin<Box<dyn Future<Output = ()> + '_>>) -> Result<(), Error> {
    let runtime = build_runtime().map_err(|error| {
        let hint = "stop some of your processes, or raise the process limit (ulimit -u)";
        Error::local(format!("cannot start threads: {error}")).with_hint(hint)
    })?;
    let result = panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(future)));
    if result.is_err() {
        // Unwinding has dropped the future's channels. The host supervisors see this as a request to shut down.
        runtime.block_on(tokio::time::sleep(PANIC_GRACE_PERIOD));
    }
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result.map_err(|panic| panic::resume_unwind(panic))
}

fn build_runtime() -> io::Result<Runtime> {
    check_can_spawn_threads()?;
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(WORKER_THREADS).thread_keep_alive(Duration::MAX).enable_all().build()?;
    // Start one blocking thread now, so that blocking work can still run if the thread limit is reached later.
    drop(runtime.spawn_blocking(|| ()));
    Ok(runtime)
}

/// Checks that all of the runtime's threads can be spawned, because Tokio panics if spawning fails.
fn check_can_spawn_threads() -> io::Result<()> {
    let exit_lock = Mutex::new(());
    let guard = exit_lock.lock();
    thread::scope(|scope| {
        // No thread can exit before the guard is dropped, so they all exist at the same time. The extra thread stands
        // for Tokio's first blocking thread.
        let spawn_thread = |_| thread::Builder::new().spawn_scoped(scope, || drop(exit_lock.lock()));
        let handles = (0..=WORKER_THREADS).map(spawn_thread).collect::<io::Result<Vec<_>>>();
        drop(guard);
        handles.map(drop)
    })
}
