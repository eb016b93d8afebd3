//! Runs commands. Each task is a tree of processes with a group of its own. Its output is sent while it runs, and it ends as a whole.
//!
//! # Layout
//! - this file: the jobs and attempts, and the listener that hears of them.
//! - [`run`]: one attempt from its spawn to its end; [`ending`]: its outcome.
//! - [`command`]: makes a program of words, environment and folder; [`search`]: finds its file.
//! - [`mod@line`]: finds the commands in a line of sh; [`interpreter`]: finds what a program needs to begin.
//! - [`environment`]: the variables of a task or a setup.
//! - [`start`]: starts an attempt's process, or explains why that failed.
//! - [`chunk`]: writes a chunk of a split file to a task's stdin.
//! - [`tree`]: finds all processes of a task and ends them.
//! - [`output`]: passes on a task's output as records, with a bound on what waits; [`overflow`]: keeps the rest on the disk.
//! - [`limits`]: an attempt's cores, counted resources and cgroup.
//! - [`exhaustion`]: tells whether the kernel has just killed something for memory.
//! - [`service`]: commands that run as long as others need them.
//! - [`setup`]: runs a job's setup on the host before its first task.
//! - [`scratch`]: the agent's scratch directory; [`directory`]: an attempt's task directory in it.
//! - [`outputs`]: sends a task's files; [`checkpoint`]: restores and saves its checkpoint.
//! - [`watcher`]: the process above the agent that ends what a dead agent leaves; [`lease`]: lets it end an agent that stands
//!   still when its lease is over.

mod checkpoint;
mod chunk;
mod command;
mod directory;
mod ending;
mod environment;
mod exhaustion;
mod interpreter;
pub(crate) mod lease;
mod limits;
mod line;
pub(crate) mod output;
mod outputs;
mod overflow;
mod run;
mod scratch;
mod search;
pub(crate) mod service;
mod setup;
mod start;
mod tree;
pub(crate) mod watcher;

use std::io::{self, PipeReader, PipeWriter, Write};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use rustix::process::Rlimit;
use titan_collections::{SortedMap, SortedSet};
use titan_platform::sync::lock;
use titan_proto::command::{CommandJob, CommandTask};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Configure, MAX_REASON_CHARS, MAX_SLOTS, Outcome, ToManager};
use titan_proto::service::Endpoint;

use crate::core::Computed;
use crate::crew::{Backlog, Crew, Turn};
use crate::descriptors;
use crate::files::kept::KeptStore;
use crate::files::pool::Pool;
use crate::files::{Staged, parked};
use crate::gpu::Gpus;
use crate::panics;
use crate::room;
use environment::Inherited;
use limits::Shares;
use output::{Budget, Sink};
pub(crate) use scratch::ScratchRoot;
use search::Found;
use service::Replica;
use service::known::Known;

/// Number of files that a running attempt has open: two pipes of its output, both ends of the pipe that stops it, and its pidfd. While it
/// is spawned there are also the ends that become its own, its cgroup's file and, in the child alone, its `oom_score_adj`.
pub(crate) const FILES_EACH: u64 = 10;

/// Stack of an attempt's thread, in bytes. The thread reads two pipes, 64 KiB at a time.
const STACK_BYTES: usize = 256 << 10;

/// Size from which on output is passed on at once, in bytes.
const URGENT_BYTES: usize = 4 << 10;

/// Maximum number of different warnings that an agent sends.
const MAX_WARNINGS: usize = 20;

/// News from an attempt's thread.
pub(crate) enum AttemptNews {
    /// The attempt begins, after it has waited for a slot.
    Begun,
    /// The task has written something.
    Wrote(Vec<u8>),
    /// A message for the manager.
    Message(ToManager),
    /// The next part of a checkpoint.
    CheckpointData(Vec<u8>),
    /// The end of a checkpoint, with its length and CRC-32 if it is complete.
    CheckpointEnd(TaskId, Option<(u64, u32)>),
    /// A replica of a service is ready at that place.
    Ready(Endpoint),
    /// A replica has written something for its log.
    Said(TaskId, Vec<u8>),
    /// The attempt has ended.
    Ended(Computed),
}

