//! Connects a manager to agents, clients and the clock. The same driver runs a batch in the foreground and on the leader of
//! a detached batch; only the log, the transport and the sinks that it is given differ.
//!
//! - This file: the loop. One `select!` waits for all inputs; handling them is synchronous. [`clock`]: its time.
//! - [`recorder`]: the manager and its log. [`follower`]: replays another manager's log instead of driving agents.
//! - [`events`]: turns inputs into manager events. [`effects`]: carries out the effects that involve agents.
//! - [`requests`], [`control`], [`additions`], [`updates`], [`handover`]: clients' requests.
//! - [`host`], [`session`], [`handshake`], [`backoff`], [`connection`], [`ack_gate`], [`offers`], [`result_writer`],
//!   [`throttle`], [`disconnect`]: the task that serves one host. [`messages`]: what it exchanges with the loop.
//! - [`allocations`]: Slurm nodes and Kubernetes pods. [`staging`]: a task's input files.
//! - [`notification`], [`notify`], [`timeline`], [`ended`]: what observers, reports and the caller learn.

pub(crate) mod ack_gate;
pub(crate) mod additions;
pub(crate) mod allocations;
mod backoff;
pub(crate) mod clock;
pub(crate) mod connection;
mod control;
mod disconnect;
mod effects;
mod ended;
mod events;
pub mod follower;
mod handover;
pub mod handshake;
pub(crate) mod host;
pub(crate) mod messages;
pub mod notification;
mod notify;
mod offers;
pub(crate) mod recorder;
mod requests;
mod result_writer;
mod session;
pub(crate) mod staging;
pub(crate) mod throttle;
mod timeline;
pub(crate) mod updates;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_launch::{Allocator, Launcher};
use titan_manager::journal::past::Warnings;
use titan_manager::{Event, HostId, JobSpec, Manager, WorkerId};
use titan_project::reuse::Reuse;
use titan_store::dir::BatchDir;
use titan_store::ending::{Ending, Endings};
use titan_store::logs::Logs;
use titan_store::request::Call;
use titan_store::system::boxed;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use crate::tasks::JobTasks;
use crate::tasks::feed::Fed;
use additions::Additions;
use allocations::Allocations;
pub use ended::{Disposition, Ended};
use handover::Handover;
use host::{Common, HostTask};
use messages::{HostEvent, WorkerCommand};
use notification::Notification;
use recorder::Recorder;
use requests::Uncommitted;
use staging::Staging;
use timeline::Timeline;
use updates::Services;

/// Maximum number of host events that wait for the driver. Beyond it, connections stop reading.
pub(crate) const MAX_HOST_EVENTS: usize = 1_024;
/// Maximum number of inputs of one kind that are handled together.
const MAX_INPUTS_AT_ONCE: usize = 256;
/// Time between two calls of [`Observer::tick`].
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Receives notifications of what happens in a batch.
pub trait Observer {
    fn note(&mut self, notification: &Notification);

    /// Returns true to receive every message of every session.
    fn wants_sessions(&self) -> bool;

    /// Shows the manager's current state. Called ten times a second.
    fn tick(&mut self, manager: &Manager);

    /// Updates the status that other processes read, because a client is about to hear that it has changed.
    fn publish(&mut self, _manager: &Manager) {}
}

pub(crate) struct Settings {
    /// Time between two ticks of the manager.
    pub tick: Duration,
    /// Time that tasks get to stop.
    pub stop_timeout: Duration,
    /// True if all tasks contribute to one output, so that a result that cannot be stored ends the batch.
    pub has_single_output: bool,
    pub has_checkpoints: bool,
    /// True if output is printed in task order.
    pub keeps_order: bool,
    pub reuse: Reuse,
}

/// The jobs of a batch.
pub(crate) struct Jobs<'a> {
    pub sources: Vec<Arc<dyn JobTasks>>,
    pub staging: Staging,
    pub services: Services<'a>,
}

/// The hosts of a batch, and the signals that their tasks obey.
pub(crate) struct Hosts<'a> {
    pub additions: Additions<'a>,
    pub tasks: Vec<HostTask>,
    pub allocations: Allocations,
    pub pause: watch::Sender<bool>,
    pub stop: watch::Sender<bool>,
}

pub(crate) struct Inputs {
    pub hosts: mpsc::Receiver<HostEvent>,
    pub fed: mpsc::Receiver<Fed>,
    pub requests: mpsc::Receiver<Call>,
}

/// A worker whose session is open.
struct Connected {
    host: HostId,
    commands: mpsc::UnboundedSender<Vec<WorkerCommand>>,
    /// Commands that are sent together, because waking the connection costs more than a command.
    outbox: Vec<WorkerCommand>,
    /// True if the worker reads input files where they are.
    is_local: bool,
    slots: u32,
    /// True if the connection is broken, and reconnecting has failed.
    is_away: bool,
}

/// The running task of a host.
struct Started {
    host: HostId,
    launcher: Arc<dyn Launcher>,
    common: Weak<Common>,
    task: AbortHandle,
}

