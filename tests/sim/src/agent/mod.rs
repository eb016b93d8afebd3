//! A simulated agent. It uses the real agent's state machine, session protocol and input file fetcher, but its commands
//! are simulated.
//!
//! The connection handling mirrors `titan-agent/src/serve/server`, which cannot run here because it needs real threads
//! and processes.

mod commands;
mod inputs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::DirBuilder;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use titan_agent::admission::{AdmissionDecision, ManagerSession, admit};
use titan_agent::core::{self, AgentEffect, AgentEvent};
use titan_agent::files::{BlobFetcher, FetchCommand, FetchEvent, StagedInputs};
use titan_agent::results::{ResultFileWriter, ResultLocation, ResultStreams, SlowResults, encode};
use titan_proto::frame::{FrameDecoder, WireItem};
use titan_proto::handshake::{GOODBYE, HandshakeMessage, Hello, HostEnvironment, PeerRole};
use titan_proto::id::{AttemptId, Epoch, SessionId, TaskId};
use titan_proto::message::{TaskPayload, ToAgent, ToManager};
use titan_proto::service::ServiceEndpoint;
use titan_proto::session::{IncomingPayload, Session};
use titan_proto::time::Timestamp;
use titan_proto::{PROTOCOL_VERSION, codec};
use titan_random::SeededRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::network::SimSocket;
use crate::oracle::{AgentExitCause, AgentId, CommandExit, CommandStart, Oracle};
use crate::outcome::OracleRule;
use crate::scenario::limits::{HOST_CORES, HOST_MEMORY_BYTES};
use crate::scenario::{JobKind, MachineId, SimScenario};
use crate::workload::parse_command;
use commands::{CommandAction, CommandTable};

const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Heartbeat interval until the manager configures another one.
const INITIAL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BUFFER_BYTES: usize = 16 << 10;

struct SimConnection {
    socket: SimSocket,
    opened_at: Instant,
    phase: SimConnectionPhase,
    send_buffer: Bytes,
}

enum SimConnectionPhase {
    /// Holds the bytes of the manager's handshake that have arrived so far.
    Handshake(Vec<u8>),
    Established(FrameDecoder),
}

/// The event that woke up the agent's main loop.
enum AgentWakeup {
    Accepted(SimSocket),
    /// This many bytes were read from the connection.
    Read(usize),
    /// This many bytes of the send buffer were written to the connection.
    Wrote(usize),
    Disconnected,
    Terminated,
    Timer,
}

/// The directory in which the agents of one machine store their results.
struct ResultsDir(PathBuf);

impl ResultLocation for ResultsDir {
    fn create_dir(&self) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0).map(|()| self.0.clone())
    }
}

pub(crate) struct SimAgent {
    id: AgentId,
    scenario: Arc<SimScenario>,
    oracle: Arc<Oracle>,
    rng: SeededRng,
    started_at: Instant,
    /// The real agent's state machine.
    core: core::Agent,
    /// Sequences, acknowledges and retransmits the frames that are exchanged with the manager.
    session: Session,
    /// The ID and epoch of the current session. `None` until a manager has completed a handshake.
    manager_session: Option<ManagerSession>,
    /// Time at which the first connection of the current session was opened.
    session_opened_at: Instant,
    connection: Option<SimConnection>,
    commands: CommandTable,
    /// The task of each running command.
    running_tasks: BTreeMap<AttemptId, TaskId>,
    cache_dir: PathBuf,
    fetcher: BlobFetcher,
    /// Unhandled events of the fetcher. In the real agent, the fetcher's thread posts them.
    fetch_events: VecDeque<FetchEvent>,
    /// The fetched input files of each attempt that has not started yet.
    staged_inputs: BTreeMap<AttemptId, StagedInputs>,
    streams: ResultStreams,
    /// `None` until a manager has configured the agent.
    slow_results: Option<SlowResults>,
    results_dir: ResultsDir,
    /// Whether the manager has closed the session because it needs nothing more.
    has_received_goodbye: bool,
    is_bad_host: bool,
    /// True if the manager may have marked the host as unhealthy. Cleared when the manager configures the agent or
    /// assigns it a task, but only if their last contact is recent, because the message may have been delayed.
    may_be_marked_unhealthy: bool,
    exit_cause: Option<AgentExitCause>,
}

