//! A simulated agent: the real decision core, session and fetcher, with virtual commands.
//!
//! The connection handling mirrors `titan-agent/src/serve/server`, which needs threads and processes.

mod commands;
mod inputs;

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use titan_agent::admission::{Admission, Conversation, admit};
use titan_agent::core::{self, Effect, Event};
use titan_agent::files::{Fetcher, Order, Staged, Told};
use titan_proto::frame::{Decoder, Received};
use titan_proto::handshake::{GOODBYE, Hello, Opening, Role, Surroundings};
use titan_proto::id::{AttemptId, Epoch, SessionId, TaskId};
use titan_proto::message::{Held, Part, ToAgent, ToManager};
use titan_proto::service::Endpoint;
use titan_proto::session::{Incoming, Session};
use titan_proto::time::Timestamp;
use titan_proto::{PROTOCOL_VERSION, codec};
use titan_random::Random;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::network::Socket;
use crate::oracle::{AgentEnd, AgentId, Exit, Oracle, Start};
use crate::outcome::Rule;
use crate::scenario::{JobKind, MachineId, Scenario};
use crate::workload::parse_command;
use commands::{Action, Commands};

const TICK_INTERVAL: Duration = Duration::from_millis(500);
const FIRST_HEARTBEAT: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 16 << 10;

struct Connection {
    socket: Socket,
    opened: Instant,
    stage: Stage,
    unsent: Bytes,
}

enum Stage {
    Handshake(Vec<u8>),
    Established(Decoder),
}

enum Wakeup {
    Accepted(Socket),
    Read(usize),
    Wrote(usize),
    Disconnected,
    Timer,
}

pub(crate) struct Agent {
    id: AgentId,
    scenario: Arc<Scenario>,
    oracle: Arc<Oracle>,
    random: Random,
    started: Instant,
    core: core::Agent,
    session: Session,
    conversation: Option<Conversation>,
    /// When the connection was opened on which the current session started.
    session_opened: Instant,
    connection: Option<Connection>,
    commands: Commands,
    /// The task of each running command.
    tasks: BTreeMap<AttemptId, TaskId>,
    cache: PathBuf,
    fetcher: Fetcher,
    /// What the fetcher's thread would have posted.
    fetched: VecDeque<Told>,
    staged: BTreeMap<AttemptId, Staged>,
    /// Bytes of output that each attempt has produced.
    produced: BTreeMap<AttemptId, u64>,
    /// Attempts of an earlier manager that are not adopted yet, with their unacknowledged output.
    unadopted: BTreeMap<AttemptId, Vec<u8>>,
    /// True if the manager has had reason to consider the host unhealthy, and has not used it since.
    is_cut_off: bool,
    end: Option<AgentEnd>,
}

impl Agent {
    pub(crate) fn new(
        machine: MachineId,
        scenario: Arc<Scenario>,
        oracle: Arc<Oracle>,
        random: Random,
        cache: PathBuf,
    ) -> Self {
        Self {
            id: oracle.agent_started(machine),
            scenario,
            oracle,
            random,
            started: Instant::now(),
            core: core::Agent::new(Timestamp::default()),
            session: Session::new(Timestamp::default(), FIRST_HEARTBEAT),
            conversation: None,
            session_opened: Instant::now(),
            connection: None,
            commands: Commands::default(),
            tasks: BTreeMap::new(),
            cache,
            fetcher: Fetcher::default(),
            fetched: VecDeque::new(),
            staged: BTreeMap::new(),
            produced: BTreeMap::new(),
            unadopted: BTreeMap::new(),
            is_cut_off: false,
            end: None,
        }
    }

