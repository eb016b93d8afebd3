//! Runs one session with an agent, from the handshake until Titan shuts down, the host is released, or the session is
//! lost.
//!
//! A session can span several connections: when a connection is lost, the supervisor reconnects to the same agent.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use titan_config::cluster::Host;
use titan_config::cluster::labels::labels;
use titan_launch::deadline::LaunchDeadline;
use titan_launch::login_limiter::with_jitter;
use titan_launch::{AgentLink, AllocationTerms, Allocator, LaunchError, LaunchErrorKind};
use titan_manager::journal::HostTraffic;
use titan_manager::worker_session::WorkerSession;
use titan_manager::{Allocation, WorkerCapacity, WorkerId};
use titan_proto::handshake::Hello;
use titan_proto::id::SessionId;
use titan_proto::message::{HeldAttempt, MAX_HELD_ATTEMPTS};
use titan_proto::session::Session;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::backoff::RelaunchBackoff;
use super::connection::{AgentConnection, DisconnectReason, UploadTurn};
use super::handshake::{
    CLOSE_TIMEOUT, LaunchedAgent, environment_warnings, new_session_id, send_goodbye, stderr_suffix,
};
use super::messages::{HostEvent, JoinInfo, LostAgentState};
use super::notification::Notification;
use super::offered_files::OfferedFiles;
use super::result_writer::{ResultWriter, max_results_in_flight};
use super::supervisor::HostSupervisor;

/// Lower bound on a connection's idle timeout.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial delay between attempts to reconnect. It doubles up to `MAX_RECONNECT_DELAY`.
pub(super) const INITIAL_RECONNECT_DELAY: Duration = Duration::from_millis(200);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// How a session ended.
pub(super) enum SessionOutcome {
    Shutdown,
    /// The host is no longer needed, and its Slurm or Kubernetes allocation is being released.
    Released,
    /// The session was lost. Contains the replacement agent if one is already connected; otherwise a new agent is
    /// launched.
    Lost(LaunchError, Option<Box<LaunchedAgent>>),
    /// The connection was lost before the agent reported the attempts that it holds from an earlier manager. If the
    /// next launch finds the agent still in the session with this ID, the agent can report them then.
    LostBeforeJoin(LaunchError, SessionId),
}

impl HostSupervisor {
    /// Completes the handshake with an agent, and runs the session until it ends.
    pub(super) async fn serve_agent(&self, agent: LaunchedAgent, backoff: &mut RelaunchBackoff) -> SessionOutcome {
        let context = &self.context;
        let LaunchedAgent { mut link, hello, decoder, connect_time } = agent;
        let worker = WorkerId(context.next_worker_id.fetch_add(1, Ordering::Relaxed));
        let session_id = new_session_id();
        let capacity = self.capacity(&hello);
        let slots = capacity.slots;
        let (commands, command_rx) = mpsc::unbounded_channel();
        let mut session = Session::new(context.clock.now(), context.heartbeat_interval);
        let can_save_traffic = !self.launcher.is_local();
        let compresses = can_save_traffic && !link.stats.is_compressed;
        session.send(self.encode_config(&capacity, compresses));
        if compresses {
            session.enable_compression();
        }
        // An agent that already has a session may be running attempts that an earlier manager started.
        let adopts_attempts = hello.session.is_some() || hello.has_stored_results;
        if let Err(error) =
            link.writer.write_all(&self.build_reply_hello(session_id, 0, adopts_attempts).encode()).await
        {
            return SessionOutcome::LostBeforeJoin(LaunchError::shell_exited(&error.to_string(), ""), session_id);
        }
        let mut connection = AgentConnection {
            worker,
            worker_session: WorkerSession::new(session),
            decoder,
            has_undecoded_frames: false,
            result_writer: ResultWriter::new(
                context.spool.writer(context.max_result_bytes, max_results_in_flight(slots)),
                context.journal.clone(),
                context.checkpoints.clone(),
                self.content_file_source(),
            ),
            host_setup: self.host.setup.clone(),
            offered_files: OfferedFiles::new(can_save_traffic),
            shared_uploads: context.shared_uploads.clone(),
            upload_turn: UploadTurn::Unneeded,
            system: Arc::clone(&self.context.system),
            clock: context.clock,
            event_tx: context.event_tx.clone(),
            command_rx,
            stored_result_bytes: BTreeMap::new(),
            pending_commands: VecDeque::new(),
            unreported_traffic: HostTraffic::default(),
            reported_round_trip: Duration::ZERO,
            idle_timeout: match self.allocator() {
                // Never time out: this kind of allocation ends with its connection, so reconnecting is impossible, and
                // a silent allocation may merely be suspended.
                Some(allocator) if !allocator.is_durable() => Duration::MAX,
                _ => (context.heartbeat_interval * 2).max(MIN_IDLE_TIMEOUT),
            },
            throttle: context.throttle.clone(),
            ack_gate: context.ack_gate.clone(),
            stop_rx: context.stop_rx.clone(),
        };
        let held_attempts = if adopts_attempts {
            self.read_held_attempts(&mut connection, &mut link, session_id).await
        } else {
            Ok(Vec::new())
        };
        let held_attempts = match held_attempts {
            Ok(held_attempts) => held_attempts,
            Err(outcome) => {
                backoff.on_session_ended(Duration::ZERO);
                return outcome;
            }
        };
        let warnings = environment_warnings(&hello.environment, self.lease(), self.launcher.is_local());
        let Hello { build, target, cores, .. } = hello;
        let info =
            JoinInfo { build, target, cores, slots: capacity.slots, connect_time, launch_stats: link.stats, warnings };
        let initial_release_count = self.release_count();
        let is_local = self.launcher.is_local();
        // A list of held attempts that reaches the limit may be incomplete.
        let is_host_clean = self.is_host_clean(hello.is_sole_agent) && held_attempts.len() < MAX_HELD_ATTEMPTS;
        self.emit(HostEvent::WorkerJoined {
            host: self.id,
            worker,
            capacity,
            commands,
            info,
            is_local,
            is_host_clean,
            held_attempts,
        })
        .await;
        let started_at = Instant::now();
        let is_released = || self.release_count() != initial_release_count;
        let outcome = self.run_session(link, connection, session_id, is_released).await;
        backoff.on_session_ended(started_at.elapsed());
        outcome
    }

