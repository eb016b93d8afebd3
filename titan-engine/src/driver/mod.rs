//! Drives a manager. The driver owns the clock, the hosts' tasks, the spool and the sink. It turns what happens into
//! events, writes records to the journal, and carries out effects in order, each when the records before it are on the
//! disk.
//!
//! # Layout
//! - this file: the loop. One `select!` waits for all that can happen; everything after it is synchronous.
//! - [`changes`]: services that are to run otherwise.
//! - [`events`]: turns news into events, about which the manager decides.
//! - [`effects`]: carries out what the manager wants.
//! - [`host`], [`greeting`], [`backoff`], [`network`], [`connection`], [`offers`]: one host from start to end.
//! - [`messages`]: messages between the driver and the tasks of hosts.
//! - [`lent`]: hosts that an engine such as Slurm lends.
//! - [`keeper`]: stores what a session's attempts send in the spool.
//! - [`staging`]: prepares a command's task, with its files.
//! - [`timeline`]: what reports tell beside the manager's records.
//! - [`disconnect`]: waits for the hosts to disconnect before titan exits.
//! - [`ended`]: how a batch has ended.
//! - [`telling`]: tells people and the journal what happens.
//! - [`note`]: the notes that progress and reports are made of.

pub(crate) mod allocations;
pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod connection;
mod disconnect;
mod effects;
mod ended;
mod events;
pub mod handshake;
pub(crate) mod host;
pub(crate) mod messages;
pub(crate) mod network;
pub mod notification;
mod notify;
pub(crate) mod offers;
pub(crate) mod result_writer;
pub(crate) mod staging;
mod timeline;
pub(crate) mod updates;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use titan_manager::journal::Gate;
use titan_manager::{Effect, Event, HostId, JobSpec, Manager, WorkerId};

use crate::deputy::home::Fetched;
use crate::ending::{Ending, Endings};
use crate::reuse::Reuse;
use crate::sinks::{Announcement, SinkNews, SinkThread, Written};
use crate::state::dir::BatchDir;
use crate::state::journal::{Durable, Journal};
use crate::state::logs::Logs;
use crate::state::spool::Spool;
use crate::tasks::JobTasks;
use crate::tasks::feed::Fed;
use allocations::Allocations;
use clock::Clock;
use effects::Times;
pub use ended::Ended;
use host::HostTask;
use messages::{HostEvent, WorkerCommand};
use notification::Notification;
use staging::Staging;
use timeline::Timeline;
use updates::Services;

/// Most news that may wait for the driver. Beyond it the connections wait.
pub const MAX_HOST_EVENTS: usize = 1_024;
/// Most news from hosts handled together.
const NEWS_AT_ONCE: usize = 256;
/// Most news of newly made tasks handled together.
const FED_AT_ONCE: usize = 256;
/// Time between two redraws of the progress.
const REDRAW_SPAN: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct Settings {
    /// Time between two ticks of the manager.
    pub tick: Duration,
    /// Time that tasks may take to stop when the batch is cancelled.
    pub stop: Duration,
    /// True if a result that can't be stored here ends the whole batch, not only its task.
    pub is_one: bool,
    /// Results of earlier batches that needn't be made again.
    pub reuse: Reuse,
    /// Hosts that another titan looks after, whose work this one follows.
    pub others: Vec<HostId>,
    /// True if the batch ends with this process, so that nothing is recorded and no disk is waited for.
    pub is_fleeting: bool,
    /// True if starts have to be recorded before they happen, because another titan may take over without a look at this machine.
    pub holds_starts: bool,
}

/// Receives notes of what happens.
pub trait Observer {
    fn note(&mut self, note: &Notification);
    /// True if the observer wants to see the messages of sessions.
    fn wants_sessions(&self) -> bool;
    /// Shows the manager's current state. Called at each redraw.
    fn tick(&mut self, manager: &Manager);
}

/// A worker that can be talked to.
struct Connected {
    host: HostId,
    commands: mpsc::UnboundedSender<Vec<WorkerCommand>>,
    /// Orders that are sent next, together: waking the connection costs more than an command.
    outbox: Vec<WorkerCommand>,
    /// True if the worker is on this machine, and reads files where they are.
    is_local: bool,
    slots: u32,
}