/// Hears of attempts, on their threads. `can_wait`: the news needn't be handled at once.
pub(crate) trait Listener: Send + Sync {
    /// Takes news of an attempt, in the order in which things happen to it.
    fn hear(&self, attempt: AttemptId, news: AttemptNews, can_wait: bool);
}

/// Data that the commands of this host have in common.
#[derive(Debug)]
pub(crate) struct Here {
    pub(crate) batch: String,
    pub(crate) host: String,
    scratch: Arc<ScratchRoot>,
    shares: Arc<Shares>,
    pub(crate) services: Arc<Known>,
    /// Limit of open files for tasks. None: the agent's own.
    open_files: Option<Rlimit>,
    pool: Arc<Pool>,
    kept: KeptStore,
    /// Size of the caches that tasks have sent for their successors.
    sent_cache_bytes: AtomicU64,
    cache_bytes: u64,
    /// The end and the length of the host's allocation.
    allocation: Option<(Instant, Duration)>,
    /// Number of managers that have taken the agent over.
    pub(crate) session: AtomicU64,
    /// Read while an attempt moves files out of its directory, and written when the agent exits.
    exiting: RwLock<()>,
    warnings: Mutex<SortedSet<String>>,
}

impl Here {
    /// Makes room for the open files of so many tasks, and notes the user's own limit, which they get back.
    pub(crate) fn new(configure: Configure, scratch: Arc<ScratchRoot>) -> Self {
        let Configure { batch, host, slots, cache_bytes, kept_key, time_left_ms, .. } = configure;
        let before = descriptors::limit();
        descriptors::make_room(slots.into(), FILES_EACH);
        let told = std::env::var(descriptors::VARIABLE).ok().and_then(|limit| limit.parse().ok());
        let open_files = told.or(before).filter(|own| Some(*own) != descriptors::limit()).map(descriptors::lowered);
        let services = Arc::new(Known::new(Arc::clone(&scratch)));
        let allocation =
            time_left_ms.map(Duration::from_millis).and_then(|left| Some((Instant::now().checked_add(left)?, left)));
        Self {
            batch,
            host,
            scratch,
            shares: Arc::default(),
            services,
            open_files,
            pool: Arc::default(),
            kept: KeptStore::new(kept_key),
            sent_cache_bytes: AtomicU64::new(0),
            cache_bytes,
            allocation,
            session: AtomicU64::new(0),
            exiting: RwLock::default(),
            warnings: Mutex::default(),
        }
    }

    pub(crate) fn gpus(&self) -> &Arc<Gpus> {
        &self.shares.gpus
    }

    /// Waits until no attempt moves files, and moves idle project copies to the host cache. While the result is held, attempts
    /// leave their directories alone.
    pub(crate) fn shut_down(&self) -> RwLockWriteGuard<'_, ()> {
        let exiting = self.exiting.write().unwrap_or_else(PoisonError::into_inner);
        parked::park(self.pool.drain_projects(), self.cache_bytes);
        exiting
    }

    /// Sends a warning to the user, unless it was sent before.
    fn warn(&self, teller: &Teller, mut text: String) {
        text.truncate(text.floor_char_boundary(MAX_REASON_CHARS));
        let mut warnings = lock(&self.warnings);
        if warnings.len() < MAX_WARNINGS && warnings.insert(text.clone()) {
            drop(warnings);
            teller.tell(AttemptNews::Message(ToManager::Warning { text }), false);
        }
    }
}

/// A job, and the environment that its setup left once that has run.
#[derive(Debug)]
pub(crate) struct LoadedJob {
    pub(crate) spec: CommandJob,
    pub(crate) environment: Mutex<Option<Result<Arc<Inherited>, Outcome>>>,
    pub(crate) found: Found,
}

/// An attempt, with all that its thread needs.
pub(crate) struct Attempt {
    pub(crate) id: AttemptId,
    pub(crate) task: TaskId,
    pub(crate) tried: u32,
    /// Number of its slot, from 1. No two running attempts have the same.
    pub(crate) slot: u32,
    pub(crate) job: Arc<LoadedJob>,
    pub(crate) command: CommandTask,
    pub(crate) staged: Staged,
    pub(crate) here: Arc<Here>,
    pub(crate) sink: Sink,
    /// The replica, if the attempt runs a service.
    replica: Option<Replica>,
    teller: Teller,
    stop: Arc<Stop>,
}

