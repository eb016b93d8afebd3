//! Carries out an agent's decisions. One thread decides, each connection has one that reads and one that writes, and others run
//! the attempts. The deciding thread never does anything that blocks.
//!
//! # Layout
//! - this file: the state of the deciding thread, and its event loop.
//! - `connection`: reads and writes frames; `conversation`: the handshake, and changes of manager.
//! - `effects`: carries out what the core decides; `housekeeping`: the periodic checks, and the lease.
//! - `executors`: runs attempts; `starts`: those that are about to start; `said`: limits the logs of services.

mod connection;
mod conversation;
mod effects;
mod executors;
mod housekeeping;
mod said;
mod starts;

use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use titan_collections::SortedMap;
use titan_platform::{machine, tree};
use titan_proto::codec;
use titan_proto::id::AttemptId;
use titan_proto::message::{GpuStatus, ToManager};
use titan_proto::session::Session;
use titan_proto::time::Timestamp;

use self::executors::Executors;
use self::said::Said;
use self::starts::Starts;
use super::error::ServeError;
use super::inbox::{Inbox, Poster};
use super::lease::Teller;
use super::line::{Line, LineId, LineNews, Streams, spawn};
use super::{handover, meeting};
use crate::admission::Conversation;
use crate::core::{Agent, Event, Exit, MAX_TICK};
use crate::executor::{AttemptEvent, Listener};
use crate::files::{Order, Staged, Told};
use crate::process::Budget;
use crate::scratch::ScratchRoot;

/// Most events that wait for the deciding thread. Beyond that readers and kernels wait.
const MAX_WAITING: usize = 1024;
/// Longest wait for the first connection. The bridge that has started the agent gives one at once, unless its titan is gone.
const ALONE_SPAN: Duration = Duration::from_secs(8);
/// Heartbeat before a manager has set one.
const FIRST_HEARTBEAT: Duration = Duration::from_secs(10);

/// Event for the deciding thread.
enum ServerEvent {
    Accepted(Streams),
    Line(LineId, LineNews),
    Attempt(AttemptId, AttemptEvent),
    Files(Told),
    Gpus(GpuStatus),
}

/// Serves one session over this process's own streams, until either ends. `scratch` is the last word of the scratch folder's name.
pub(super) fn serve_streams(scratch: &str) -> Result<Exit, ServeError> {
    let events = Inbox::new(MAX_WAITING);
    let mut server = Server::new(scratch, events.poster(), false);
    server.open_line(Streams { input: Box::new(io::stdin()), output: Box::new(io::stdout()), bridge: None })?;
    server.run(&events, None)
}

/// Serves everybody who connects: one session over as many connections as it takes.
pub(super) fn serve_all(listener: UnixListener, scratch: &str) -> Result<Exit, ServeError> {
    let events = Inbox::new(MAX_WAITING);
    let accepted = events.poster();
    let address = listener.local_addr().map_err(ServeError::Socket)?;
    spawn("listener", move || {
        for bridge in listener.incoming().flatten().filter(meeting::is_own) {
            let streams = match handover::take(&bridge) {
                Ok((input, output)) => {
                    Streams { input: Box::new(input), output: Box::new(output), bridge: Some(bridge) }
                }
                Err(error) => {
                    eprintln!("titan-agent: rejected a connection: {error}");
                    continue;
                }
            };
            if !accepted.post(ServerEvent::Accepted(streams)) {
                return;
            }
        }
    })?;
    Server::new(scratch, events.poster(), true).run(&events, address.as_pathname())
}

