//! Runs async code. A command that waits for hosts, or for several things at once, has a runtime of its own for as long
//! as that takes.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::pin::Pin;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use titan_config::Error;

/// Number of threads for everything that doesn't block.
const WORKERS: usize = 2;
/// Longest time that unfinished work may take after a command has come to its end.
const LEAVE_SPAN: Duration = Duration::from_secs(1);

/// Time that hosts get to part after the future has panicked.
const PART_SPAN: Duration = Duration::from_millis(500);

/// Runs a future to its end.
///
/// # Panics
/// The future has panicked.
pub fn block_on<T, E: From<Error>>(future: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let mut outcome = None;
    run(Box::pin(async { outcome = Some(future.await) }))?;
    outcome.expect("the future has come to its end")
}

/// Does the same for every type of future, so that the runtime is compiled once.
fn run(future: Pin<Box<dyn Future<Output = ()> + '_>>) -> Result<(), Error> {
    let runtime = start().map_err(|error| {
        let hint = "stop some of your processes, or raise the process limit (ulimit -u)";
        Error::local(format!("cannot start threads: {error}")).with_hint(hint)
    })?;
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(future)));
    if outcome.is_err() {
        // Everything that the future owned is gone. By that each host's task sees that titan ends.
        runtime.block_on(tokio::time::sleep(PART_SPAN));
    }
    runtime.shutdown_timeout(LEAVE_SPAN);
    outcome.map_err(|panic| panic::resume_unwind(panic))
}

fn start() -> io::Result<Runtime> {
    check_room()?;
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(WORKERS).thread_keep_alive(Duration::MAX).enable_all().build()?;
    // Starts one thread for blocking work. It does that work even when no other thread can be started.
    drop(runtime.spawn_blocking(|| ()));
    Ok(runtime)
}

/// Checks that as many threads can be started as the runtime will start. The runtime panics where they can't.
fn check_room() -> io::Result<()> {
    let barrier = Mutex::new(());
    let guard = barrier.lock();
    thread::scope(|scope| {
        // The threads wait for the lock, so that all are there at the same time.
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(barrier.lock()));
        let started = (0..=WORKERS).map(start).collect::<io::Result<Vec<_>>>();
        drop(guard);
        started.map(drop)
    })
}