impl SimAgent {
    pub(crate) fn new(
        machine: MachineId,
        scenario: Arc<SimScenario>,
        oracle: Arc<Oracle>,
        rng: SeededRng,
        cache_dir: PathBuf,
    ) -> Self {
        let results_dir = ResultsDir(cache_dir.with_file_name("kept").join("results"));
        let mut core = core::Agent::new(Timestamp::default());
        let result_files = BTreeSet::from_iter(titan_fs::cache::dir_entries(&results_dir.0));
        let streams = ResultStreams::load(result_files.into_iter(), &mut core);
        Self {
            id: oracle.record_agent_start(machine),
            is_bad_host: scenario.bad_host == Some(machine),
            scenario,
            oracle,
            rng,
            started_at: Instant::now(),
            core,
            session: Session::new(Timestamp::default(), INITIAL_HEARTBEAT_INTERVAL),
            manager_session: None,
            session_opened_at: Instant::now(),
            connection: None,
            commands: CommandTable::default(),
            running_tasks: BTreeMap::new(),
            cache_dir,
            fetcher: BlobFetcher::default(),
            fetch_events: VecDeque::new(),
            staged_inputs: BTreeMap::new(),
            streams,
            slow_results: None,
            results_dir,
            has_received_goodbye: false,
            may_be_marked_unhealthy: false,
            exit_cause: None,
        }
    }

    pub(crate) async fn run(mut self, mut connection_receiver: mpsc::Receiver<SimSocket>, termination: &Notify) {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut next_tick = Instant::now();
        while self.exit_cause.is_none() {
            let deadlines = [self.fill_send_buffer(), self.commands.next_deadline()].into_iter().flatten();
            let wakeup = tokio::select! {
                Some(socket) = connection_receiver.recv() => AgentWakeup::Accepted(socket),
                wakeup = read_or_write(self.connection.as_mut(), &mut buffer) => wakeup,
                () = termination.notified() => AgentWakeup::Terminated,
                () = sleep_until(deadlines.fold(next_tick, Instant::min)) => AgentWakeup::Timer,
            };
            match wakeup {
                AgentWakeup::Accepted(socket) => self.accept(socket),
                AgentWakeup::Read(length) => self.on_bytes(&buffer[..length]),
                AgentWakeup::Wrote(length) => {
                    if let Some(connection) = &mut self.connection {
                        connection.send_buffer = connection.send_buffer.slice(length..);
                    }
                }
                AgentWakeup::Disconnected => self.disconnect(),
                AgentWakeup::Terminated => {
                    self.oracle.record_drain(self.id);
                    self.handle(AgentEvent::Terminated);
                }
                AgentWakeup::Timer => self.run_due_actions(),
            }
            if Instant::now() >= next_tick {
                next_tick = Instant::now() + TICK_INTERVAL;
                self.tick();
            }
            self.handle_fetch_events();
        }
        self.exit();
    }

    /// Sends the last messages, and stores the results that no manager has acknowledged.
    fn exit(&mut self) {
        if self.has_received_goodbye {
            return self.streams.discard_replayed();
        }
        if self.exit_cause == Some(AgentExitCause::Terminated) {
            self.fill_send_buffer();
            if let Some(connection) = &mut self.connection {
                connection.socket.writer.write_nonblocking(&connection.send_buffer);
            }
        }
        let name = format!("{:?}", self.id);
        let mut writer = ResultFileWriter::new(&self.results_dir, &name);
        let session =
            std::mem::replace(&mut self.session, Session::new(Timestamp::default(), INITIAL_HEARTBEAT_INTERVAL));
        std::mem::take(&mut self.streams).store(session, &mut writer);
        for finished in self.core.unacknowledged_attempts(/* is_orderly */ true) {
            writer.write_outcome(finished);
        }
        if self.exit_cause == Some(AgentExitCause::LeaseExpired) {
            writer.mark_orderly_exit();
        }
        writer.finish().expect("the temporary directory is writable");
    }

    fn now(&self) -> Timestamp {
        Timestamp::default() + self.started_at.elapsed()
    }

