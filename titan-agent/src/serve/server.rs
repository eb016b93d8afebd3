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
//! - `service_log`: rate-limits the logs of services; `exit`: stops the attempts and stores their results.

mod effects;
mod executors;
mod exit;
mod handshake;
mod housekeeping;
mod service_log;
mod start_queue;
mod transfer_reports;
mod transport;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use titan_platform::{machine, tree};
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
use super::socket::AgentSocket;
use super::{fd_passing, socket};
use crate::admission::ManagerSession;
use crate::attempt_events::{AttemptEvent, AttemptListener};
use crate::core::{Agent, AgentEvent, AgentExitReason, MAX_TICK_INTERVAL};
use crate::files::{FetchCommand, FetchEvent, StagedInputs, retained};
use crate::process::OutputBudget;
use crate::results::{ResultStreams, encode};
use crate::scratch::ScratchDirs;
use transfer_reports::TransferReporter;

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
    /// The persistent workers of a finished job have exited.
    WorkersStopped,
}

/// Serves a single session over stdin and stdout, until the session or the streams are closed.
pub(super) fn serve_stdio(scratch_id: &str) -> Result<AgentExitReason, ServeError> {
    let inbox = Inbox::new(INBOX_CAPACITY);
    let mut server = AgentServer::new(scratch_id, inbox.sender(), None);
    server.open_connection(ConnectionStreams {
        input: Box::new(io::stdin()),
        output: Box::new(io::stdout()),
        bridge: None,
    })?;
    server.run(&inbox)
}

/// Serves the connections that bridges pass to `listener`, which is bound to `socket`. A session can span any number of
/// them.
pub(super) fn serve_socket(
    socket: AgentSocket,
    listener: UnixListener,
    scratch_id: &str,
) -> Result<AgentExitReason, ServeError> {
    let inbox = Inbox::new(INBOX_CAPACITY);
    accept_connections(listener, inbox.sender())?;
    AgentServer::new(scratch_id, inbox.sender(), Some(socket)).run(&inbox)
}

/// Spawns the thread that passes the connections on `listener` to the event loop.
fn accept_connections(listener: UnixListener, sender: InboxSender<ServerEvent>) -> Result<(), ServeError> {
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
    })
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
    /// The socket through which a manager can reconnect, or `None` if the agent serves only its own streams.
    socket: Option<AgentSocket>,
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
    transfer_reporter: TransferReporter,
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
    files_protected_at: Timestamp,
    event_sender: InboxSender<ServerEvent>,
    streams: ResultStreams,
    /// Set by the signal handler when the agent receives a termination signal.
    is_terminated: Arc<AtomicBool>,
    start_queue: StartQueue,
    service_log_limiter: ServiceLogLimiter,
    /// Non-urgent messages are batched until this time.
    delay_writes_until: Timestamp,
    /// Once set, the event loop exits.
    exit_reason: Option<AgentExitReason>,
}

impl AgentServer {
    fn new(scratch_id: &str, event_sender: InboxSender<ServerEvent>, socket: Option<AgentSocket>) -> Self {
        let mut agent = Agent::new(Timestamp::default());
        let streams =
            ResultStreams::load(socket.iter().flat_map(|socket| retained::result_files(socket.name())), &mut agent);
        let scratch = Arc::new(ScratchDirs::new(scratch_id));
        if let Some(socket) = &socket {
            scratch.dir_locks.hold(socket.dir());
        }
        Self {
            agent,
            session: Session::new(Timestamp::default(), INITIAL_HEARTBEAT_INTERVAL),
            manager_session: None,
            connection: None,
            next_connection_id: 1,
            socket,
            first_connection_deadline: Instant::now() + FIRST_CONNECTION_TIMEOUT,
            start_uptime: machine::uptime(),
            lease_reporter: LeaseReporter::from_env(),
            reported_lease: (Timestamp::default(), Duration::ZERO),
            executors: None,
            fetcher: None,
            transfer_reporter: TransferReporter::default(),
            staged_inputs: BTreeMap::new(),
            output_budget: Arc::default(),
            scratch,
            watcher_pid: rustix::process::getppid(),
            reports_load: false,
            load_reported_at: Timestamp::default(),
            gpu_status: None,
            capacity_checked_at: Timestamp::default(),
            files_protected_at: Timestamp::default(),
            event_sender,
            streams,
            is_terminated: Arc::default(),
            start_queue: StartQueue::default(),
            service_log_limiter: ServiceLogLimiter::default(),
            delay_writes_until: Timestamp::default(),
            exit_reason: None,
        }
    }

    fn accepts_reconnects(&self) -> bool {
        self.socket.is_some()
    }

    fn run(mut self, inbox: &Inbox<ServerEvent>) -> Result<AgentExitReason, ServeError> {
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&self.is_terminated)).map_err(ServeError::SignalHandler)?;
        }
        let result = self.event_loop(inbox);
        // Unlink the socket first. A bridge that arrives during the cleanup must wait for a new agent, because this one
        // would never answer.
        if let Some(socket) = &self.socket {
            socket.stop_listening();
        }
        if matches!(result, Ok(AgentExitReason::Goodbye)) {
            self.streams.discard_replayed();
        } else {
            self.kill_commands();
            let is_drained = matches!(result, Ok(AgentExitReason::Terminated));
            let unhandled_events = if is_drained { self.flush_messages(inbox) } else { Vec::new() };
            self.store_results(inbox, unhandled_events, &result);
        }
        // Drop the executors so that attempts that are waiting for a slot never start.
        let (host_context, workers) = self
            .executors
            .take()
            .map(|executors| (executors.host_context, Arc::clone(&executors.commands.workers)))
            .unzip();
        // The inbox is no longer drained, so close it to unblock its senders.
        inbox.close();
        if let Some(workers) = workers {
            workers.stop_all();
        }
        // If this fails, the watcher tries again and reports the error.
        let _ = tree::kill_descendants();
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
            let events = inbox.recv_batch(wake_at.since(self.now()), batching_delay);
            // The manager must learn of a drain before it gets the outcome of an attempt that the same signal has
            // ended.
            if self.is_terminated.load(Ordering::Relaxed) {
                self.drive_agent(AgentEvent::Terminated)?;
            }
            for event in events {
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
            ServerEvent::WorkersStopped => {
                self.send(&ToManager::WorkersStopped);
                Ok(())
            }
            ServerEvent::Fetcher(events) => {
                for event in events {
                    self.on_fetch_event(event)?;
                }
                Ok(())
            }
        }
    }

    fn on_fetch_event(&mut self, event: FetchEvent) -> Result<(), ServeError> {
        match event {
            FetchEvent::Request(request) => {
                self.send(&ToManager::RequestBlob(request));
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
                self.streams.send_output(&mut self.session, attempt, bytes);
            }
            AttemptEvent::Notice(message) => return self.drive_agent(AgentEvent::Notice { attempt, message }),
            AttemptEvent::Progress => {}
            AttemptEvent::OutputFile(extent) => self.streams.add_output_file(attempt, extent),
            AttemptEvent::CheckpointData(bytes) => {
                self.output_budget.subtract_queued_bytes(bytes.len());
                self.streams.send_checkpoint_data(&mut self.session, attempt, bytes);
            }
            AttemptEvent::CheckpointEnd(task, length_and_crc) => {
                self.streams.send_checkpoint_end(&mut self.session, attempt, task, length_and_crc);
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
