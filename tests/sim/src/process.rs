//! A simulated process: a main future, plus one future for each of its threads.
//!
//! Threads start and wake up after random delays, and all of them stop when the process exits.

use std::future::{Future, poll_fn};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;
use std::{fmt, io};

use titan_platform::sync::lock;
use titan_random::SeededRng;
use titan_system::{BoxFuture, NetworkWatcher, System};
use titan_wal::WalStorage;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::disk::SimDisk;
use crate::idle::wait_until_idle;
use crate::oracle::Oracle;
use crate::scenario::{MachineId, MaxDelays};
use crate::trace::with_process_name;

/// The current boot of the machine that a process runs on.
#[derive(Clone)]
pub(crate) struct BootInfo {
    pub(crate) machine: MachineId,
    /// A random ID that changes with each boot.
    pub(crate) id: String,
    pub(crate) started_at: Instant,
    pub(crate) disk: Arc<SimDisk>,
}

pub(crate) struct SimProcess {
    name: Arc<str>,
    boot: BootInfo,
    oracle: Arc<Oracle>,
    max_delays: MaxDelays,
    rng: Mutex<SeededRng>,
    /// The tokio tasks that run the process's threads, including its main future.
    thread_handles: Mutex<Vec<AbortHandle>>,
    is_alive: AtomicBool,
}

impl SimProcess {
    pub(crate) fn new(
        name: &str,
        boot: BootInfo,
        oracle: Arc<Oracle>,
        max_delays: MaxDelays,
        rng: SeededRng,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: name.into(),
            boot,
            oracle,
            max_delays,
            rng: Mutex::new(rng),
            thread_handles: Mutex::default(),
            is_alive: AtomicBool::new(true),
        })
    }

    /// Runs `main` after a random startup delay. When `main` returns, all threads of the process are aborted.
    pub(crate) fn start(self: &Arc<Self>, main: impl Future<Output = ()> + 'static) {
        let process = Arc::clone(self);
        let delay = lock(&self.rng).millis_between(1, self.max_delays.process_start_ms);
        self.spawn(async move {
            sleep(delay).await;
            main.await;
            process.abort();
        });
    }

    /// Runs `future` as a thread of this process, unless the process has exited.
    fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        if self.is_alive() {
            let name = Arc::clone(&self.name);
            let mut future = Box::pin(future);
            let oracle = Arc::clone(&self.oracle);
            // A local agent stays awake, as if only Titan were stopped.
            let may_sleep = self.boot.machine == MachineId::LOCAL && !name.contains("agent");
            let handle = spawn_local(poll_fn(move |cx| {
                if may_sleep && oracle.laptop.is_asleep(cx.waker()) {
                    return Poll::Pending;
                }
                with_process_name(&name, || future.as_mut().poll(cx))
            }));
            lock(&self.thread_handles).push(handle.abort_handle());
        }
    }

    fn abort(&self) {
        self.is_alive.store(false, Ordering::Relaxed);
        for handle in lock(&self.thread_handles).drain(..) {
            handle.abort();
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.is_alive.load(Ordering::Relaxed)
    }
}

/// Kills the selected processes of one machine at the same instant, as SIGKILL does.
///
/// `select_processes` is called just before the kill, once no other tokio task can run.
///
/// Dropping a process's futures runs destructors, which would not run after SIGKILL. The machine's disk is made
/// inaccessible during the drop, so that those destructors cannot delete files.
pub(crate) async fn kill(select_processes: impl FnOnce() -> Vec<Arc<SimProcess>>) {
    // Serialize kills, because a disk cannot be hidden twice.
    static KILL_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _kill_guard = KILL_LOCK.lock().await;
    wait_until_idle().await;
    let processes: Vec<_> = select_processes().into_iter().filter(|process| process.is_alive()).collect();
    let Some(first_process) = processes.first() else { return };
    let hidden_disk = first_process.boot.disk.hide();
    for process in &processes {
        info!("killing {}", process.name);
        for handle in lock(&process.thread_handles).drain(..) {
            handle.abort();
        }
    }
    wait_until_idle().await;
    drop(hidden_disk);
    for process in &processes {
        process.abort();
    }
}

impl fmt::Debug for SimProcess {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

/// Runs `thread`, delaying half of its wakeups by up to `max_delay_ms`.
async fn run_with_wakeup_delays(mut thread: BoxFuture<'static, ()>, mut rng: SeededRng, max_delay_ms: u64) {
    while poll_fn(|cx| Poll::Ready(thread.as_mut().poll(cx))).await.is_pending() {
        // Stay pending until the waker that `thread` has just registered fires.
        let mut has_yielded = false;
        poll_fn(|_| if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        if rng.percent_chance(50) {
            sleep(rng.millis_between(1, max_delay_ms)).await;
        }
    }
}

impl System for SimProcess {
    fn boot_id(&self) -> String {
        self.boot.id.clone()
    }

    fn uptime(&self) -> Duration {
        self.boot.started_at.elapsed()
    }

    fn spawn_thread(&self, _name: &str, thread: BoxFuture<'static, ()>) -> io::Result<()> {
        let mut rng = lock(&self.rng).fork();
        let MaxDelays { thread_start_ms, thread_wake_ms, .. } = self.max_delays;
        self.spawn(async move {
            sleep(rng.millis_between(0, thread_start_ms)).await;
            if thread_wake_ms == 0 { thread.await } else { run_with_wakeup_delays(thread, rng, thread_wake_ms).await }
        });
        Ok(())
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let delay = lock(&self.rng).millis_between(1, 1 + self.max_delays.thread_wake_ms);
        self.spawn(async move {
            sleep(delay).await;
            work();
        });
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn open_log(&self, path: &Path) -> io::Result<Arc<dyn WalStorage>> {
        self.boot.disk.open_log(path)
    }

    fn inhibit_sleep(&self) -> Option<titan_system::SleepInhibitor> {
        None
    }

    fn network_changes(&self) -> NetworkWatcher {
        // Only a manager calls this method, once, before it connects to its hosts. The call therefore marks a manager's
        // start.
        self.oracle.record_manager_start(self.boot.machine);
        NetworkWatcher::disabled()
    }
}