/// Returns the message for a task that took longer than it may.
pub(crate) fn timed_out(timeout_ms: u64) -> String {
    match timeout_ms.is_multiple_of(1_000) {
        true => format!("timed out after {}s", timeout_ms / 1_000),
        false => format!("timed out after {timeout_ms}ms"),
    }
}

/// Commands that run.
pub(crate) struct Processes {
    here: Arc<Here>,
    jobs: SortedMap<JobId, Arc<LoadedJob>>,
    /// Attempts that run or wait for a slot.
    started: SortedMap<AttemptId, Arc<Stop>>,
    pub(crate) crew: Crew,
    /// Threads for services, which take no slot.
    pub(crate) services: Crew,
    listener: Arc<dyn Listener>,
    budget: Arc<Budget>,
}

/// Order to a running attempt that isn't to be stopped at once.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Order {
    /// End of a replica that nothing needs any more. It ends gently, and what it leaves counts.
    Retire,
    /// The replica has failed, for this reason.
    End(String),
}

/// Way for the deciding thread to make an attempt's thread end the task.
#[derive(Default)]
struct Stop(Mutex<StopState>);

#[derive(Default)]
struct StopState {
    is_stopped: bool,
    /// Pipe for an attempt that has begun. Closing it tells the attempt's thread to stop. A byte in it tells of an order.
    pipe: Option<PipeWriter>,
    /// The first order.
    order: Option<Order>,
}

impl Stop {
    /// Returns the pipe that tells the attempt's thread to stop. None: the attempt was stopped already.
    fn begin(&self) -> io::Result<Option<PipeReader>> {
        let mut state = lock(&self.0);
        if state.is_stopped || state.order.is_some() {
            return Ok(None);
        }
        let (stopped, stop) = io::pipe()?;
        state.pipe = Some(stop);
        Ok(Some(stopped))
    }

    fn stop(&self) {
        let mut state = lock(&self.0);
        state.is_stopped = true;
        state.pipe = None;
    }

    /// Gives an order, unless there was one before.
    fn order(&self, order: Order) {
        let mut state = lock(&self.0);
        if state.order.is_none() {
            state.order = Some(order);
            if let Some(pipe) = &mut state.pipe {
                // The pipe holds a byte, whether anybody reads it or not.
                let _ = pipe.write_all(&[0]);
            }
        }
    }

    fn ordered(&self) -> Option<Order> {
        lock(&self.0).order.clone()
    }

    /// Closes the pipe as soon as the attempt has ended, and not only when somebody has heard of that.
    fn end(&self) {
        lock(&self.0).pipe = None;
    }
}

impl Processes {
    pub(crate) fn new(here: Arc<Here>, slots: u32, budget: Arc<Budget>, listener: Arc<dyn Listener>) -> Self {
        let crew = Crew::new(slots, |_| "task".to_owned(), STACK_BYTES);
        let services = Crew::new(MAX_SLOTS, |_| "service".to_owned(), STACK_BYTES);
        Self { here, jobs: SortedMap::new(), started: SortedMap::new(), crew, services, listener, budget }
    }

    pub(crate) fn prepare(&mut self, job: JobId, spec: CommandJob) {
        self.jobs.insert(job, Arc::new(LoadedJob { spec, environment: Mutex::default(), found: Found::default() }));
    }

    /// Returns true if there are jobs of commands, and so may be attempts.
    pub(crate) fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Starts an attempt. If it `waits`, it begins in the next free slot, and the listener hears when it does. The listener also hears of
    /// its output and its end, unless the attempt is withdrawn or can't begin, which is an error.
    pub(crate) fn start(
        &mut self,
        (id, task, tried): (AttemptId, TaskId, u32),
        command: CommandTask,
        staged: Staged,
        waits: bool,
    ) -> Result<(), Outcome> {
        let Some(job) = self.jobs.get(&task.job).cloned() else {
            return Err(Outcome::failed("the agent did not receive the job specification"));
        };
        let crew = if job.spec.service.is_some() { &self.services } else { &self.crew };
        let teller = Teller { attempt: id, listener: Arc::clone(&self.listener), backlog: crew.backlog() };
        let writes = teller.clone();
        let chunk = move |bytes: Vec<u8>| {
            let is_little = bytes.len() < URGENT_BYTES;
            writes.tell(AttemptNews::Wrote(bytes), is_little);
        };
        let stop = Arc::new(Stop::default());
        self.started.insert(id, Arc::clone(&stop));
        let attempt = Box::new(Attempt {
            id,
            task,
            tried,
            slot: 0,
            job,
            command,
            staged,
            here: Arc::clone(&self.here),
            sink: Sink::new(Arc::clone(&self.budget), Arc::clone(&self.here.scratch), Box::new(chunk)),
            replica: None,
            teller,
            stop,
        });
        crew.give(id, move |turn| {
            if waits {
                attempt.teller.tell(AttemptNews::Begun, true);
            }
            attempt.take_turn(turn);
        });
        Ok(())
    }