    /// Reads the list of attempts that the agent holds from an earlier manager.
    async fn read_held_attempts(
        &self,
        connection: &mut AgentConnection,
        link: &mut AgentLink,
        session_id: SessionId,
    ) -> Result<Vec<HeldAttempt>, SessionOutcome> {
        let context = &self.context;
        let read = connection.read_held_attempts(&mut *link.reader);
        match timeout(context.start_timeout, read).await {
            Ok(Ok(held_attempts)) => Ok(held_attempts),
            Ok(Err(disconnect_reason @ DisconnectReason::Lost(_))) => {
                Err(SessionOutcome::LostBeforeJoin(LaunchError::unreachable(&disconnect_reason.message()), session_id))
            }
            Ok(Err(disconnect_reason)) => {
                // This process has taken over the agent. Without a goodbye, the agent would wait for a reconnect until
                // its lease expires.
                send_goodbye(link).await;
                Err(SessionOutcome::Lost(LaunchError::unreachable(&disconnect_reason.message()), None))
            }
            Err(_) => Err(SessionOutcome::LostBeforeJoin(LaunchError::timed_out(context.start_timeout), session_id)),
        }
    }

    /// Exchanges messages until the session ends, reconnecting as needed.
    async fn run_session(
        &self,
        mut link: AgentLink,
        mut connection: AgentConnection,
        session_id: SessionId,
        is_released: impl Fn() -> bool,
    ) -> SessionOutcome {
        let worker = connection.worker;
        loop {
            let disconnect_reason = connection.run(&mut *link.reader, &mut *link.writer).await;
            let allocation = self.allocation_terms().map(|terms| allocation_from(&terms));
            let is_expired = |allocation: &Allocation| {
                allocation.remaining_time.is_some_and(|remaining| remaining <= Allocation::EXPIRY_MARGIN)
            };
            let reason = match (&disconnect_reason, allocation.filter(is_expired)) {
                (DisconnectReason::Lost(_), Some(allocation)) => {
                    format!("the allocation reached its time limit ({})", allocation.time_limit_label)
                }
                (DisconnectReason::Lost(_), None) => {
                    format!("{}{}", disconnect_reason.message(), stderr_suffix(&mut link).await)
                }
                _ => disconnect_reason.message(),
            };
            match disconnect_reason {
                DisconnectReason::Shutdown => {
                    drop(link.writer);
                    if timeout(CLOSE_TIMEOUT, link.guard.wait_until_closed()).await.is_ok() {
                        self.emit(HostEvent::CleanedUp { host: self.id }).await;
                    }
                    return SessionOutcome::Shutdown;
                }
                DisconnectReason::AgentDrained => {
                    let stop_reason = match self.allocator() {
                        Some(allocator) => allocator.stop_reason(&self.context.launch_context).await,
                        None => None,
                    };
                    let reason = stop_reason.unwrap_or(reason);
                    return self.end_lost_session(worker, &reason, LostAgentState::Dead).await;
                }
                DisconnectReason::ClosedByManager if is_released() => {
                    send_goodbye(&mut link).await;
                    return SessionOutcome::Released;
                }
                DisconnectReason::ClosedByManager | DisconnectReason::SessionFailed(_) => {
                    return self.end_lost_session(worker, &reason, LostAgentState::Unknown).await;
                }
                DisconnectReason::Lost(_) if self.lease().is_zero() => {
                    let is_dead = match self.allocator() {
                        Some(allocator) => allocator.kill(&self.context.launch_context).await,
                        None => false,
                    };
                    return self.end_lost_session(worker, &reason, LostAgentState::dead_if(is_dead)).await;
                }
                DisconnectReason::Lost(_) => {}
            }
            drop(link);
            match self.reconnect(&mut connection, session_id, &reason).await {
                Ok(agent) => {
                    link = agent.link;
                    connection.decoder = agent.decoder;
                    // Count the hello as a heartbeat, because the next real one may arrive after the manager has given
                    // up on the worker.
                    self.emit(HostEvent::Heartbeat { worker, traffic: HostTraffic::default() }).await;
                    self.emit(HostEvent::Notification(Notification::Reconnected { host: self.id })).await;
                }
                Err(outcome) => return outcome,
            }
        }
    }

