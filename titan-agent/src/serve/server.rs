//! Carries out an agent's decisions. One thread decides, each connection has one that reads and one that writes, and others run
//! the attempts. The deciding thread never does anything that blocks.

mod conversation;
mod effects;
mod executors;
mod said;
mod starts;

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use titan_collections::SortedMap;
use titan_platform::machine;
use titan_platform::machine::{available_memory_bytes, load_average};
use titan_platform::tree;
use titan_proto::codec;
use titan_proto::frame::Received;
use titan_proto::id::AttemptId;
use titan_proto::message::{GpuStatus, ToManager};
use titan_proto::session::{Incoming, Session};
use titan_proto::time::Timestamp;

use self::executors::{Executors, GATHERING_SPAN};
use self::said::Said;
use self::starts::Starts;
use super::handover::{self, Handed};
use super::inbox::{Inbox, Poster};
use super::line::{Line, LineId, LineNews, Stage, spawn};
use super::meeting;
use crate::admission::Conversation;
use crate::core::{Agent, Computed, Event, Exit, MAX_TICK};
use crate::files::{Order, Staged, Told};
use crate::process::lease::Teller;
use crate::process::output::Budget;
use crate::process::{AttemptNews, Listener, ScratchRoot};

/// Most happenings that wait for the deciding thread. Beyond that readers and kernels wait.
const MAX_WAITING: usize = 1024;
/// Time between two reports of the load.
const LOAD_SPAN: Duration = Duration::from_secs(1);
/// Time between two looks for how many tasks there is room.
const ROOM_SPAN: Duration = Duration::from_secs(1);
/// Size of the output on its way from which on nothing is held back, in bytes.
const GATHERED_BYTES: u64 = 16 << 10;
/// Longest wait for the first connection. The bridge that has started the agent gives one at once, unless its titan is gone.
const ALONE_SPAN: Duration = Duration::from_secs(8);
/// Heartbeat before a manager has set one.
const FIRST_HEARTBEAT: Duration = Duration::from_secs(10);

/// Event for the deciding thread.
enum Happening {
    /// The streams of a connection, and the bridge that has given them.
    Accepted((Handed, Handed), UnixStream),
    Line(LineId, LineNews),
    Attempt(AttemptId, AttemptNews),
    Files(Told),
    Gpus(GpuStatus),
}

/// Serves one session over this process's own streams, until either ends. `scratch` is the last word of the scratch folder's name. An
/// error is a sentence.
pub(super) fn serve_streams(scratch: &str) -> Result<Exit, String> {
    let happenings = Inbox::new(MAX_WAITING);
    let mut server = Server::new(scratch, happenings.poster(), false);
    server.open_line((io::stdin(), io::stdout()), None)?;
    server.run(&happenings, None)
}