/// Request that an ending makes of the driver's loop.
enum Asked {
    ToStop,
    /// The batch goes on without this titan.
    ToLeave,
    /// A person can't wait.
    ToHurry,
    Nothing,
}

/// Channels on which a driver receives events.
pub struct Inlets {
    /// News from hosts.
    pub events: mpsc::Receiver<HostEvent>,
    /// News from where tasks are made.
    pub fed: mpsc::Receiver<Fed>,
    /// What has come home, if another titan runs the batch.
    pub followed: Option<mpsc::Receiver<Fetched>>,
}

/// A running batch.
pub struct Driver<'a> {
    manager: Manager,
    clock: Clock,
    directory: &'a BatchDir,
    journal: Journal,
    /// Position up to which the journal has to be durable, so that the last record is on the disk.
    noted: u64,
    /// Effects that wait until the records before them are on the disk.
    gate: Gate,
    durable: watch::Receiver<Durable>,
    spool: Spool,
    sink: SinkThread,
    observer: &'a mut dyn Observer,
    connections: BTreeMap<WorkerId, Connected>,
    inlets: Inlets,
    /// News from hosts that was received and isn't handled yet.
    unheard_news: Vec<HostEvent>,
    /// The tasks of each job.
    sources: Vec<Arc<dyn JobTasks>>,
    staging: Staging,
    /// Events that came up while effects were carried out.
    events: VecDeque<Event>,
    /// Always empty between two events. It is kept to reuse its memory.
    effects: Vec<Effect>,
    /// News of tasks that was received and isn't handled yet.
    unheard_fed: Vec<Fed>,
    /// True if a result that can't be stored here ends the batch.
    is_one: bool,
    is_fleeting: bool,
    /// Number of results, one after another, that couldn't be kept here.
    unkept: u32,
    reuse: Reuse,
    times: Times,
    services: Services<'a>,
    allocations: Allocations,
    /// Logs of services.
    logs: Logs,
    /// None: another titan runs the batch, and keeps it.
    timeline: Option<Timeline>,
    /// When a signal or `titan cancel` first asked the batch to stop.
    stop_requested_at: Option<Instant>,
    ended: Ended,
}