    /// Ends an attempt. True: it hadn't begun, and nothing is heard of it.
    pub(crate) fn stop(&mut self, attempt: AttemptId) -> bool {
        if self.withdraw(attempt) {
            return true;
        }
        if let Some(stop) = self.started.get(&attempt) {
            stop.stop();
        }
        false
    }

    /// Ends a replica of a service gently. True: it hadn't begun, and nothing is heard of it.
    pub(crate) fn retire(&mut self, attempt: AttemptId) -> bool {
        if self.withdraw(attempt) {
            return true;
        }
        if let Some(stop) = self.started.get(&attempt) {
            stop.order(Order::Retire);
        }
        false
    }

    /// Withdraws an attempt. True: it hadn't begun and never will, and nothing is heard of it.
    pub(crate) fn withdraw(&mut self, attempt: AttemptId) -> bool {
        let is_withdrawn = self.crew.withdraw(attempt) || self.services.withdraw(attempt);
        if is_withdrawn {
            self.ended(attempt);
        }
        is_withdrawn
    }

    /// Does what is due now and then.
    pub(crate) fn look_around(&self) {
        self.crew.replace_ended();
        self.services.replace_ended();
        if !self.started.is_empty() {
            self.here.shares.exhaustion.was_just_now();
        }
    }

    /// Returns true if that attempt is a command's and was started.
    pub(crate) fn has(&self, attempt: AttemptId) -> bool {
        self.started.contains_key(&attempt)
    }

    pub(crate) fn ended(&mut self, attempt: AttemptId) {
        self.started.remove(&attempt);
        self.crew.replace_ended();
        self.services.replace_ended();
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.started.values().for_each(|stop| stop.stop());
    }
}

/// Way for an attempt's thread to reach the listener.
#[derive(Clone)]
struct Teller {
    attempt: AttemptId,
    listener: Arc<dyn Listener>,
    backlog: Backlog,
}

impl Teller {
    /// Passes on news. If it is little, it may wait while other attempts wait for slots.
    fn tell(&self, news: AttemptNews, is_little: bool) {
        self.listener.hear(self.attempt, news, is_little && self.backlog.has_more());
    }
}

impl Attempt {
    fn warn(&self, text: String) {
        self.here.warn(&self.teller, text);
    }

    /// Runs the attempt on this thread, or puts it back if there is no room for it now.
    fn take_turn(mut self: Box<Self>, turn: &Turn<'_>) {
        self.slot = turn.slot;
        // The CPU affinity stays on the thread.
        let marks_thread = self.job.spec.cpus > 0;
        let ended = match panics::caught(|| self.run_unless_stopped()) {
            Ok(Ok(ended)) => ended,
            Ok(Err(error)) if turn.is_in_vain() => Computed::ended(room::none(&self.here.host, &error.to_string())),
            Ok(Err(error)) => return turn.put_back(self.id, &error, move |turn| self.take_turn(turn)),
            Err(text) => {
                turn.end_thread();
                Computed::Failed { reason: format!("internal error in the agent (a bug in Titan): {text}") }
            }
        };
        if marks_thread {
            turn.end_thread();
        }
        self.teller.tell(AttemptNews::Ended(ended), !marks_thread);
    }

    /// Runs the attempt to its end. An error means that there was no room for it, as with [`run::run`].
    fn run_unless_stopped(&mut self) -> io::Result<Computed> {
        let Some(stopped) = self.stop.begin()? else { return Ok(Computed::Cancelled) };
        let ended = run::run(self, &stopped);
        self.stop.end();
        ended
    }
}