/// Serves everybody who connects: one session over as many connections as it takes.
pub(super) fn serve_all(listener: UnixListener, scratch: &str) -> Result<Exit, String> {
    let happenings = Inbox::new(MAX_WAITING);
    let accepted = happenings.poster();
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    spawn("listener", move || {
        for bridge in listener.incoming().flatten().filter(meeting::is_own) {
            let streams = match handover::take(&bridge) {
                Ok(streams) => streams,
                Err(error) => {
                    eprintln!("titan-agent: rejected a connection: {error}");
                    continue;
                }
            };
            if !accepted.post(Happening::Accepted(streams, bridge)) {
                return;
            }
        }
    })?;
    Server::new(scratch, happenings.poster(), true).run(&happenings, address.as_pathname())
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
    poster: Poster<Happening>,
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
    fn new(scratch: &str, poster: Poster<Happening>, listens: bool) -> Self {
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

    /// Begins a connection. Only what arrived over the one before counts, and this side's hello says what that was.
    fn open_line(
        &mut self,
        streams: (impl Read + Send + 'static, impl Write + Send + 'static),
        bridge: Option<UnixStream>,
    ) -> Result<(), String> {
        let id = LineId(self.next_line);
        self.next_line += 1;
        let poster = self.poster.clone();
        let tell = move |news| poster.post(Happening::Line(id, news));
        self.line = Some(Line::open(id, streams, bridge, self.hello().encode(), tell)?);
        Ok(())
    }

    fn on_line(&mut self, id: LineId, news: LineNews) -> Result<(), String> {
        // News of a connection that was replaced counts for nothing.
        let Some(line) = self.line.as_mut().filter(|line| line.id == id) else { return Ok(()) };
        match news {
            LineNews::Bytes(more) => match &mut line.stage {
                Stage::Greeting { bytes, .. } => {
                    bytes.extend(more);
                    self.greet()
                }
                Stage::Talking(decoder) => {
                    decoder.push(&more);
                    self.receive()
                }
            },
            LineNews::Written => {
                line.is_busy = false;
                self.starts.have_left();
                Ok(())
            }
            LineNews::Ended => self.close_line(),
        }
    }

    /// Ends the connection.
    fn close_line(&mut self) -> Result<(), String> {
        self.line = None;
        if !self.listens || self.current.is_none() {
            self.exit = Some(Exit::ChannelClosed);
            return Ok(());
        }
        self.decide(Event::ChannelClosed)
    }

    fn run(mut self, happenings: &Inbox<Happening>, socket: Option<&Path>) -> Result<Exit, String> {
        let exit = self.work(happenings);
        // A bridge that arrives during the cleanup must wait for a new agent, since this one would close its connection unanswered.
        let _ = socket.map(std::fs::remove_file);
        // Attempts that wait for a slot never begin.
        let here = self.executors.take().map(|executors| executors.here);
        // If this fails, the watcher tries again and reports the error.
        let _ = tree::kill_descendants();
        // Nothing reads the inbox any more, so threads that post to it must not wait for room.
        happenings.close();
        let exiting = here.as_ref().map(|here| here.shut_down());
        if exit == Ok(Exit::Goodbye) {
            self.scratch.discard_sent();
        }
        self.scratch.remove_all();
        std::mem::forget(exiting);
        exit
    }

    fn work(&mut self, happenings: &Inbox<Happening>) -> Result<Exit, String> {
        let mut next_tick = self.now();
        loop {
            if let Some(exit) = self.exit.take() {
                return Ok(exit);
            }
            self.start_ready()?;
            let wake = self.transmit().map_or(next_tick, |again| again.min(next_tick));
            // Happenings that came together are answered together.
            let gathering = self.executors.as_ref().map_or(Duration::ZERO, Executors::gathering);
            for happening in happenings.take(wake.since(self.now()), gathering) {
                self.on_happening(happening)?;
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

    fn on_happening(&mut self, happening: Happening) -> Result<(), String> {
        match happening {
            Happening::Accepted(streams, bridge) => match self.open_line(streams, Some(bridge)) {
                // There is no room for the connection's threads now. Titan comes again.
                Err(error) if self.current.is_some() => {
                    eprintln!("titan-agent: cannot handle a new connection: {error}");
                    Ok(())
                }
                opened => opened,
            },
            Happening::Line(id, news) => self.on_line(id, news),
            Happening::Attempt(attempt, news) => self.on_attempt(attempt, news),
            Happening::Gpus(status) => {
                self.session.send(encode(&ToManager::Gpus(self.gpus.insert(status).clone())));
                Ok(())
            }
            Happening::Files(Told::Want { stream, blob, offset, bytes }) => {
                self.session.send(encode(&ToManager::Want { stream, blob, offset, bytes }));
                Ok(())
            }
            Happening::Files(Told::Staged { attempt, staged }) => {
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

    fn on_attempt(&mut self, attempt: AttemptId, news: AttemptNews) -> Result<(), String> {
        match news {
            AttemptNews::Begun => return self.decide(Event::Begun { attempt }),
            AttemptNews::Wrote(bytes) => {
                self.budget.handed_over(bytes.len());
                *self.handed.entry(attempt).or_default() += bytes.len() as u64;
                match self.unadopted.get_mut(&attempt) {
                    Some(rest) => rest.extend(bytes),
                    None => self.session.send_chunk(attempt.stream(), bytes.into()),
                }
            }
            AttemptNews::Message(message) => return self.decide(Event::Notice { attempt, message }),
            AttemptNews::CheckpointData(bytes) => {
                self.budget.handed_over(bytes.len());
                self.session.send_chunk(attempt.checkpoint_stream(), bytes.into());
            }
            AttemptNews::CheckpointEnd(task, checksum) => {
                let end = encode(&ToManager::Checkpoint { attempt, task, checksum });
                self.session.send_bulk(attempt.checkpoint_stream(), bytes::Bytes::new(), end);
            }
            AttemptNews::Ready(endpoint) => return self.decide(Event::Ready { attempt, endpoint }),
            AttemptNews::Said(task, text) => {
                let is_heard = self.line.is_some();
                if let Some(message) = self.said.take(self.now(), is_heard, task, text) {
                    self.session.send(encode(&message));
                }
            }
            AttemptNews::Ended(end) => {
                if let Some(executors) = &mut self.executors {
                    executors.ended(attempt);
                }
                return self.decide(Event::Computed { attempt, end });
            }
        }
        Ok(())
    }

    fn order(&self, order: Order) {
        if let Some(files) = &self.files {
            // Sending fails only if the thread has panicked, and then this process ends.
            let _ = files.send(order);
        }
    }

    fn receive(&mut self) -> Result<(), String> {
        while let Some(Line { stage: Stage::Talking(decoder), .. }) = &mut self.line {
            let event = match decoder.next_frame() {
                Ok(None) => break,
                // A damaged connection is closed, since another one may do better.
                Err(_) if self.listens => return self.close_line(),
                Err(error) => return Err(error.to_string()),
                Ok(Some(Received::Goodbye)) => Event::Goodbye,
                Ok(Some(Received::Frame(frame))) => {
                    match self.session.on_frame(self.now(), frame).map_err(|error| error.to_string())? {
                        Incoming::Control(bytes) => {
                            Event::Message(codec::decode(&bytes).map_err(|error| error.to_string())?)
                        }
                        Incoming::Bulk { stream, data } => {
                            self.order(Order::Bytes { stream, data });
                            continue;
                        }
                        Incoming::Heartbeat => continue,
                    }
                }
            };
            self.decide(event)?;
        }
        if let Some(at) = self.session.last_answered().filter(|at| *at > self.agent.lease().0) {
            self.decide(Event::Heard { at })?;
        }
        // A new length of the lease is told at once, its new beginning at the next look around.
        if self.agent.lease().1 != self.told.1 {
            self.tell_lease();
        }
        self.bound_begins();
        Ok(())
    }

    /// Sends what is due. Returns when to look again, if nothing happens before. None: a write is under way, to which nothing
    /// is added, so a heartbeat that is due has to wait.
    fn transmit(&mut self) -> Option<Timestamp> {
        let unadopted: usize = self.unadopted.values().map(Vec::len).sum();
        self.budget.set_sent(self.session.bulk_bytes() + unadopted as u64);
        if !matches!(&self.line, Some(Line { stage: Stage::Talking(_), is_busy: false, .. })) {
            return None;
        }
        let now = self.now();
        if now < self.gathers_until && self.can_gather() {
            return Some(self.gathers_until);
        }
        let bytes = self.session.poll_transmit(now);
        let (Some(bytes), Some(line)) = (bytes, &mut self.line) else { return Some(self.session.next_deadline()) };
        line.write(bytes);
        if self.session.has_sent_control() {
            self.starts.leave();
        }
        self.gathers_until = now + GATHERING_SPAN;
        None
    }

    /// Returns true if nobody waits for what there is to say: the slots are busy, and have more to do.
    fn can_gather(&self) -> bool {
        let is_little = self.session.bulk_bytes() < GATHERED_BYTES;
        !self.starts.has_unannounced() && self.agent.has_plenty() && is_little
    }

    /// Does what is due now and then, whatever happens.
    fn look_around(&mut self) -> Result<(), String> {
        crate::suspension::tick();
        tree::reap_orphans();
        if let Some(executors) = &self.executors {
            executors.look_around();
        }
        if self.now().since(self.last_room) >= ROOM_SPAN {
            self.look_for_room()?;
        }
        self.tell_lease();
        self.bound_begins();
        if rustix::process::getppid() != self.parent {
            self.exit = Some(Exit::Protocol { reason: "the agent's watchdog process exited".to_owned() });
        }
        if self.reports_load && self.now().since(self.last_load) >= LOAD_SPAN {
            self.report_load();
        }
        let is_overdue = |stage: &Stage| matches!(stage, Stage::Greeting { by, .. } if Instant::now() > *by);
        if self.line.as_ref().is_some_and(|line| is_overdue(&line.stage)) {
            return self.refuse("timed out waiting for the manager's handshake");
        }
        if self.current.is_none() && self.line.is_none() && Instant::now() > self.alone_until {
            return Err("timed out waiting for a manager to connect".to_owned());
        }
        Ok(())
    }

    /// Ends attempts for which there is no room at all. True: there were some.
    fn give_up(&mut self) -> Result<bool, String> {
        let given_up = self.executors.as_ref().map(Executors::give_up).unwrap_or_default();
        let has_some = !given_up.is_empty();
        for (attempt, outcome) in given_up {
            self.on_attempt(attempt, AttemptNews::Ended(Computed::ended(outcome)))?;
        }
        Ok(has_some)
    }

    /// Looks for how many tasks there is room. That changes with everything that runs here.
    fn look_for_room(&mut self) -> Result<(), String> {
        self.last_room = self.now();
        let running = self.agent.running() as u32;
        let Some(executors) = &mut self.executors else { return Ok(()) };
        let (tasks, reason) = executors.look_for_room(running);
        self.decide(Event::Room { tasks, reason })
    }

    fn tell_lease(&mut self) {
        let (held, now) = (self.agent.lease(), self.now());
        if let Some(teller) = &mut self.teller
            && held != self.told
        {
            teller.tell((!held.1.is_zero()).then(|| held.1.saturating_sub(now.since(held.0))));
            self.told = held;
        }
    }

    /// Keeps attempts that wait for a slot from beginning when the lease is over, however late this thread notices that.
    fn bound_begins(&self) {
        let (heard, lease) = self.agent.lease();
        let end = self.begun + (heard + lease).since(Timestamp::default());
        let until = (!lease.is_zero()).then_some(end);
        if let Some(executors) = &self.executors {
            executors.set_until(until);
        }
    }

    fn report_load(&mut self) {
        self.last_load = self.now();
        let measured = load_average().and_then(|average| Ok(((average * 100.0) as u32, available_memory_bytes()?)));
        let (load_hundredths, free_memory_bytes) = measured.unwrap_or_else(|error| {
            self.reports_load = false;
            let text = format!("limits on load and free memory are not enforced: cannot measure them: {error}");
            self.session.send(encode(&ToManager::Warning { text }));
            (0, u64::MAX)
        });
        self.session.send(encode(&ToManager::Load { load_hundredths, free_memory_bytes }));
    }

    fn decide(&mut self, event: Event) -> Result<(), String> {
        let mut effects = Vec::new();
        self.agent.handle(self.now(), event, &mut effects);
        for effect in effects {
            self.carry_out(effect)?;
        }
        Ok(())
    }
}

impl Listener for Poster<Happening> {
    fn hear(&self, attempt: AttemptId, news: AttemptNews, can_wait: bool) {
        // If nobody takes the news, the agent ends.
        let _ = self.put(Happening::Attempt(attempt, news), can_wait);
    }
}

fn encode(message: &ToManager) -> Vec<u8> {
    codec::encode(message).expect("an agent's messages are short: reasons are cut")
}
