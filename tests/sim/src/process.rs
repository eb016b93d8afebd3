//! A simulated process: a main future and its "threads", which start late, wake up late and die together.

use std::future::{Future, poll_fn};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;
use std::{fmt, io};

use titan_platform::sync::lock;
use titan_random::Random;
use titan_store::system::{BoxFuture, Network, System};
use titan_wal::Storage;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::disk::Disk;
use crate::idle::idle;
use crate::oracle::Oracle;
use crate::scenario::{Delays, MachineId};
use crate::trace::in_process;

/// The machine that a process runs on, from its last boot.
#[derive(Clone)]
pub(crate) struct Boot {
    pub(crate) machine: MachineId,
    pub(crate) id: String,
    pub(crate) at: Instant,
    pub(crate) disk: Arc<Disk>,
}

pub(crate) struct Process {
    name: Arc<str>,
    boot: Boot,
    oracle: Arc<Oracle>,
    delays: Delays,
    random: Mutex<Random>,
    tasks: Mutex<Vec<AbortHandle>>,
    is_alive: AtomicBool,
}

impl Process {
    pub(crate) fn new(name: &str, boot: Boot, oracle: Arc<Oracle>, delays: Delays, random: Random) -> Arc<Self> {
        Arc::new(Self {
            name: name.into(),
            boot,
            oracle,
            delays,
            random: Mutex::new(random),
            tasks: Mutex::default(),
            is_alive: AtomicBool::new(true),
        })
    }

    /// Runs the main function after the start-up delay. When it returns, the threads die with the process.
    pub(crate) fn start(self: &Arc<Self>, main: impl Future<Output = ()> + 'static) {
        let process = Arc::clone(self);
        let delay = lock(&self.random).millis(1, self.delays.process_start_ms);
        self.spawn(async move {
            sleep(delay).await;
            main.await;
            process.abort();
        });
    }

    fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        if self.is_alive() {
            let name = Arc::clone(&self.name);
            let mut future = Box::pin(future);
            let task = spawn_local(poll_fn(move |context| in_process(&name, || future.as_mut().poll(context))));
            lock(&self.tasks).push(task.abort_handle());
        }
    }

    fn abort(&self) {
        self.is_alive.store(false, Ordering::Relaxed);
        lock(&self.tasks).drain(..).for_each(|task| task.abort());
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
/// Dropping their futures runs destructors that SIGKILL would not. The disk is hidden meanwhile, so that they delete nothing.
pub(crate) async fn kill(select: impl FnOnce() -> Vec<Arc<Process>>) {
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = ONE_AT_A_TIME.lock().await;
    idle().await;
    let processes: Vec<_> = select().into_iter().filter(|process| process.is_alive()).collect();
    let Some(first) = processes.first() else { return };
    let hidden = first.boot.disk.hide();
    for process in &processes {
        info!("killing {}", process.name);
        lock(&process.tasks).drain(..).for_each(|task| task.abort());
    }
    idle().await;
    drop(hidden);
    processes.iter().for_each(|process| process.abort());
}

impl fmt::Debug for Process {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

/// Runs a thread that takes up to `max_delay_ms` to react each time that it is woken.
async fn sluggish(mut thread: BoxFuture<'static, ()>, mut random: Random, max_delay_ms: u64) {
    while poll_fn(|context| Poll::Ready(thread.as_mut().poll(context))).await.is_pending() {
        let mut is_woken = false;
        poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        if random.chance(50) {
            sleep(random.millis(1, max_delay_ms)).await;
        }
    }
}

impl System for Process {
    fn boot_id(&self) -> String {
        self.boot.id.clone()
    }

    fn uptime(&self) -> Duration {
        self.boot.at.elapsed()
    }

    fn spawn_thread(&self, _name: &str, thread: BoxFuture<'static, ()>) -> io::Result<()> {
        let mut random = lock(&self.random).fork();
        let Delays { thread_start_ms, thread_wake_ms, .. } = self.delays;
        self.spawn(async move {
            sleep(random.millis(0, thread_start_ms)).await;
            if thread_wake_ms == 0 { thread.await } else { sluggish(thread, random, thread_wake_ms).await }
        });
        Ok(())
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let delay = lock(&self.random).millis(1, 1 + self.delays.thread_wake_ms);
        self.spawn(async move {
            sleep(delay).await;
            work();
        });
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn open_log(&self, path: &Path) -> io::Result<Arc<dyn Storage>> {
        self.boot.disk.open_log(path)
    }

    fn network_changes(&self) -> Network {
        // Only a manager asks for this, once, before it connects to its hosts.
        self.oracle.manager_started(self.boot.machine);
        Network::constant()
    }
}