    /// Returns true if a manager whose last contact with this agent was at `last_contact` may consider it unhealthy.
    fn may_appear_unhealthy(&self, last_contact: Timestamp) -> bool {
        self.now().since(last_contact) + TICK_INTERVAL >= self.scenario.unhealthy_after
    }

    fn tick(&mut self) {
        self.handle(AgentEvent::Tick);
        let attempts = self.slow_results.as_mut().map(|results| results.poll(self.core.unacknowledged_ids()));
        if let Some(attempts) = attempts.filter(|attempts| !attempts.is_empty()) {
            self.session.send(encode(&ToManager::SendingResults { attempts }));
        }
        self.commands.release_barriers(|barrier| self.oracle.is_barrier_open(barrier));
        let (lease_renewed_at, _) = self.core.lease();
        self.may_be_marked_unhealthy |= self.may_appear_unhealthy(lease_renewed_at);
        let is_handshake_expired = |connection: &SimConnection| {
            matches!(connection.phase, SimConnectionPhase::Handshake(_))
                && connection.opened_at.elapsed() > HANDSHAKE_TIMEOUT
        };
        if self.connection.as_ref().is_some_and(is_handshake_expired) {
            self.disconnect();
        }
    }

    /// Accepts a connection and starts its handshake, replacing any current connection.
    fn accept(&mut self, socket: SimSocket) {
        let hello = Hello {
            version: PROTOCOL_VERSION,
            role: PeerRole::Agent,
            build: titan_agent::build_id(),
            target: titan_platform::machine::target(),
            cores: HOST_CORES,
            memory_bytes: HOST_MEMORY_BYTES,
            batch: None,
            session: self.manager_session.map(|current| current.id),
            epoch: self.manager_session.map_or(Epoch(0), |current| current.epoch),
            last_received: self.session.last_received(),
            is_sole_agent: true,
            has_stored_results: self.streams.has_stored_results(),
            adopts_attempts: false,
            environment: HostEnvironment::default(),
        };
        let phase = SimConnectionPhase::Handshake(Vec::new());
        let send_buffer = hello.encode().into();
        self.connection = Some(SimConnection { socket, opened_at: Instant::now(), phase, send_buffer });
    }

    fn disconnect(&mut self) {
        debug!("disconnected");
        self.connection = None;
        match self.manager_session {
            Some(_) => self.handle(AgentEvent::ConnectionClosed),
            None => self.exit_cause = Some(AgentExitCause::ShutDown),
        }
    }

    /// Refills the send buffer from the session, and returns the next heartbeat deadline.
    ///
    /// Returns `None` without refilling if there is no established connection, or if the buffer still holds data.
    fn fill_send_buffer(&mut self) -> Option<Instant> {
        let now = self.now();
        let needs_refill = |connection: &&mut SimConnection| {
            connection.send_buffer.is_empty() && matches!(connection.phase, SimConnectionPhase::Established(_))
        };
        let connection = self.connection.as_mut().filter(needs_refill)?;
        self.streams.replay(&mut self.session);
        if let Some(mut bytes) = self.session.poll_transmit(now) {
            if self.session.poll_compression(now) {
                bytes = titan_proto::frame::compress(bytes);
                self.session.on_compressed(now, bytes.len());
            }
            connection.send_buffer = bytes.into();
        }
        Some(self.started_at + self.session.next_deadline().since(Timestamp::default()))
    }

    fn on_bytes(&mut self, bytes: &[u8]) {
        let Some(connection) = &mut self.connection else { return };
        match &mut connection.phase {
            SimConnectionPhase::Established(decoder) => decoder.push(bytes),
            SimConnectionPhase::Handshake(handshake_bytes) => {
                handshake_bytes.extend_from_slice(bytes);
                match HandshakeMessage::decode(handshake_bytes).expect("the manager sends a valid handshake") {
                    None => {}
                    Some((HandshakeMessage::Goodbye, _)) => self.exit_cause = Some(AgentExitCause::ShutDown),
                    Some((HandshakeMessage::Hello(hello), length)) => {
                        let mut decoder = FrameDecoder::default();
                        decoder.push(&handshake_bytes[length..]);
                        connection.phase = SimConnectionPhase::Established(decoder);
                        let opened_at = connection.opened_at;
                        self.on_hello(&hello, opened_at);
                    }
                }
            }
        }
        self.process_frames();
    }