    pub(crate) async fn run(mut self, mut listener: mpsc::Receiver<Socket>) {
        let mut buffer = vec![0; READ_BYTES];
        let mut next_tick = Instant::now();
        while self.end.is_none() {
            let deadline = [self.transmit(), self.commands.next_deadline()].into_iter().flatten();
            let wakeup = tokio::select! {
                Some(accepted) = listener.recv() => Wakeup::Accepted(accepted),
                wakeup = transfer(self.connection.as_mut(), &mut buffer) => wakeup,
                () = sleep_until(deadline.fold(next_tick, Instant::min)) => Wakeup::Timer,
            };
            match wakeup {
                Wakeup::Accepted(accepted) => self.accept(accepted),
                Wakeup::Read(length) => self.on_bytes(&buffer[..length]),
                Wakeup::Wrote(length) => {
                    self.connection.iter_mut().for_each(|open| open.unsent = open.unsent.slice(length..));
                }
                Wakeup::Disconnected => self.disconnect(),
                Wakeup::Timer => self.run_commands(),
            }
            if Instant::now() >= next_tick {
                next_tick = Instant::now() + TICK_INTERVAL;
                self.tick();
            }
            self.handle_fetched();
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::default() + self.started.elapsed()
    }

    /// True if a manager that last heard from this agent at `heard` may consider it unhealthy.
    fn is_overdue(&self, heard: Timestamp) -> bool {
        self.now().since(heard) + TICK_INTERVAL >= self.scenario.unhealthy_after
    }

    fn tick(&mut self) {
        self.handle(Event::Tick);
        self.commands.pass_barriers(|barrier| self.oracle.is_open(barrier));
        self.is_cut_off |= self.is_overdue(self.core.lease().0);
        let is_overdue =
            |open: &Connection| matches!(open.stage, Stage::Handshake(_)) && open.opened.elapsed() > HANDSHAKE_TIMEOUT;
        if self.connection.as_ref().is_some_and(is_overdue) {
            self.disconnect();
        }
    }

    /// Replaces the current connection, if there is one.
    fn accept(&mut self, socket: Socket) {
        let hello = Hello {
            version: PROTOCOL_VERSION,
            role: Role::Agent,
            build: titan_agent::build(),
            target: titan_platform::machine::target(),
            cores: 4,
            memory_bytes: 8 << 30,
            kernels: Vec::new(),
            batch: None,
            session: self.conversation.map(|current| current.session),
            epoch: self.conversation.map_or(Epoch(0), |current| current.epoch),
            last_seen: self.session.last_seen(),
            is_alone: true,
            adopts: false,
            surroundings: Surroundings::default(),
        };
        let stage = Stage::Handshake(Vec::new());
        let unsent = hello.encode().into();
        self.connection = Some(Connection { socket, opened: Instant::now(), stage, unsent });
    }

    fn disconnect(&mut self) {
        debug!("disconnected");
        self.connection = None;
        match self.conversation {
            Some(_) => self.handle(Event::ChannelClosed),
            None => self.end = Some(AgentEnd::Dismissed),
        }
    }

    /// Fills the send buffer if it is empty. Returns when the next heartbeat is due.
    fn transmit(&mut self) -> Option<Instant> {
        let now = self.now();
        let is_idle = |open: &&mut Connection| open.unsent.is_empty() && matches!(open.stage, Stage::Established(_));
        let connection = self.connection.as_mut().filter(is_idle)?;
        connection.unsent = self.session.poll_transmit(now).unwrap_or_default().into();
        Some(self.started + self.session.next_deadline().since(Timestamp::default()))
    }

    fn on_bytes(&mut self, bytes: &[u8]) {
        let Some(connection) = &mut self.connection else { return };
        match &mut connection.stage {
            Stage::Established(decoder) => decoder.push(bytes),
            Stage::Handshake(received) => {
                received.extend_from_slice(bytes);
                match Opening::decode(received).expect("the manager sends a valid handshake") {
                    None => {}
                    Some((Opening::Goodbye, _)) => self.end = Some(AgentEnd::Dismissed),
                    Some((Opening::Hello(hello), length)) => {
                        let mut decoder = Decoder::default();
                        decoder.push(&received[length..]);
                        connection.stage = Stage::Established(decoder);
                        let opened = connection.opened;
                        self.on_hello(&hello, opened);
                    }
                }
            }
        }
        self.receive();
    }

    fn on_hello(&mut self, hello: &Hello, opened: Instant) {
        let asked = Conversation { session: hello.session.unwrap_or(SessionId(0)), epoch: hello.epoch };
        let admission = admit(self.conversation, asked, hello.adopts);
        debug!(epoch = hello.epoch.0, ?admission, "handshake");
        match admission {
            Admission::GoesOn => {
                self.session.resume(self.now(), hello.last_seen).expect("the manager resumes a valid session");
            }
            Admission::Begins | Admission::TakesOver => {
                self.conversation = Some(asked);
                self.session_opened = opened;
                self.oracle.manager_connected(self.id, hello.epoch);
                if admission == Admission::TakesOver {
                    self.take_over();
                }
            }
            Admission::IsOver => {
                if let Some(mut connection) = self.connection.take() {
                    connection.socket.writer.write_now(GOODBYE);
                }
            }
            Admission::Ends => {
                // A manager may give up on an agent a moment before the agent's own tick does.
                let (renewed, lease) = self.core.lease();
                let is_expired = self.now().since(renewed) >= lease;
                self.end = Some(if is_expired { AgentEnd::LeaseExpired } else { AgentEnd::Dismissed });
            }
        }
    }

    fn take_over(&mut self) {
        let session = Session::new(self.now(), FIRST_HEARTBEAT);
        let streams = std::mem::replace(&mut self.session, session).into_unacknowledged();
        self.handle(Event::TakenOver);
        let mut held = Vec::new();
        for (attempt, task, state) in self.core.held() {
            let rest = self.unadopted.entry(attempt).or_default();
            rest.extend(streams.get(&attempt.stream()).into_iter().flatten());
            let from = self.produced.get(&attempt).map_or(0, |bytes| bytes.saturating_sub(rest.len() as u64));
            held.push(Held { attempt, task, state, from });
        }
        self.fetched.clear();
        debug!(?held, "taken over");
        self.session.send(encode(&ToManager::Holds { held }));
    }

    fn receive(&mut self) {
        while self.end.is_none()
            && let Some(Connection { stage: Stage::Established(decoder), .. }) = &mut self.connection
        {
            match decoder.next_frame().expect("the manager sends valid frames") {
                None => break,
                Some(Received::Goodbye) => self.handle(Event::Goodbye),
                Some(Received::Frame(frame)) => {
                    let incoming = self.session.on_frame(self.now(), frame).expect("frames arrive in order");
                    match incoming {
                        Incoming::Control(bytes) => {
                            self.on_message(codec::decode(&bytes).expect("the manager sends valid messages"));
                        }
                        Incoming::Bulk { stream, data } => self.fetch(Order::Bytes { stream, data }),
                        Incoming::Heartbeat => {}
                    }
                }
            }
        }
        if let Some(at) = self.session.last_answered().filter(|at| *at > self.core.lease().0) {
            self.handle(Event::Heard { at });
        }
    }

    fn on_message(&mut self, message: ToAgent) {
        match &message {
            ToAgent::Configure(_)
            | ToAgent::Job { .. }
            | ToAgent::Start { .. }
            | ToAgent::Files { .. }
            | ToAgent::Piece { failure: None, .. } => {}
            message => debug!("received {message:?}"),
        }
        if let ToAgent::Acknowledge { attempt } = message {
            self.oracle.acknowledged(attempt);
        }
        // A message that a partition has delayed says nothing about the manager's current view.
        let is_recent = self.session.last_answered().is_some_and(|at| !self.is_overdue(at));
        self.is_cut_off &= !(is_recent && matches!(message, ToAgent::Configure(_) | ToAgent::Start { .. }));
        self.handle(Event::Message(message));
    }

    fn handle(&mut self, event: Event) {
        let mut effects = Vec::new();
        self.core.handle(self.now(), event, &mut effects);
        effects.into_iter().for_each(|effect| self.apply(effect));
    }

    fn apply(&mut self, effect: Effect) {
        match effect {
            Effect::Configure(configure) => {
                self.session.set_heartbeat(Duration::from_millis(configure.heartbeat_ms));
                self.fetcher = Fetcher::new(configure.host, vec![self.cache.clone()], configure.cache_bytes);
            }
            Effect::Prepare { .. } | Effect::Serving { .. } | Effect::Slots(_) => {}
            Effect::Send(ToManager::Finished { attempt, .. }) | Effect::SendResult { attempt, .. }
                if self.unadopted.contains_key(&attempt) => {}
            Effect::Send(message) => self.session.send(encode(&message)),
            Effect::SendResult { attempt, result, then } => {
                self.session.send_bulk(attempt.stream(), result, encode(&then));
            }
            Effect::SayAgain { attempt, have, then, .. } => self.resend(attempt, have, then),
            Effect::Drop { attempt } => {
                self.oracle.dropped(attempt);
                self.unadopted.remove(&attempt);
                self.produced.remove(&attempt);
            }
            Effect::Start { attempt, task, part, waits: false, .. } => self.start(attempt, task, &part),
            Effect::Stop { attempt } => self.signal(attempt, Exit::Stopped),
            Effect::Retire { attempt } => self.signal(attempt, Exit::Success),
            Effect::Exit(core::Exit::LeaseOver) => self.end = Some(AgentEnd::LeaseExpired),
            Effect::Exit(core::Exit::Protocol { reason }) => panic!("{reason}"),
            Effect::Exit(_) => self.end = Some(AgentEnd::Dismissed),
            Effect::Start { waits: true, .. } | Effect::Withdraw { .. } => {
                unreachable!("simulated batches are too small to queue commands ahead of their slots")
            }
            Effect::Files { set, entries } => self.fetch(Order::Files { set, entries }),
            Effect::Stage { attempt, sets } => self.fetch(Order::Stage { attempt, sets }),
            Effect::Piece { stream, failure } => self.fetch(Order::Piece { stream, failure }),
            Effect::Release { attempt } => {
                self.staged.remove(&attempt);
                self.fetch(Order::Release { attempt });
            }
        }
    }

    fn fetch(&mut self, order: Order) {
        self.fetched.extend(self.fetcher.handle(order));
    }

    fn handle_fetched(&mut self) {
        while let Some(event) = self.fetched.pop_front() {
            match event {
                Told::Want { stream, blob, offset, bytes } => {
                    self.session.send(encode(&ToManager::Want { stream, blob, offset, bytes }));
                }
                Told::Staged { attempt, staged } => {
                    let failure = staged.map(|staged| self.staged.insert(attempt, staged)).err();
                    self.handle(Event::Staged { attempt, failure });
                }
            }
        }
    }

    /// Sends the output that the adopting manager lacks, and the outcome if there is one.
    fn resend(&mut self, attempt: AttemptId, have: u64, outcome: Option<ToManager>) {
        let rest = Bytes::from(self.unadopted.remove(&attempt).unwrap_or_default());
        let from = self.produced.get(&attempt).map_or(0, |bytes| bytes.saturating_sub(rest.len() as u64));
        let rest = rest.slice(have.saturating_sub(from).min(rest.len() as u64) as usize..);
        match outcome {
            Some(outcome) => self.session.send_bulk(attempt.stream(), rest, encode(&outcome)),
            None => self.session.send_chunk(attempt.stream(), rest),
        }
    }

    fn start(&mut self, attempt: AttemptId, task: TaskId, part: &Part) {
        let (version, value) = parse_command(part);
        let start = Start { agent: self.id, attempt, task, version, value, session_opened: self.session_opened };
        let behavior = self.oracle.task_started(&start);
        match inputs::read(&self.staged.remove(&attempt).unwrap_or_default()) {
            Ok((files, stdin)) => self.oracle.check_inputs(task, files, &stdin),
            Err(error) => self.oracle.fail(Rule::Files, format!("task {task} cannot read its inputs: {error}")),
        }
        self.tasks.insert(attempt, task);
        match self.scenario.job(task).kind {
            JobKind::Service => self.commands.start_replica(attempt, self.scenario.task(task), &behavior),
            JobKind::SideEffects | JobKind::Idempotent => {
                self.commands.start_task(attempt, self.scenario.task(task), &behavior);
            }
        }
    }

    fn signal(&mut self, attempt: AttemptId, exit: Exit) {
        let shutdown = self.tasks.get(&attempt).and_then(|task| self.scenario.job(*task).shutdown);
        let delay = shutdown.filter(|_| exit == Exit::Success).unwrap_or_else(|| self.random.millis(1, 300));
        self.oracle.progressed();
        self.commands.signal(attempt, exit, delay);
    }

    fn run_commands(&mut self) {
        while let Some((attempt, action)) = self.commands.next_due() {
            match action {
                Action::Write(bytes) => {
                    *self.produced.entry(attempt).or_default() += bytes.len() as u64;
                    match self.unadopted.get_mut(&attempt) {
                        Some(rest) => rest.extend(bytes),
                        None => self.session.send_chunk(attempt.stream(), bytes.into()),
                    }
                }
                Action::BecomeReady => {
                    let endpoint = Endpoint { address: Ipv4Addr::LOCALHOST.into(), ports: Vec::new() };
                    self.handle(Event::Ready { attempt, endpoint });
                }
                Action::Exit(exit, end) => {
                    self.oracle.task_exited(attempt, exit);
                    if let Some(task) = self.tasks.remove(&attempt).filter(|task| self.scenario.task(*task).warns) {
                        let message = ToManager::Warning { text: format!("task {task} skipped a file") };
                        self.handle(Event::Notice { attempt, message });
                    }
                    self.handle(Event::Computed { attempt, end });
                }
            }
        }
    }
}

impl Drop for Agent {
    /// The agent's watcher kills all commands, however the agent exits.
    fn drop(&mut self) {
        let end = match self.end {
            Some(AgentEnd::Dismissed) if self.is_cut_off => AgentEnd::CutOff,
            end => end.unwrap_or(AgentEnd::Killed),
        };
        self.oracle.agent_exited(self.id, end);
    }
}

async fn transfer(connection: Option<&mut Connection>, buffer: &mut [u8]) -> Wakeup {
    let Some(Connection { socket, unsent, .. }) = connection else { return std::future::pending().await };
    tokio::select! {
        read = socket.reader.read(buffer) => match read {
            Ok(length @ 1..) => Wakeup::Read(length),
            _ => Wakeup::Disconnected,
        },
        // After a failed write the reader still delivers what was sent before the peer closed the connection.
        Ok(length) = socket.writer.write(unsent), if !unsent.is_empty() => Wakeup::Wrote(length),
    }
}

fn encode(message: &ToManager) -> Vec<u8> {
    codec::encode(message).expect("simulated messages are short")
}