/// The deciding thread.
struct Server {
    agent: Agent,
    session: Session,
    /// The conversation that `session` belongs to, once a manager has said hello.
    current: Option<Conversation>,
    /// The connection, if there is one.
    line: Option<Line>,
    next_line: u64,
    /// True if another connection may come when one has ended.
    listens: bool,
    /// Time until which the agent waits for the first connection.
    alone_until: Instant,
    /// Start of the agent's clock, counted from the machine's boot. The clock counts what the machine sleeps, since the lease goes on then.
    begun: Duration,
    /// Way to tell the watcher of the lease, and what it was told last.
    teller: Option<Teller>,
    told: (Timestamp, Duration),
    executors: Option<Executors>,
    files: Option<Sender<Order>>,
    /// Files of attempts that haven't begun.
    staged: SortedMap<AttemptId, Staged>,
    /// Bound on what commands have written and the manager hasn't acknowledged.
    budget: Arc<Budget>,
    scratch: Arc<ScratchRoot>,
    /// The watcher. The agent ends without it, since nobody would clean up.
    parent: Option<Pid>,
    reports_load: bool,
    last_load: Timestamp,
    /// The last status that was sent, for the next manager.
    gpus: Option<GpuStatus>,
    /// Time of the last look for how many tasks there is room.
    last_room: Timestamp,
    poster: Poster<ServerEvent>,
    /// Number of bytes that each attempt has given out of its stream.
    handed: SortedMap<AttemptId, u64>,
    /// Attempts of an earlier manager that the current one hasn't adopted yet, with the output that the earlier one hasn't acknowledged.
    unadopted: SortedMap<AttemptId, Vec<u8>>,
    starts: Starts,
    said: Said,
    /// Time until which nothing is sent that can wait.
    gathers_until: Timestamp,
    exit: Option<Exit>,
}

impl Server {
    fn new(scratch: &str, poster: Poster<ServerEvent>, listens: bool) -> Self {
        Self {
            agent: Agent::new(Timestamp::default()),
            session: Session::new(Timestamp::default(), FIRST_HEARTBEAT),
            current: None,
            line: None,
            next_line: 1,
            listens,
            alone_until: Instant::now() + ALONE_SPAN,
            begun: machine::since_boot(),
            teller: Teller::inherited(),
            told: (Timestamp::default(), Duration::ZERO),
            executors: None,
            files: None,
            staged: SortedMap::new(),
            budget: Arc::default(),
            scratch: Arc::new(ScratchRoot::named(scratch)),
            parent: rustix::process::getppid(),
            reports_load: false,
            last_load: Timestamp::default(),
            gpus: None,
            last_room: Timestamp::default(),
            poster,
            handed: SortedMap::new(),
            unadopted: SortedMap::new(),
            starts: Starts::default(),
            said: Said::default(),
            gathers_until: Timestamp::default(),
            exit: None,
        }
    }

    fn run(mut self, events: &Inbox<ServerEvent>, socket: Option<&Path>) -> Result<Exit, ServeError> {
        let exit = self.work(events);
        // A bridge that arrives during the cleanup must wait for a new agent, since this one would close its connection unanswered.
        let _ = socket.map(std::fs::remove_file);
        // Attempts that wait for a slot never begin.
        let host = self.executors.take().map(|executors| executors.host);
        // If this fails, the watcher tries again and reports the error.
        let _ = tree::kill_descendants();
        // Nothing reads the inbox any more, so threads that post to it must not wait for room.
        events.close();
        let exiting = host.as_ref().map(|host| host.shut_down());
        if matches!(exit, Ok(Exit::Goodbye)) {
            self.scratch.discard_sent();
        }
        self.scratch.remove_all();
        std::mem::forget(exiting);
        exit
    }