    fn on_hello(&mut self, hello: &Hello, opened_at: Instant) {
        let requested_session = ManagerSession { id: hello.session.unwrap_or(SessionId(0)), epoch: hello.epoch };
        let admission = admit(self.manager_session, requested_session, hello.adopts_attempts);
        debug!(epoch = hello.epoch.0, ?admission, "handshake");
        match admission {
            AdmissionDecision::Resume => {
                self.session.resume(self.now(), hello.last_received).expect("the manager resumes a valid session");
            }
            AdmissionDecision::NewSession | AdmissionDecision::TakeOver => {
                self.manager_session = Some(requested_session);
                self.session_opened_at = opened_at;
                self.oracle.record_session_start(self.id, hello.epoch);
                if hello.adopts_attempts {
                    self.take_over();
                }
            }
            AdmissionDecision::RejectStale => {
                if let Some(mut connection) = self.connection.take() {
                    connection.socket.writer.write_nonblocking(GOODBYE);
                }
            }
            AdmissionDecision::Shutdown => {
                // The manager may see the lease expire just before the agent's next tick would.
                let (renewed_at, lease_duration) = self.core.lease();
                let is_expired = self.now().since(renewed_at) >= lease_duration;
                self.exit_cause =
                    Some(if is_expired { AgentExitCause::LeaseExpired } else { AgentExitCause::ShutDown });
            }
        }
    }

    /// Starts a session with a manager that replaces the previous one, and offers it the existing attempts to adopt.
    fn take_over(&mut self) {
        let new_session = Session::new(self.now(), INITIAL_HEARTBEAT_INTERVAL);
        let previous_session = std::mem::replace(&mut self.session, new_session);
        self.handle(AgentEvent::TakenOver);
        let attempts = self.streams.take_over(previous_session, &self.core);
        self.fetch_events.clear();
        debug!(?attempts, "taken over");
        self.session.send(encode(&ToManager::HeldAttempts { attempts }));
    }

    fn process_frames(&mut self) {
        while self.exit_cause.is_none()
            && let Some(SimConnection { phase: SimConnectionPhase::Established(decoder), .. }) = &mut self.connection
        {
            match decoder.next_item().expect("the manager sends valid frames") {
                None => break,
                Some(WireItem::Goodbye) => self.handle(AgentEvent::Goodbye),
                Some(WireItem::Frame(frame)) => {
                    let incoming = self.session.on_frame(self.now(), frame).expect("frames arrive in order");
                    match incoming {
                        IncomingPayload::Control(bytes) => {
                            self.on_message(codec::decode(&bytes).expect("the manager sends valid messages"));
                        }
                        IncomingPayload::Bulk { stream: stream_id, data } => {
                            self.send_to_fetcher(FetchCommand::ChunkData { stream_id, data });
                        }
                        IncomingPayload::Empty => {}
                    }
                }
            }
        }
        let (lease_renewed_at, _) = self.core.lease();
        if let Some(sent_at) = self.session.last_acked_send_time().filter(|sent_at| *sent_at > lease_renewed_at) {
            self.handle(AgentEvent::LeaseRenewed { at: sent_at });
        }
    }

    fn on_message(&mut self, message: ToAgent) {
        // Leave routine messages out of the trace.
        match &message {
            ToAgent::Configure(_)
            | ToAgent::DefineJob { .. }
            | ToAgent::Start { .. }
            | ToAgent::Files { .. }
            | ToAgent::BlobChunkSent { failure: None, .. } => {}
            message => debug!("received {message:?}"),
        }
        if let ToAgent::Acknowledge { attempt } = message
            && let Some(session) = self.manager_session
        {
            self.oracle.record_outcome_ack(attempt, session.epoch);
        }
        // A message that was delayed by a partition does not prove that the manager still considers the host healthy.
        let is_contact_recent =
            self.session.last_acked_send_time().is_some_and(|last_contact| !self.may_appear_unhealthy(last_contact));
        self.may_be_marked_unhealthy &=
            !(is_contact_recent && matches!(message, ToAgent::Configure(_) | ToAgent::Start { .. }));
        self.handle(AgentEvent::Message(message));
    }

