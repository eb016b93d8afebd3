//! Serves one session with an agent, from its hello until it is stopped, released or lost. A session outlives its
//! connections: when one breaks, the same agent is contacted again.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::cluster::Host;
use titan_config::cluster::labels::labels;
use titan_launch::gate::jittered;
use titan_launch::prompt::Deadline;
use titan_launch::{AllocationTerms, Allocator, LaunchError, LaunchErrorKind, Link};
use titan_manager::journal::Traffic;
use titan_manager::session_state::SessionState;
use titan_manager::{Allocation, Capacity, WorkerId};
use titan_proto::handshake::Hello;
use titan_proto::id::SessionId;
use titan_proto::message::{Held, MAX_HELD};
use titan_proto::session::Session;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::backoff::History;
use super::connection::{Connection, End};
use super::handshake::{Agent, CLOSE_TIMEOUT, new_session_id, remarks, send_goodbye, stderr_suffix};
use super::host::HostTask;
use super::messages::{HostEvent, Joined};
use super::notification::Notification;
use super::offers::Offers;
use super::result_writer::{ResultWriter, max_results_in_flight};

/// Lower limit of the idle timeout of a connection.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum delay between two attempts to reconnect to an agent.
pub(super) const INITIAL_DELAY: Duration = Duration::from_millis(200);
const MAX_DELAY: Duration = Duration::from_secs(5);

/// How a session ended.
pub(super) enum SessionEnd {
    Stopped,
    /// The host is no longer needed, and its allocation was released.
    Released,
    /// The session is lost. A new agent is launched, unless one is already connected.
    Lost(LaunchError, Option<Box<Agent>>),
    /// The connection was lost before the agent reported the attempts it holds from an earlier epoch. It can still
    /// report them if it is found in this session.
    Unreported(LaunchError, SessionId),
}

impl HostTask {
    /// Serves an agent until its session ends.
    pub(super) async fn serve(&self, agent: Agent, history: &mut History) -> SessionEnd {
        let common = &self.common;
        let Agent { mut link, hello, decoder, took } = agent;
        let worker = WorkerId(common.next_worker.fetch_add(1, Ordering::Relaxed));
        let id = new_session_id();
        let capacity = self.capacity(&hello);
        let slots = capacity.slots;
        let (commands, to_connection) = mpsc::unbounded_channel();
        let mut session = Session::new(common.clock.now(), common.heartbeat);
        session.send(self.configuration(&capacity));
        let adopts = hello.session.is_some();
        if let Err(error) = link.writer.write_all(&self.hello(&hello, id, 0, adopts).encode()).await {
            return SessionEnd::Unreported(LaunchError::ended(&error.to_string(), ""), id);
        }
        let mut connection = Connection {
            worker,
            state: SessionState::new(session),
            decoder,
            results: ResultWriter::new(
                common.spool.writer(common.max_result_bytes, max_results_in_flight(slots)),
                common.journal.clone(),
                common.checkpoints.clone(),
            ),
            setup: self.host.setup.clone(),
            offers: Offers::default(),
            system: Arc::clone(&self.common.system),
            clock: common.clock,
            events: common.events.clone(),
            commands: to_connection,
            have: SortedMap::new(),
            waiting: VecDeque::new(),
            traffic: Traffic::default(),
            idle_timeout: match self.allocator() {
                // There is no reconnecting to such a job, and it may only be suspended.
                Some(allocator) if !allocator.is_durable() => Duration::MAX,
                _ => (common.heartbeat * 2).max(MIN_IDLE_TIMEOUT),
            },
            throttle: common.throttle.clone(),
            gate: common.gate.clone(),
            stop: common.stop.clone(),
        };
        let held = match adopts {
            true => self.read_held(&mut connection, &mut link, id).await,
            false => Ok(Vec::new()),
        };
        let held = match held {
            Ok(held) => held,
            Err(session_end) => {
                history.on_session_ended(Duration::ZERO);
                return session_end;
            }
        };
        let remarks = remarks(&hello.surroundings, self.lease(), self.launcher.is_local());
        let Hello { build, target, cores, .. } = hello;
        let joined = Joined { build, target, cores, slots: capacity.slots, took, stats: link.stats, remarks };
        let releases_at_start = self.release_count();
        let is_local = self.launcher.is_local();
        let is_alone = self.is_alone(hello.is_alone) && held.len() < MAX_HELD;
        self.emit(HostEvent::Joined { host: self.id, worker, capacity, commands, joined, is_local, is_alone, held })
            .await;
        let started_at = Instant::now();
        let is_released = || self.release_count() != releases_at_start;
        let session_end = self.run_session(link, connection, id, is_released).await;
        history.on_session_ended(started_at.elapsed());
        session_end
    }

