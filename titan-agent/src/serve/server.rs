//! The agent's event loop, which feeds events to the [`Agent`] state machine and applies its effects.
//!
//! The loop runs on one thread and never performs blocking work. Each connection has a reader and a writer thread,
//! attempts run on the executors' threads, and the *fetcher* thread downloads their input files.
//!
//! Two other processes support the agent. A *bridge* passes it the streams of each new connection, and the *watcher*,
//! its parent, enforces its lease and cleans up after it.
//!
//! # Layout
//! - `transport`: reads and writes frames; `handshake`: opens sessions, including takeovers by a new manager.
//! - `effects`: applies the state machine's effects; `housekeeping`: periodic checks and lease propagation.
//! - `executors`: runs attempts; `start_queue`: holds attempts that are about to start.
//! - `service_log`: rate-limits the logs of services.

mod effects;
mod executors;
mod handshake;
mod housekeeping;
mod service_log;
mod start_queue;
mod transport;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use titan_platform::{machine, tree};
use titan_proto::codec;
use titan_proto::id::AttemptId;
use titan_proto::message::{GpuStatus, ToManager};
use titan_proto::session::Session;
use titan_proto::time::Timestamp;

use self::executors::Executors;
use self::service_log::ServiceLogLimiter;
use self::start_queue::StartQueue;
use super::connection::{
    ConnectionStreams, ManagerConnection, ManagerConnectionEvent, ManagerConnectionId, spawn_thread,
};
use super::error::ServeError;
use super::inbox::{Inbox, InboxSender};
use super::lease::LeaseReporter;
use super::{fd_passing, socket};
use crate::admission::ManagerSession;
use crate::attempt_events::{AttemptEvent, AttemptListener};
use crate::core::{Agent, AgentEvent, AgentExitReason, MAX_TICK_INTERVAL};
use crate::files::{FetchCommand, FetchEvent, StagedInputs};
use crate::process::OutputBudget;
use crate::scratch::ScratchDirs;

/// Maximum number of queued events. When the inbox is full, the reader and executor threads block.
const INBOX_CAPACITY: usize = 1024;
/// How long to wait for the first connection. The bridge that started the agent connects immediately, unless its
/// manager has exited.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(8);
/// The heartbeat interval that applies until a manager configures one.
const INITIAL_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// An event that another thread sends to the event loop.
enum ServerEvent {
    /// A bridge has passed the streams of a new connection.
    Accepted(ConnectionStreams),
    Connection(ManagerConnectionId, ManagerConnectionEvent),
    Attempt(AttemptId, AttemptEvent),
    Fetcher(Vec<FetchEvent>),
    /// The GPU monitor has reported the state of the host's GPUs.
    Gpus(GpuStatus),
}

/// Serves a single session over stdin and stdout, until the session or the streams are closed.
pub(super) fn serve_stdio(scratch_id: &str) -> Result<AgentExitReason, ServeError> {
    let inbox = Inbox::new(INBOX_CAPACITY);
    let accepts_reconnects = false;
    let mut server = AgentServer::new(scratch_id, inbox.sender(), accepts_reconnects);
    server.open_connection(ConnectionStreams {
        input: Box::new(io::stdin()),
        output: Box::new(io::stdout()),
        bridge: None,
    })?;
    server.run(&inbox, None)
}

/// Serves the connections that bridges pass to `listener`. A session can span any number of them.
pub(super) fn serve_socket(listener: UnixListener, scratch_id: &str) -> Result<AgentExitReason, ServeError> {
    let inbox = Inbox::new(INBOX_CAPACITY);
    let sender = inbox.sender();
    let address = listener.local_addr().map_err(ServeError::Socket)?;
    spawn_thread("listener", move || {
        for bridge in listener.incoming().flatten().filter(socket::is_same_user) {
            let streams = match fd_passing::receive_streams(&bridge) {
                Ok((input, output)) => {
                    ConnectionStreams { input: Box::new(input), output: Box::new(output), bridge: Some(bridge) }
                }
                Err(error) => {
                    eprintln!("titan-agent: rejected a connection: {error}");
                    continue;
                }
            };
            if !sender.send(ServerEvent::Accepted(streams)) {
                return;
            }
        }
    })?;
    let accepts_reconnects = true;
    AgentServer::new(scratch_id, inbox.sender(), accepts_reconnects).run(&inbox, address.as_pathname())
}