    fn handle(&mut self, event: AgentEvent) {
        let mut effects = Vec::new();
        self.core.handle(self.now(), event, &mut effects);
        for effect in effects {
            self.apply_effect(effect);
        }
    }

    fn apply_effect(&mut self, effect: AgentEffect) {
        match effect {
            AgentEffect::Configure(configure) => {
                self.session.set_heartbeat_interval(Duration::from_millis(configure.heartbeat_ms));
                if configure.compresses {
                    self.session.enable_compression();
                }
                self.slow_results = Some(SlowResults::default());
                self.fetcher =
                    BlobFetcher::new(configure.host, vec![self.cache_dir.clone()], configure.max_cache_bytes);
            }
            AgentEffect::PrepareJob { .. }
            | AgentEffect::StopWorkers { .. }
            | AgentEffect::SetEndpoints { .. }
            | AgentEffect::SetSlots(_) => {}
            // Hold back the outcome until the new manager adopts the attempt. `resend` then sends it.
            AgentEffect::Send(ToManager::Finished { attempt, .. }) | AgentEffect::SendResult { attempt, .. }
                if self.streams.is_held(attempt) => {}
            AgentEffect::Send(message) => self.session.send(encode(&message)),
            AgentEffect::SendResult { attempt, result, outcome } => {
                self.session.send_final_chunk(attempt.stream_id(), result, encode(&outcome));
            }
            AgentEffect::ResendStream { attempt, received_bytes, result, outcome } => {
                self.streams.resend(&mut self.session, attempt, received_bytes, result, outcome.as_ref());
            }
            AgentEffect::DiscardStream { attempt } => {
                self.oracle.record_discard(attempt);
                self.streams.discard(attempt);
            }
            AgentEffect::Start { attempt, task, payload, reports_start: false, .. } => {
                self.start_command(attempt, task, &payload);
            }
            AgentEffect::Stop { attempt } => self.signal_command(attempt, CommandExit::Stopped),
            AgentEffect::Retire { attempt } => self.signal_command(attempt, CommandExit::Success),
            AgentEffect::Exit(core::AgentExitReason::LeaseExpired) => {
                self.exit_cause = Some(AgentExitCause::LeaseExpired);
            }
            AgentEffect::Exit(core::AgentExitReason::Protocol { reason }) => panic!("{reason}"),
            AgentEffect::Exit(core::AgentExitReason::Terminated) => self.exit_cause = Some(AgentExitCause::Terminated),
            AgentEffect::Exit(reason) => {
                self.has_received_goodbye = reason == core::AgentExitReason::Goodbye;
                self.exit_cause = Some(AgentExitCause::ShutDown);
            }
            AgentEffect::InterruptCommands => {
                for attempt in self.core.dispatched_attempts() {
                    self.signal_command(attempt, CommandExit::Stopped);
                }
            }
            AgentEffect::Start { reports_start: true, .. } | AgentEffect::Withdraw { .. } => {
                unreachable!("simulated batches are too small to queue commands ahead of their slots")
            }
            AgentEffect::AddFileEntries { set, entries } => {
                self.send_to_fetcher(FetchCommand::AddEntries { set, entries });
            }
            AgentEffect::SetFileList { set, list } => self.send_to_fetcher(FetchCommand::SetList { set, list }),
            AgentEffect::StageInputs { attempt, sets } => self.send_to_fetcher(FetchCommand::Stage { attempt, sets }),
            AgentEffect::FinishChunk { stream: stream_id, failure } => {
                self.send_to_fetcher(FetchCommand::ChunkFinished { stream_id, failure });
            }
            AgentEffect::ReleaseInputs { attempt } => {
                self.staged_inputs.remove(&attempt);
                self.send_to_fetcher(FetchCommand::Release { attempt });
            }
        }
    }

    fn send_to_fetcher(&mut self, command: FetchCommand) {
        self.fetch_events.extend(self.fetcher.handle(command));
    }

    fn handle_fetch_events(&mut self) {
        while let Some(event) = self.fetch_events.pop_front() {
            match event {
                FetchEvent::Request(request) => self.session.send(encode(&ToManager::RequestBlob(request))),
                FetchEvent::Staged { attempt, result } => {
                    let failure = result.map(|inputs| self.staged_inputs.insert(attempt, inputs)).err();
                    self.handle(AgentEvent::InputsStaged { attempt, failure });
                }
            }
        }
    }