impl<'a> Driver<'a> {
    pub(crate) fn new(
        manager: Manager,
        clock: Clock,
        directory: &'a BatchDir,
        sink: SinkThread,
        inlets: Inlets,
        (staging, services): (Staging, Services<'a>),
        observer: &'a mut dyn Observer,
    ) -> Self {
        let ended = Ended::default();
        let (journal, spool) = (directory.journal().clone(), directory.spool());
        let (durable, noted) = (journal.durable(), journal.durable_now());
        let timeline = inlets.followed.is_none().then(|| Timeline::new(std::time::Instant::now()));
        let (connections, sources, events) = (BTreeMap::new(), Vec::new(), VecDeque::new());
        Self {
            manager,
            clock,
            directory,
            journal,
            noted,
            gate: Gate::new(noted),
            durable,
            spool,
            sink,
            observer,
            connections,
            inlets,
            sources,
            staging,
            events,
            effects: Vec::new(),
            unheard_news: Vec::new(),
            unheard_fed: Vec::new(),
            is_one: false,
            is_fleeting: false,
            unkept: 0,
            reuse: Reuse::default(),
            times: Times::default(),
            services,
            allocations: Allocations::default(),
            logs: Logs::of(directory.path()),
            timeline,
            stop_requested_at: None,
            ended,
        }
    }

    /// Runs these jobs on these hosts until all have ended, and disconnects from the hosts.
    pub(crate) async fn run(
        mut self,
        (jobs, sources): (Vec<JobSpec>, Vec<Arc<dyn JobTasks>>),
        (hosts, allocations): (Vec<HostTask>, Allocations),
        Settings { tick, stop: stop_span, is_one, reuse, others, is_fleeting, holds_starts }: Settings,
        stop: watch::Sender<bool>,
        endings: &mut Endings,
    ) -> Ended {
        (self.is_one, self.is_fleeting, self.reuse) = (is_one, is_fleeting, reuse);
        if is_fleeting {
            self.gate.note_durable(u64::MAX);
        }
        if holds_starts {
            self.gate = std::mem::take(&mut self.gate).holding_starts();
        }
        for host in others {
            self.handle(Event::HostStarting { host });
        }
        for host in &hosts {
            self.handle(Event::HostStarting { host: host.id });
        }
        self.allocations = allocations;
        for host in self.allocations.hosts().collect::<Vec<_>>() {
            self.handle(Event::HostLater { host });
            self.notify(&Notification::Unneeded { host });
        }
        self.sources = sources;
        self.handle(Event::Submit(jobs));
        let mut tasks: JoinSet<()> = hosts.into_iter().map(HostTask::run).collect();
        let mut hurried = self.decide(tick, stop_span, &mut tasks, endings).await;
        self.close_timeline();
        if self.ended.is_left {
            // Without a word to the agents: they wait for the next titan.
            self.spool.leave_parts();
            tasks.shutdown().await;
            self.sink.close().await;
            return self.ended;
        }
        self.abandon();
        self.send_out();
        self.ended.is_open = self.manager.counts().is_growing;
        // From here on no host is needed any more. The sink may still have much to do.
        let _ = stop.send(true);
        let deadline = disconnect::deadline(Instant::now(), self.stop_requested_at);
        if !hurried {
            let span = if self.ended.ending.is_some() { stop_span } else { Duration::MAX };
            // When titan was told to end, a reader of stdout that reads nothing may delay it for this long at most.
            hurried = timeout(span, self.write_out(endings)).await.unwrap_or(false);
        }
        self.wait_for_disconnect(tasks, deadline, hurried, endings).await;
        self.ended
    }

    /// Runs the loop until the manager has come to its verdict. Returns true if a person can't wait.
    async fn decide(
        &mut self,
        tick: Duration,
        stop_span: Duration,
        tasks: &mut JoinSet<()>,
        endings: &mut Endings,
    ) -> bool {
        let mut ticks = interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut redraws = interval(REDRAW_SPAN);
        redraws.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut stop_by, mut has_given_up): (Option<Instant>, bool) = (None, false);
        let (mut hears, mut feeds) = (true, true);
        while !self.is_over() {
            let wake = self.manager.next_wake().map(|wake| Instant::from_std(self.clock.instant(wake)));
            self.send_out();
            tokio::select! {
                count = self.inlets.events.recv_many(&mut self.unheard_news, NEWS_AT_ONCE), if hears => {
                    hears = count > 0;
                    self.on_all_news();
                }
                Some(ended) = tasks.join_next() => unwound(ended),
                // A batch that is being stopped needs no more tasks.
                count = self.inlets.fed.recv_many(&mut self.unheard_fed, FED_AT_ONCE), if feeds && stop_by.is_none() => {
                    feeds = count > 0;
                    self.on_fed();
                }
                staged = self.staging.next() => self.on_staged(staged),
                _ = ticks.tick() => self.handle(Event::Tick),
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => self.handle(Event::Tick),
                Ok(()) = self.durable.changed() => self.on_durable(),
                _ = redraws.tick() => {
                    self.look_around();
                    if stop_by.is_none() && self.directory.is_leave_asked_for() && self.can_leave() {
                        self.ended.is_left = true;
                        return false;
                    }
                    if !self.ended.is_cancelled && self.directory.is_cancel_asked_for() {
                        self.ended.is_cancelled = true;
                        stop_by = stop_by.or(Some(Instant::now() + stop_span));
                        self.notify(&Notification::Cancelling);
                        self.request_stop();
                    }
                }
                ending = endings.next() => match self.on_ending(ending) {
                    Asked::ToStop => stop_by = Some(Instant::now() + stop_span),
                    Asked::ToLeave => return false,
                    Asked::ToHurry => return true,
                    Asked::Nothing => {}
                },
                fetched = next_fetched(&mut self.inlets.followed) => self.on_fetched(fetched),
                news = self.sink.next() => match news {
                    SinkNews::Committed { task, problem, is_full } => {
                        self.handle(Event::Committed { task, problem });
                        if is_full {
                            self.count_unkept();
                        }
                    }
                    SinkNews::Ended(end) => self.ended.write_error = end.err(),
                },
                () = sleep_until(stop_by.unwrap_or_else(Instant::now)), if stop_by.is_some() => {
                    if has_given_up {
                        return false;
                    }
                    has_given_up = true;
                    stop_by = Some(Instant::now() + stop_span);
                    self.give_up_workers();
                }
            }
        }
        false
    }