    fn work(&mut self, events: &Inbox<ServerEvent>) -> Result<Exit, ServeError> {
        let mut next_tick = self.now();
        loop {
            if let Some(exit) = self.exit.take() {
                return Ok(exit);
            }
            self.start_ready()?;
            let wake = self.transmit().map_or(next_tick, |again| again.min(next_tick));
            // Events that came together are answered together.
            let gathering = self.executors.as_ref().map_or(Duration::ZERO, Executors::gathering);
            for event in events.take(wake.since(self.now()), gathering) {
                self.on_event(event)?;
            }
            if self.now() >= next_tick {
                self.starts.tick(self.line.is_some());
                self.decide(Event::Tick)?;
                // Attempts behind those that were given up needn't wait for room again.
                let pause = if self.give_up()? { Duration::ZERO } else { MAX_TICK / 4 };
                self.look_around()?;
                next_tick = self.now() + pause;
            }
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::default() + machine::since_boot().saturating_sub(self.begun)
    }

    fn on_event(&mut self, event: ServerEvent) -> Result<(), ServeError> {
        match event {
            ServerEvent::Accepted(streams) => match self.open_line(streams) {
                // There is no room for the connection's threads now. Titan comes again.
                Err(error) if self.current.is_some() => {
                    eprintln!("titan-agent: cannot handle a new connection: {error}");
                    Ok(())
                }
                opened => opened,
            },
            ServerEvent::Line(id, news) => self.on_line(id, news),
            ServerEvent::Attempt(attempt, event) => self.on_attempt(attempt, event),
            ServerEvent::Gpus(status) => {
                self.send(&ToManager::Gpus(status.clone()));
                self.gpus = Some(status);
                Ok(())
            }
            ServerEvent::Files(Told::Want { stream, blob, offset, bytes }) => {
                self.send(&ToManager::Want { stream, blob, offset, bytes });
                Ok(())
            }
            ServerEvent::Files(Told::Staged { attempt, staged }) => {
                let failure = match staged {
                    Ok(staged) => {
                        self.staged.insert(attempt, staged);
                        None
                    }
                    Err(outcome) => Some(outcome),
                };
                self.decide(Event::Staged { attempt, failure })
            }
        }
    }

    fn on_attempt(&mut self, attempt: AttemptId, event: AttemptEvent) -> Result<(), ServeError> {
        match event {
            AttemptEvent::Begun => return self.decide(Event::Begun { attempt }),
            AttemptEvent::Wrote(bytes) => {
                self.budget.handed_over(bytes.len());
                *self.handed.entry(attempt).or_default() += bytes.len() as u64;
                match self.unadopted.get_mut(&attempt) {
                    Some(rest) => rest.extend(bytes),
                    None => self.session.send_chunk(attempt.stream(), bytes.into()),
                }
            }
            AttemptEvent::Message(message) => return self.decide(Event::Notice { attempt, message }),
            AttemptEvent::CheckpointData(bytes) => {
                self.budget.handed_over(bytes.len());
                self.session.send_chunk(attempt.checkpoint_stream(), bytes.into());
            }
            AttemptEvent::CheckpointEnd(task, checksum) => {
                let end = encode(&ToManager::Checkpoint { attempt, task, checksum });
                self.session.send_bulk(attempt.checkpoint_stream(), bytes::Bytes::new(), end);
            }
            AttemptEvent::Ready(endpoint) => return self.decide(Event::Ready { attempt, endpoint }),
            AttemptEvent::Said(task, text) => {
                let is_heard = self.line.is_some();
                if let Some(message) = self.said.take(self.now(), is_heard, task, text) {
                    self.send(&message);
                }
            }
            AttemptEvent::Ended(end) => {
                if let Some(executors) = &mut self.executors {
                    executors.ended(attempt);
                }
                return self.decide(Event::Computed { attempt, end });
            }
        }
        Ok(())
    }

    fn send(&mut self, message: &ToManager) {
        self.session.send(encode(message));
    }

    fn order(&self, order: Order) {
        if let Some(files) = &self.files {
            // Sending fails only if the thread has panicked, and then this process ends.
            let _ = files.send(order);
        }
    }

    fn decide(&mut self, event: Event) -> Result<(), ServeError> {
        let mut effects = Vec::new();
        self.agent.handle(self.now(), event, &mut effects);
        for effect in effects {
            self.carry_out(effect)?;
        }
        Ok(())
    }
}

impl Listener for Poster<ServerEvent> {
    fn hear(&self, attempt: AttemptId, event: AttemptEvent, can_wait: bool) {
        // If nobody takes the event, the agent ends.
        let _ = self.put(ServerEvent::Attempt(attempt, event), can_wait);
    }
}

fn encode(message: &ToManager) -> Vec<u8> {
    codec::encode(message).expect("an agent's messages are short: reasons are cut")
}