    /// Returns the attempts that the agent holds from an earlier epoch.
    async fn read_held(
        &self,
        connection: &mut Connection,
        link: &mut Link,
        id: SessionId,
    ) -> Result<Vec<Held>, SessionEnd> {
        let common = &self.common;
        let reading = connection.read_held(&common.spool, &mut *link.reader);
        match timeout(common.start_timeout, reading).await {
            Ok(Ok(held)) => Ok(held),
            Ok(Err(end @ End::Lost(_))) => Err(SessionEnd::Unreported(LaunchError::lost(&end.reason()), id)),
            Ok(Err(end)) => {
                // The agent now belongs to this process, and would otherwise wait for it until its lease expires.
                send_goodbye(link).await;
                Err(SessionEnd::Lost(LaunchError::lost(&end.reason()), None))
            }
            Err(_) => Err(SessionEnd::Unreported(LaunchError::too_slow(common.start_timeout), id)),
        }
    }

    /// Exchanges messages until the session ends, reconnecting as needed.
    async fn run_session(
        &self,
        mut link: Link,
        mut connection: Connection,
        id: SessionId,
        is_released: impl Fn() -> bool,
    ) -> SessionEnd {
        let worker = connection.worker;
        loop {
            let end = connection.run(&mut *link.reader, &mut *link.writer).await;
            let allocation = self.terms().map(|terms| terms.allocation());
            let is_expired = |allocation: &Allocation| allocation.left.is_some_and(|left| left <= Allocation::NEAR_END);
            let reason = match (&end, allocation.filter(is_expired)) {
                (End::Lost(_), Some(allocation)) => {
                    format!("the allocation reached its time limit ({})", allocation.asked)
                }
                (End::Lost(_), None) => format!("{}{}", end.reason(), stderr_suffix(&mut link).await),
                _ => end.reason(),
            };
            match end {
                End::Stopped => {
                    drop(link.writer);
                    let _ = timeout(CLOSE_TIMEOUT, link.guard.closed()).await;
                    return SessionEnd::Stopped;
                }
                End::GivenUp if is_released() => {
                    send_goodbye(&mut link).await;
                    return SessionEnd::Released;
                }
                End::GivenUp | End::Broken(_) => return self.lost(worker, &reason, false).await,
                End::Lost(_) if self.lease().is_zero() => {
                    let is_dead = match self.allocator() {
                        Some(allocator) => allocator.kill(&self.common.launching).await,
                        None => false,
                    };
                    return self.lost(worker, &reason, is_dead).await;
                }
                End::Lost(_) => {}
            }
            drop(link);
            match self.reconnect(&mut connection, id, &reason).await {
                Ok(agent) => {
                    link = agent.link;
                    connection.decoder = agent.decoder;
                    // The hello is a sign of life. The next heartbeat may come after the manager has given up.
                    self.emit(HostEvent::Heard { worker, traffic: Traffic::default() }).await;
                    self.emit(HostEvent::Notification(Notification::Back { host: self.id })).await;
                }
                Err(session_end) => return session_end,
            }
        }
    }