    /// Shows how far the batch is, and looks for what has changed without a word.
    fn look_around(&mut self) {
        self.keep_timeline();
        self.observer.tick(&self.manager);
        self.look_for_changes();
        let events = self.allocations.review(&self.manager, std::time::Instant::now());
        events.into_iter().for_each(|event| self.handle(event));
    }

    fn on_ending(&mut self, ending: Ending) -> Asked {
        if self.inlets.followed.is_some() {
            // The batch goes on without this titan, and nothing more is delivered.
            self.ended.is_left = true;
            return Asked::ToLeave;
        }
        let is_second = self.ended.ending.is_some();
        // A terminal that is closed may send its signal twice.
        if is_second && ending == Ending::Hangup {
            return Asked::Nothing;
        }
        self.ended.ending = Some(ending);
        // After a bug, what is waited for may never come.
        if is_second || ending == Ending::Bug {
            return Asked::ToHurry;
        }
        self.notify(&Notification::Stopping(ending));
        self.request_stop();
        Asked::ToStop
    }

    fn request_stop(&mut self) {
        self.stop_requested_at.get_or_insert_with(Instant::now);
        self.handle(Event::Cancel);
    }

    /// True if nothing is under way that another titan couldn't go on with.
    fn can_leave(&self) -> bool {
        self.gate.is_empty() && !self.manager.is_committing() && !self.manager.counts().is_growing
    }

    fn is_over(&self) -> bool {
        self.ended.verdict.is_some() || self.ended.write_error.is_some() || self.ended.is_lost
    }

    /// Counts all tasks that aren't over as CANCELLED. This isn't recorded, so the batch can be resumed.
    fn abandon(&mut self) {
        let mut effects = Vec::new();
        self.manager.handle(self.clock.now(), Event::Abandon, &mut effects);
        let is_told = |effect: &Effect| matches!(effect, Effect::Deliver(_) | Effect::Report(_) | Effect::Finished(_));
        effects.into_iter().filter(is_told).for_each(|effect| self.carry_out(effect));
    }

    /// Carries out the effects whose records have reached the disk, or ends the batch if the journal has failed.
    fn on_durable(&mut self) {
        match &*self.durable.borrow_and_update() {
            Ok(frame) => self.gate.note_durable(*frame),
            Err(error) => self.ended.write_error = Some(io::Error::new(error.kind(), error.to_string())),
        }
        while let Some(effect) = self.gate.next_due() {
            self.carry_out(effect);
        }
        self.handle_all(self.clock.now());
    }

    /// Gives up the workers that didn't stop in time.
    fn give_up_workers(&mut self) {
        for worker in self.connections.keys().copied().collect::<Vec<_>>() {
            self.handle(Event::SessionLost { worker, is_dead: false });
        }
    }

    /// Waits for the sinks, so that the results of all tasks that ended well are in their places. Returns true after a second signal.
    async fn write_out(&mut self, endings: &mut Endings) -> bool {
        if self.ended.write_error.is_some() {
            return false;
        }
        let is_done = self.ended.verdict.is_some_and(|verdict| verdict.end == titan_manager::End::Done);
        self.sink.announce(Announcement::Finish { complete: is_done });
        self.sink.send_out();
        let mut redraws = interval(REDRAW_SPAN);
        loop {
            tokio::select! {
                SinkNews::Ended(end) = self.sink.next() => {
                    match end {
                        Ok(Written { reports, unwritten }) => {
                            self.ended.written = Some(reports);
                            self.ended.unwritten = self.ended.unwritten.take().or(unwritten);
                        }
                        Err(error) => self.ended.write_error = Some(error),
                    }
                    return false;
                }
                // News is received and dropped, so that hosts can disconnect while the sink works.
                Some(_) = self.inlets.events.recv() => {}
                _ = redraws.tick() => self.observer.tick(&self.manager),
                ending = endings.next() => return self.ended.ending.replace(ending).is_some() && ending != Ending::Hangup,
            }
        }
    }
}

/// Waits for what comes home. If no other titan runs the batch, it waits for ever.
async fn next_fetched(followed: &mut Option<mpsc::Receiver<Fetched>>) -> Fetched {
    let next = match followed {
        Some(followed) => followed.recv().await,
        None => None,
    };
    match next {
        Some(fetched) => fetched,
        None => std::future::pending().await,
    }
}

/// Passes on the panic of a host's task, since it is a bug of titan.
fn unwound(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