    /// Reconnects to the same agent. There is no overall timeout, because the manager decides when to give up.
    async fn reconnect(
        &self,
        connection: &mut AgentConnection,
        session_id: SessionId,
        reason: &str,
    ) -> Result<LaunchedAgent, SessionOutcome> {
        let worker = connection.worker;
        let mut delay = Duration::ZERO;
        let mut has_reported_disconnect = false;
        // A launch that started before a network change may wait for a reply that can no longer arrive, so it is
        // restarted. The restarted launch is not interrupted again.
        let mut network_watcher = self.context.network_watcher.clone();
        let mut started_after_network_change = false;
        loop {
            network_watcher.ignore_pending_changes();
            let launch = async {
                sleep(with_jitter(delay)).await;
                self.wait_while_paused().await;
                if let Some(allocator) = self.allocator()
                    && let Some(reason) = allocator.end_reason(&self.context.launch_context).await
                {
                    return ControlFlow::Break(reason);
                }
                ControlFlow::Continue(self.launch(&LaunchDeadline::after(self.context.start_timeout)).await)
            };
            let launch_result = tokio::select! {
                launch_result = launch => match launch_result {
                    ControlFlow::Continue(launch_result) => launch_result,
                    ControlFlow::Break(reason) => {
                        return Err(self.end_lost_session(worker, &reason, LostAgentState::Dead).await);
                    }
                },
                () = connection.wait_for_close() => {
                    return Err(self.end_lost_session(worker, "heartbeat timed out", LostAgentState::Unknown).await);
                }
                () = network_watcher.changed(), if !started_after_network_change => {
                    (delay, started_after_network_change) = (INITIAL_RECONNECT_DELAY, true);
                    continue;
                }
            };
            started_after_network_change = false;
            match launch_result {
                Ok(mut agent) if agent.hello.session == Some(session_id) && agent.hello.epoch == self.context.epoch => {
                    // The hello also acknowledges output, so it must wait for the gate.
                    connection.ack_gate.wait_until_open(connection.result_writer.journal_position()).await;
                    let hello =
                        self.build_reply_hello(session_id, connection.worker_session.session.last_received(), false);
                    let has_sent_hello = agent.link.writer.write_all(&hello.encode()).await.is_ok();
                    let now = self.context.clock.now();
                    match connection.worker_session.session.resume(now, agent.hello.last_received) {
                        Ok(()) if has_sent_hello => return Ok(agent),
                        Ok(()) => {}
                        Err(error) => {
                            return Err(self
                                .end_lost_session(worker, &error.to_string(), LostAgentState::Unknown)
                                .await);
                        }
                    }
                }
                // An agent without a session is new, so the previous agent has exited. An agent in another session
                // belongs to another Titan process.
                Ok(agent) if agent.hello.session.is_none() => {
                    let (reason, agent_state) = match agent.hello {
                        Hello { is_sole_agent: true, has_stored_results: true, .. } => {
                            ("the agent has exited; collecting its results", LostAgentState::Replaced)
                        }
                        Hello { is_sole_agent, .. } => (reason, LostAgentState::dead_if(is_sole_agent)),
                    };
                    let error = self.report_session_lost(worker, reason, agent_state).await;
                    return Err(SessionOutcome::Lost(error, Some(Box::new(agent))));
                }
                Ok(agent) => {
                    let owner_epoch = agent.hello.epoch;
                    let message =
                        format!("{reason}; another titan process has taken over the agent (epoch {})", owner_epoch.0);
                    return Err(self.end_lost_session(worker, &message, LostAgentState::Unknown).await);
                }
                Err(error) if error.kind == LaunchErrorKind::Permanent => {
                    return Err(self.end_lost_session(worker, &error.reason, LostAgentState::Unknown).await);
                }
                Err(error) => {
                    if !std::mem::replace(&mut has_reported_disconnect, true) {
                        self.emit(HostEvent::Notification(Notification::Disconnected {
                            host: self.id,
                            reason: reason.to_owned(),
                        }))
                        .await;
                        self.emit(HostEvent::LaunchFailed { host: self.id, error }).await;
                    }
                }
            }
            delay = (delay * 2).clamp(INITIAL_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        }
    }

    /// Reports that the session was lost, and returns the corresponding outcome.
    async fn end_lost_session(&self, worker: WorkerId, reason: &str, agent_state: LostAgentState) -> SessionOutcome {
        SessionOutcome::Lost(self.report_session_lost(worker, reason, agent_state).await, None)
    }

    /// Returns how long the agent keeps running without a connection.
    pub(super) fn lease(&self) -> Duration {
        if self.allocator().is_none_or(Allocator::is_durable) { self.context.lease } else { Duration::ZERO }
    }

    fn allocation_terms(&self) -> Option<AllocationTerms> {
        self.allocator()?.terms()
    }

    /// Returns true if no earlier agent can still be running tasks for this host. The agent can check only its own
    /// machine, but the host's previous allocation may be on another one.
    fn is_host_clean(&self, is_sole_agent: bool) -> bool {
        is_sole_agent && self.allocation_terms().is_none_or(|terms| terms.is_sole_allocation)
    }

    /// Reports to the driver that the session was lost, and returns the reason as a launch error.
    async fn report_session_lost(&self, worker: WorkerId, reason: &str, agent_state: LostAgentState) -> LaunchError {
        self.emit(HostEvent::SessionLost { host: self.id, worker, reason: reason.to_owned(), agent_state }).await;
        LaunchError::unreachable(reason)
    }

    /// Returns the worker's capacity, based on the agent's hello, the host's configuration and its allocation.
    fn capacity(&self, hello: &Hello) -> WorkerCapacity {
        let Host { name, slots, resources, labels: custom_labels, .. } = &self.host;
        let terms = self.allocation_terms();
        // Limit the cores to those allocated. Without CPU affinity or a CPU limit, the agent reports all cores of its
        // node.
        let cores = terms.as_ref().and_then(|terms| terms.cores).map_or(hello.cores, |cores| cores.min(hello.cores));
        let allocated_resources = terms.as_ref().map(|terms| terms.resources.clone()).unwrap_or_default();
        let memory_limits = [self.memory_limit_bytes, terms.as_ref().and_then(|terms| terms.memory_bytes)];
        WorkerCapacity {
            slots: slots.resolve(cores),
            cores,
            memory_bytes: memory_limits.into_iter().flatten().fold(hello.memory_bytes, u64::min),
            resources: allocated_resources
                .into_iter()
                .chain(resources.clone())
                .chain(self.context.port_resources.iter().map(|resource_name| (resource_name.clone(), 1)))
                .collect(),
            gpus: self.host.allocated_gpus(),
            labels: labels(name, &hello.target, custom_labels),
            allocation: terms.map(|terms| allocation_from(&terms)),
        }
    }
}

/// Converts the time limit into the manager's representation, which is relative to the current time.
fn allocation_from(terms: &AllocationTerms) -> Allocation {
    let remaining_time = terms.expires_at.map(|expires_at| expires_at.saturating_duration_since(Instant::now()));
    Allocation { remaining_time, time_limit_label: terms.time_limit_label.clone() }
}