/// Why the loop ended.
enum Exit {
    Finished,
    /// A second signal, or a bug: nothing is waited for.
    Aborted,
    /// The batch was detached, and the next manager adopts the agents on these hosts.
    HandedOver(SortedSet<HostId>),
}

/// A running batch.
pub(crate) struct Driver<'a> {
    recorder: Recorder<'a>,
    directory: &'a BatchDir,
    settings: Settings,
    inputs: Inputs,
    sources: Vec<Arc<dyn JobTasks>>,
    staging: Staging,
    services: Services<'a>,
    service_logs: Logs,
    unstarted_hosts: Vec<HostTask>,
    started: Vec<Started>,
    additions: Additions<'a>,
    connections: SortedMap<WorkerId, Connected>,
    allocations: Allocations,
    pause: watch::Sender<bool>,
    stop: watch::Sender<bool>,
    timeline: Timeline,
    uncommitted: VecDeque<Uncommitted>,
    handover: Handover,
    /// Number of consecutive results that could not be stored.
    unstored: u32,
    /// The warnings that this and earlier managers have logged.
    warnings: Warnings,
    /// Number of results that are left to a resume.
    undelivered: u32,
    /// When a signal or a request first asked the batch to stop.
    stop_requested_at: Option<Instant>,
}

impl<'a> Driver<'a> {
    pub(crate) fn new(
        recorder: Recorder<'a>,
        directory: &'a BatchDir,
        settings: Settings,
        Jobs { sources, staging, services }: Jobs<'a>,
        Hosts { additions, tasks, allocations, pause, stop }: Hosts<'a>,
        inputs: Inputs,
        warnings: Warnings,
    ) -> Self {
        Self {
            recorder,
            directory,
            settings,
            inputs,
            sources,
            staging,
            services,
            service_logs: Logs::of(directory.path()),
            unstarted_hosts: tasks,
            started: Vec::new(),
            additions,
            connections: SortedMap::new(),
            allocations,
            pause,
            stop,
            timeline: Timeline::new(Instant::now()),
            uncommitted: VecDeque::new(),
            handover: Handover::None,
            unstored: 0,
            warnings,
            undelivered: 0,
            stop_requested_at: None,
        }
    }

    /// Runs the jobs until all have ended, then disconnects from the hosts. `is_cancelled`: the log has a request to cancel.
    pub(crate) async fn run(mut self, jobs: Vec<JobSpec>, is_cancelled: bool, endings: &mut Endings) -> Ended {
        for host in self.unstarted_hosts.iter().map(|host| host.id).collect::<Vec<_>>() {
            self.handle(Event::HostStarting { host });
        }
        for host in self.allocations.hosts().collect::<Vec<_>>() {
            self.handle(Event::HostLater { host });
            self.notify(&Notification::Unneeded { host });
        }
        // The manager knows every restored task before any agent reports what it runs.
        self.handle(Event::Submit(jobs));
        if is_cancelled {
            self.cancel();
        }
        let mut tasks = JoinSet::new();
        self.start_hosts(&mut tasks);
        let exit = self.decide(&mut tasks, endings).await;
        self.inputs.requests.close();
        self.additions.new_host = None;
        self.unstarted_hosts.clear();
        let started = std::mem::take(&mut self.started);
        self.close_timeline();
        match exit {
            Exit::HandedOver(adopted) => self.leave(tasks, started, &adopted, endings).await,
            exit => {
                let ended = self.finish(tasks, matches!(exit, Exit::Aborted), endings).await;
                let unreleased = started.iter().filter_map(|it| it.launcher.allocator()?.held()).collect();
                Ended { unreleased, ..ended }
            }
        }
    }

    fn start_hosts(&mut self, tasks: &mut JoinSet<()>) {
        let start = |host: HostTask| Started {
            host: host.id,
            launcher: Arc::clone(&host.launcher),
            common: Arc::downgrade(&host.common),
            task: tasks.spawn(boxed(host.run())),
        };
        self.started.extend(self.unstarted_hosts.drain(..).map(start));
    }