/// The state of the event loop.
struct AgentServer {
    agent: Agent,
    /// The reliable message channel to the manager, which outlives individual connections.
    session: Session,
    /// The ID and epoch of `session`, once a manager has completed the handshake.
    manager_session: Option<ManagerSession>,
    connection: Option<ManagerConnection>,
    next_connection_id: u64,
    /// Whether a manager can reconnect after the connection is closed.
    accepts_reconnects: bool,
    first_connection_deadline: Instant,
    /// The system uptime that corresponds to a [`Timestamp`] of zero. Uptime is used because it includes system sleep,
    /// during which the lease keeps running.
    start_uptime: Duration,
    lease_reporter: Option<LeaseReporter>,
    /// The renewal time and duration of the lease that was last reported to the watcher.
    reported_lease: (Timestamp, Duration),
    /// `None` until a manager has configured the agent.
    executors: Option<Executors>,
    /// Sends commands to the fetcher thread. `None` until the current manager has configured the agent.
    fetcher: Option<Sender<FetchCommand>>,
    /// The fetched input files of attempts that have not been passed to `start_queue` yet.
    staged_inputs: BTreeMap<AttemptId, StagedInputs>,
    /// Limits the amount of command output that the manager has not acknowledged.
    output_budget: Arc<OutputBudget>,
    scratch: Arc<ScratchDirs>,
    /// The parent's PID at startup. The agent exits if its watcher dies, because no process would be left to clean up
    /// after a crash.
    watcher_pid: Option<Pid>,
    /// Whether the host's load average and free memory are periodically sent to the manager.
    reports_load: bool,
    load_reported_at: Timestamp,
    /// The last GPU status that was sent. It is resent after a takeover.
    gpu_status: Option<GpuStatus>,
    capacity_checked_at: Timestamp,
    event_sender: InboxSender<ServerEvent>,
    /// Total number of bytes that each attempt has written to its output stream.
    streamed_bytes: BTreeMap<AttemptId, u64>,
    /// Buffered output of a previous manager's attempts that the current manager has not adopted (taken over) yet. Each
    /// buffer starts with the bytes that the previous manager did not acknowledge.
    unadopted_output: BTreeMap<AttemptId, Vec<u8>>,
    start_queue: StartQueue,
    service_log_limiter: ServiceLogLimiter,
    /// Non-urgent messages are batched until this time.
    delay_writes_until: Timestamp,
    /// Once set, the event loop exits.
    exit_reason: Option<AgentExitReason>,
}

impl AgentServer {
    fn new(scratch_id: &str, event_sender: InboxSender<ServerEvent>, accepts_reconnects: bool) -> Self {
        Self {
            agent: Agent::new(Timestamp::default()),
            session: Session::new(Timestamp::default(), INITIAL_HEARTBEAT_INTERVAL),
            manager_session: None,
            connection: None,
            next_connection_id: 1,
            accepts_reconnects,
            first_connection_deadline: Instant::now() + FIRST_CONNECTION_TIMEOUT,
            start_uptime: machine::uptime(),
            lease_reporter: LeaseReporter::from_env(),
            reported_lease: (Timestamp::default(), Duration::ZERO),
            executors: None,
            fetcher: None,
            staged_inputs: BTreeMap::new(),
            output_budget: Arc::default(),
            scratch: Arc::new(ScratchDirs::new(scratch_id)),
            watcher_pid: rustix::process::getppid(),
            reports_load: false,
            load_reported_at: Timestamp::default(),
            gpu_status: None,
            capacity_checked_at: Timestamp::default(),
            event_sender,
            streamed_bytes: BTreeMap::new(),
            unadopted_output: BTreeMap::new(),
            start_queue: StartQueue::default(),
            service_log_limiter: ServiceLogLimiter::default(),
            delay_writes_until: Timestamp::default(),
            exit_reason: None,
        }
    }

    fn run(mut self, inbox: &Inbox<ServerEvent>, socket_path: Option<&Path>) -> Result<AgentExitReason, ServeError> {
        let result = self.event_loop(inbox);
        // Unlink the socket first. A bridge that arrives during the cleanup must wait for a new agent, because this one
        // would never answer.
        let _ = socket_path.map(std::fs::remove_file);
        // Drop the executors so that attempts that are waiting for a slot never start.
        let host_context = self.executors.take().map(|executors| executors.host_context);
        // If this fails, the watcher tries again and reports the error.
        let _ = tree::kill_descendants();
        // The inbox is no longer drained, so close it to unblock its senders.
        inbox.close();
        let shutdown_guard = host_context.as_ref().map(|host_context| host_context.shut_down());
        if matches!(result, Ok(AgentExitReason::Goodbye)) {
            self.scratch.discard_sent_dirs();
        }
        self.scratch.remove_all();
        // Never release the guard, so that the attempts' threads cannot move any more files before the process exits.
        std::mem::forget(shutdown_guard);
        result
    }