    /// Reconnects to the same agent. There is no overall timeout: the manager decides when to give up.
    async fn reconnect(&self, connection: &mut Connection, id: SessionId, reason: &str) -> Result<Agent, SessionEnd> {
        let worker = connection.worker;
        let mut wait = Duration::ZERO;
        let mut is_reported = false;
        // A launch that started before a network change may wait for a reply that cannot arrive, so it is restarted.
        // One that started after the change (`is_fresh`) is left alone.
        let mut network = self.common.network.clone();
        let mut is_fresh = false;
        loop {
            network.forget();
            let launched = async {
                sleep(jittered(wait)).await;
                self.wait_while_paused().await;
                if let Some(allocator) = self.allocator()
                    && let Some(reason) = allocator.end_reason(&self.common.launching).await
                {
                    return ControlFlow::Break(reason);
                }
                ControlFlow::Continue(self.launch(Deadline::after(self.common.start_timeout)).await)
            };
            let launched = tokio::select! {
                launched = launched => match launched {
                    ControlFlow::Continue(launched) => launched,
                    ControlFlow::Break(reason) => return Err(self.lost(worker, &reason, true).await),
                },
                () = connection.given_up() => {
                    return Err(self.lost(worker, "heartbeat timed out", false).await);
                }
                () = network.changed(), if !is_fresh => {
                    (wait, is_fresh) = (INITIAL_DELAY, true);
                    continue;
                }
            };
            is_fresh = false;
            match launched {
                Ok(mut agent) if agent.hello.session == Some(id) && agent.hello.epoch == self.common.epoch => {
                    // The hello acknowledges output too.
                    connection.gate.opened(connection.results.log_position()).await;
                    let hello = self.hello(&agent.hello, id, connection.state.session.last_seen(), false);
                    let is_written = agent.link.writer.write_all(&hello.encode()).await.is_ok();
                    let now = self.common.clock.now();
                    match connection.state.session.resume(now, agent.hello.last_seen) {
                        Ok(()) if is_written => return Ok(agent),
                        Ok(()) => {}
                        Err(error) => return Err(self.lost(worker, &error.to_string(), false).await),
                    }
                }
                // An agent without a session is new, so the previous one has exited. An agent in another session
                // belongs to another titan process.
                Ok(agent) if agent.hello.session.is_none() => {
                    let error = self.emit_lost(worker, reason, agent.hello.is_alone).await;
                    return Err(SessionEnd::Lost(error, Some(Box::new(agent))));
                }
                Ok(agent) => {
                    let owner = agent.hello.epoch;
                    let problem =
                        format!("{reason}; another titan process has taken over the agent (epoch {})", owner.0);
                    return Err(self.lost(worker, &problem, false).await);
                }
                Err(error) if error.kind == LaunchErrorKind::Permanent => {
                    return Err(self.lost(worker, &error.reason, false).await);
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_reported, true) {
                        self.emit(HostEvent::Notification(Notification::Away {
                            host: self.id,
                            reason: reason.to_owned(),
                        }))
                        .await;
                        self.emit(HostEvent::Trouble { host: self.id, error }).await;
                    }
                }
            }
            wait = (wait * 2).clamp(INITIAL_DELAY, MAX_DELAY);
        }
    }

    /// Reports that the session is lost. `is_dead` means that all of the agent's processes have exited.
    async fn lost(&self, worker: WorkerId, reason: &str, is_dead: bool) -> SessionEnd {
        SessionEnd::Lost(self.emit_lost(worker, reason, is_dead).await, None)
    }

    /// Returns how long the agent keeps running without a connection.
    pub(super) fn lease(&self) -> Duration {
        if self.allocator().is_none_or(Allocator::is_durable) { self.common.lease } else { Duration::ZERO }
    }

    fn terms(&self) -> Option<AllocationTerms> {
        self.allocator()?.terms()
    }

    /// An agent knows only its own machine, and the host's previous allocation may be on another.
    fn is_alone(&self, is_alone_on_machine: bool) -> bool {
        is_alone_on_machine && self.terms().is_none_or(|terms| terms.is_only)
    }

    async fn emit_lost(&self, worker: WorkerId, reason: &str, is_dead: bool) -> LaunchError {
        self.emit(HostEvent::Lost { host: self.id, worker, reason: reason.to_owned(), is_dead }).await;
        LaunchError::lost(reason)
    }

    fn capacity(&self, hello: &Hello) -> Capacity {
        let Host { name, slots, resources, labels: own, .. } = &self.host;
        let terms = self.terms();
        // Without CPU affinity or a CPU limit, the agent sees all cores of its node.
        let cores = terms.as_ref().and_then(|terms| terms.cores).map_or(hello.cores, |cores| cores.min(hello.cores));
        let allocated = terms.as_ref().map(|terms| terms.resources.clone()).unwrap_or_default();
        let limits = [self.memory_bytes, terms.as_ref().and_then(|terms| terms.memory_bytes)];
        Capacity {
            slots: slots.resolve(cores),
            cores,
            memory_bytes: limits.into_iter().flatten().fold(hello.memory_bytes, u64::min),
            resources: allocated
                .into_iter()
                .chain(resources.clone())
                .chain(self.common.ports.iter().map(|port| (port.clone(), 1)))
                .collect(),
            gpus: self.host.allocated_gpus(),
            labels: labels(name, &hello.target, own),
            loan: terms.map(|terms| terms.allocation()),
        }
    }
}