    async fn decide(&mut self, tasks: &mut JoinSet<()>, endings: &mut Endings) -> Exit {
        let mut ticks = interval(self.settings.tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut refreshes = interval(REFRESH_INTERVAL);
        refreshes.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut host_events = Vec::new();
        let mut fed = Vec::new();
        let mut workers_dropped_at = None;
        let mut halt_deadline = None;
        while !self.is_over() {
            let wake = self.recorder.manager.next_wake().map(|wake| self.recorder.clock.instant(wake));
            let stop_deadline = workers_dropped_at.or(self.stop_requested_at).map(|at| at + self.settings.stop_timeout);
            let is_halting = stop_deadline.is_none() && self.recorder.manager.is_stopping_tasks();
            halt_deadline =
                is_halting.then(|| halt_deadline.unwrap_or_else(|| Instant::now() + self.settings.stop_timeout));
            self.send_out();
            // The next manager would not know of an agent on a host whose addition is not committed.
            if self.uncommitted.is_empty() {
                self.start_hosts(tasks);
            }
            tokio::select! {
                1.. = self.inputs.hosts.recv_many(&mut host_events, MAX_INPUTS_AT_ONCE) => self.on_host_events(&mut host_events),
                1.. = self.inputs.fed.recv_many(&mut fed, MAX_INPUTS_AT_ONCE), if stop_deadline.is_none() => self.on_fed(&mut fed),
                Some(call) = self.inputs.requests.recv() => self.on_request(call),
                Some(joined) = tasks.join_next() => resume_panic(joined),
                staged = self.staging.next() => self.on_staged(staged),
                progress = self.recorder.progress() => self.on_progress(progress),
                _ = ticks.tick() => self.handle(Event::Tick),
                () = until(wake) => self.handle(Event::Tick),
                _ = refreshes.tick() => {
                    self.refresh();
                    if let Some(adopted) = self.advance_handover().await {
                        return Exit::HandedOver(adopted);
                    }
                }
                ending = endings.next() => if self.on_ending(ending) {
                    return Exit::Aborted;
                },
                () = until(halt_deadline) => {
                    halt_deadline = None;
                    self.handle(Event::StopTimedOut);
                }
                () = until(stop_deadline) => match workers_dropped_at.replace(Instant::now()) {
                    None => self.drop_workers(),
                    Some(_) => break,
                },
            }
        }
        Exit::Finished
    }

    async fn finish(mut self, tasks: JoinSet<()>, mut is_aborted: bool, endings: &mut Endings) -> Ended {
        self.acknowledge_committed();
        self.uncommitted.clear();
        self.recorder.sink.lift_limits();
        self.recorder.abandon().into_iter().for_each(|effect| self.apply(effect));
        self.send_out();
        // No host is needed any more, although the sinks may still have much to do.
        self.stop.send_replace(true);
        let deadline = disconnect::deadline(Instant::now(), self.stop_requested_at);
        self.recorder.ended.is_open = self.recorder.manager.counts().is_growing;
        if !is_aborted {
            // After a signal, a reader of stdout that does not read can delay the exit only for so long.
            let limit = if self.recorder.ended.ending.is_some() { self.settings.stop_timeout } else { Duration::MAX };
            is_aborted = tokio::select! {
                finished = timeout(limit, self.recorder.finish_sinks(endings)) => finished.unwrap_or(false),
                never = disconnect::discard_events(&mut self.inputs.hosts) => match never {},
            };
        }
        self.recorder.stop_sinks().await;
        if self.recorder.ended.disposition == Disposition::Cancelled
            && self.recorder.ended.written.is_none()
            && self.recorder.sink.prints()
        {
            self.directory.keep_unprinted().unwrap_or_else(|error| self.recorder.fail(error));
        }
        self.wait_for_disconnect(tasks, deadline, is_aborted, endings).await;
        self.recorder.ended
    }

    /// Drops the connections to the adopted hosts without a message, and tells the other agents to exit.
    async fn leave(
        mut self,
        mut tasks: JoinSet<()>,
        mut started: Vec<Started>,
        adopted: &SortedSet<HostId>,
        endings: &mut Endings,
    ) -> Ended {
        started.retain(|it| adopted.contains(&it.host));
        // Dropping this would start the guard, which cancels the allocations that have not been handed over.
        let common = started.first().and_then(|it| it.common.upgrade());
        started.iter().for_each(|it| it.task.abort());
        while started.iter().any(|it| !it.task.is_finished()) {
            tasks.join_next().await.into_iter().for_each(resume_panic);
        }
        started.iter().filter_map(|it| it.launcher.allocator()).for_each(Allocator::hand_over);
        drop(common);
        self.stop.send_replace(true);
        self.pause.send_replace(false);
        self.wait_for_disconnect(tasks, disconnect::deadline(Instant::now(), None), false, endings).await;
        self.recorder.leave().await
    }

    fn refresh(&mut self) {
        self.update_timeline();
        self.recorder.refresh();
        let events = self.allocations.review(&self.recorder.manager, Instant::now());
        events.into_iter().for_each(|event| self.handle(event));
    }

    /// Starts to stop the batch. Returns true if the driver must exit at once.
    fn on_ending(&mut self, ending: Ending) -> bool {
        let is_second = self.recorder.ended.ending.is_some();
        // A terminal that is closed may send its signal twice.
        if is_second && ending == Ending::Hangup {
            return false;
        }
        self.recorder.ended.ending = Some(ending);
        // After a bug, what is waited for may never come.
        if is_second || ending == Ending::Bug {
            return true;
        }
        self.notify(&Notification::Stopping(ending));
        self.request_stop();
        false
    }

    fn request_stop(&mut self) {
        self.recorder.sink.lift_limits();
        self.stop_requested_at.get_or_insert_with(Instant::now);
        self.handle(Event::Cancel);
    }

    fn is_over(&self) -> bool {
        self.recorder.ended.verdict.is_some() || self.recorder.ended.write_error.is_some()
    }

    /// Gives up the workers whose tasks did not stop in time.
    fn drop_workers(&mut self) {
        for worker in self.connections.keys().copied().collect::<Vec<_>>() {
            self.handle(Event::SessionLost { worker, is_dead: false });
        }
        self.handle(Event::StopTimedOut);
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Propagates the panic of a host's task.
fn resume_panic(joined: Result<(), JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