    fn event_loop(&mut self, inbox: &Inbox<ServerEvent>) -> Result<AgentExitReason, ServeError> {
        let mut next_tick_at = self.now();
        loop {
            if let Some(reason) = self.exit_reason.take() {
                return Ok(reason);
            }
            self.start_ready_attempts()?;
            let wake_at = self.transmit().map_or(next_tick_at, |transmit_at| transmit_at.min(next_tick_at));
            // Handle a batch of events before transmitting, so that their replies share one write.
            let batching_delay = self.executors.as_ref().map_or(Duration::ZERO, Executors::batching_delay);
            for event in inbox.recv_batch(wake_at.since(self.now()), batching_delay) {
                self.on_event(event)?;
            }
            if self.now() >= next_tick_at {
                self.start_queue.tick(self.connection.is_some());
                self.drive_agent(AgentEvent::Tick)?;
                // If attempts have just failed for lack of system resources, tick again at once, so that the attempts
                // queued behind them do not have to wait.
                let tick_delay = if self.fail_starved_attempts()? { Duration::ZERO } else { MAX_TICK_INTERVAL / 4 };
                self.run_housekeeping()?;
                next_tick_at = self.now() + tick_delay;
            }
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::default() + machine::uptime().saturating_sub(self.start_uptime)
    }

    fn on_event(&mut self, event: ServerEvent) -> Result<(), ServeError> {
        match event {
            ServerEvent::Accepted(streams) => match self.open_connection(streams) {
                // The connection's threads could not be spawned. Keep the session, because the manager will reconnect.
                Err(error) if self.manager_session.is_some() => {
                    eprintln!("titan-agent: cannot handle a new connection: {error}");
                    Ok(())
                }
                result => result,
            },
            ServerEvent::Connection(id, event) => self.on_connection_event(id, event),
            ServerEvent::Attempt(attempt, event) => self.on_attempt_event(attempt, event),
            ServerEvent::Gpus(status) => {
                self.send(&ToManager::Gpus(status.clone()));
                self.gpu_status = Some(status);
                Ok(())
            }
            ServerEvent::Fetcher(events) => events.into_iter().try_for_each(|event| self.on_fetch_event(event)),
        }
    }

    fn on_fetch_event(&mut self, event: FetchEvent) -> Result<(), ServeError> {
        match event {
            FetchEvent::RequestChunk { stream_id, blob, offset, length_bytes } => {
                self.send(&ToManager::RequestBlobChunk { stream: stream_id, blob, offset, length_bytes });
                Ok(())
            }
            FetchEvent::Staged { attempt, result } => {
                let failure = match result {
                    Ok(inputs) => {
                        self.staged_inputs.insert(attempt, inputs);
                        None
                    }
                    Err(outcome) => Some(outcome),
                };
                self.drive_agent(AgentEvent::InputsStaged { attempt, failure })
            }
        }
    }

    fn on_attempt_event(&mut self, attempt: AttemptId, event: AttemptEvent) -> Result<(), ServeError> {
        match event {
            AttemptEvent::Started => return self.drive_agent(AgentEvent::AttemptStarted { attempt }),
            AttemptEvent::Output(bytes) => {
                self.output_budget.subtract_queued_bytes(bytes.len());
                *self.streamed_bytes.entry(attempt).or_default() += bytes.len() as u64;
                match self.unadopted_output.get_mut(&attempt) {
                    Some(buffered_output) => buffered_output.extend(bytes),
                    None => self.session.send_chunk(attempt.stream_id(), bytes.into()),
                }
            }
            AttemptEvent::Notice(message) => return self.drive_agent(AgentEvent::Notice { attempt, message }),
            AttemptEvent::CheckpointData(bytes) => {
                self.output_budget.subtract_queued_bytes(bytes.len());
                self.session.send_chunk(attempt.checkpoint_stream_id(), bytes.into());
            }
            AttemptEvent::CheckpointEnd(task, length_and_crc) => {
                let trailer = encode(&ToManager::Checkpoint { attempt, task, length_and_crc });
                self.session.send_final_chunk(attempt.checkpoint_stream_id(), bytes::Bytes::new(), trailer);
            }
            AttemptEvent::ReplicaReady(endpoint) => {
                return self.drive_agent(AgentEvent::ReplicaReady { attempt, endpoint });
            }
            AttemptEvent::ServiceLog(task, text) => {
                let is_connected = self.connection.is_some();
                if let Some(message) = self.service_log_limiter.admit(self.now(), is_connected, task, text) {
                    self.send(&message);
                }
            }
            AttemptEvent::Finished(completion) => {
                if let Some(executors) = &mut self.executors {
                    executors.on_finished(attempt);
                }
                return self.drive_agent(AgentEvent::AttemptFinished { attempt, completion });
            }
        }
        Ok(())
    }

    fn send(&mut self, message: &ToManager) {
        self.session.send(encode(message));
    }

    fn send_to_fetcher(&self, command: FetchCommand) {
        if let Some(fetcher) = &self.fetcher {
            // Sending fails only if the fetcher thread has panicked, in which case the process is about to exit.
            let _ = fetcher.send(command);
        }
    }

    /// Passes an event to the state machine and applies the resulting effects.
    fn drive_agent(&mut self, event: AgentEvent) -> Result<(), ServeError> {
        let mut effects = Vec::new();
        self.agent.handle(self.now(), event, &mut effects);
        for effect in effects {
            self.apply_effect(effect)?;
        }
        Ok(())
    }
}

impl AttemptListener for InboxSender<ServerEvent> {
    fn on_event(&self, attempt: AttemptId, event: AttemptEvent, can_delay: bool) {
        // Sending fails only if the agent is shutting down.
        let _ = self.send_batched(ServerEvent::Attempt(attempt, event), can_delay);
    }
}

fn encode(message: &ToManager) -> Vec<u8> {
    codec::encode(message).expect("agent messages fit the size limit because failure reasons are truncated")
}