    fn start_command(&mut self, attempt: AttemptId, task: TaskId, payload: &TaskPayload) {
        let (version, value) = parse_command(payload);
        let limits = payload.command().and_then(|command| command.limits);
        let start = CommandStart {
            agent: self.id,
            attempt,
            task,
            version,
            value,
            session_opened_at: self.session_opened_at,
            limits,
        };
        let behavior = self.oracle.on_command_start(&start);
        match inputs::read(&self.staged_inputs.remove(&attempt).unwrap_or_default()) {
            Ok((files, stdin)) => self.oracle.check_inputs(task, files, &stdin),
            Err(error) => self.oracle.fail(OracleRule::Files, format!("task {task} cannot read its inputs: {error}")),
        }
        self.running_tasks.insert(attempt, task);
        match self.scenario.job_plan(task).kind {
            JobKind::Service => self.commands.start_replica(attempt, self.scenario.task_plan(task), &behavior),
            JobKind::SideEffects | JobKind::Idempotent => {
                let mut plan = self.scenario.task_plan(task);
                if self.is_bad_host {
                    plan.duration = self.rng.millis_between(1, 20);
                }
                self.commands.start_task(attempt, plan, &behavior);
            }
        }
    }

    /// Signals a command to stop with the given `exit`. A service replica that stops gracefully uses its job's shutdown
    /// delay, if there is one. Other commands exit after a short random delay.
    fn signal_command(&mut self, attempt: AttemptId, exit: CommandExit) {
        let shutdown_delay =
            self.running_tasks.get(&attempt).and_then(|task| self.scenario.job_plan(*task).shutdown_delay);
        let delay = match shutdown_delay {
            Some(delay) if exit == CommandExit::Success => delay,
            _ => self.rng.millis_between(1, 300),
        };
        self.oracle.record_progress();
        self.commands.signal(attempt, exit, delay);
    }

    fn run_due_actions(&mut self) {
        while let Some((attempt, action)) = self.commands.next_due_action() {
            match action {
                CommandAction::Write(bytes) => self.streams.send_output(&mut self.session, attempt, bytes),
                CommandAction::BecomeReady => {
                    let endpoint = ServiceEndpoint { address: Ipv4Addr::LOCALHOST.into(), ports: Vec::new() };
                    self.handle(AgentEvent::ReplicaReady { attempt, endpoint });
                }
                CommandAction::Exit(exit, completion) => {
                    self.oracle.on_command_exit(attempt, exit);
                    if let Some(task) =
                        self.running_tasks.remove(&attempt).filter(|task| self.scenario.task_plan(*task).emits_warning)
                    {
                        let message = ToManager::Warning { text: format!("task {task} skipped a file") };
                        self.handle(AgentEvent::Notice { attempt, message });
                    }
                    self.handle(AgentEvent::AttemptFinished { attempt, completion });
                }
            }
        }
    }
}

impl Drop for SimAgent {
    /// Reports the agent's exit to the oracle, which then considers all its commands stopped. A real agent has a
    /// watcher process that kills the commands on any exit.
    fn drop(&mut self) {
        let exit_cause = match self.exit_cause {
            Some(AgentExitCause::ShutDown) if self.may_be_marked_unhealthy => AgentExitCause::ShutDownAfterPartition,
            exit_cause => exit_cause.unwrap_or(AgentExitCause::Killed),
        };
        self.oracle.record_agent_exit(self.id, exit_cause);
    }
}

async fn read_or_write(connection: Option<&mut SimConnection>, buffer: &mut [u8]) -> AgentWakeup {
    let Some(SimConnection { socket, send_buffer, .. }) = connection else { return std::future::pending().await };
    tokio::select! {
        read_result = socket.reader.read(buffer) => match read_result {
            Ok(length @ 1..) => AgentWakeup::Read(length),
            _ => AgentWakeup::Disconnected,
        },
        // Ignore write errors: the reader must still deliver the data that the peer sent before it closed the
        // connection.
        Ok(length) = socket.writer.write(send_buffer), if !send_buffer.is_empty() => AgentWakeup::Wrote(length),
    }
}
