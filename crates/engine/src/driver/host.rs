//! Supervises one host for the whole batch: launches its agent, relaunches it when its session is lost, and gives up on
//! the host when that keeps failing.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use titan_config::cluster::Host;
use titan_launch::allocation::Recovered;
use titan_launch::gate::jittered;
use titan_launch::prompt::Deadline;
use titan_launch::{Allocator, LaunchError, Launcher, Launching};
use titan_manager::HostId;
use titan_proto::handshake::Hello;
use titan_proto::id::{BatchId, Epoch, SessionId};
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::Journal;
use titan_store::spool::Spool;
use titan_store::system::{Network, System};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::ack_gate::AckGate;
use super::allocations::Wanted;
use super::backoff::{History, RetryPolicy};
use super::clock::Clock;
use super::handshake::{AcceptedBuilds, Agent, CLOSE_TIMEOUT, new_session_id, shut_down_agent};
use super::messages::HostEvent;
use super::notification::Notification;
use super::session::{INITIAL_DELAY, SessionEnd};
use super::throttle::Throttle;

/// Settings and channels that the tasks of all hosts share.
#[derive(Clone)]
pub(crate) struct Common {
    pub launching: Arc<Launching>,
    pub spool: Spool,
    pub journal: Journal,
    pub checkpoints: Checkpoints,
    pub gate: AckGate,
    pub throttle: Throttle,
    pub clock: Clock,
    pub events: mpsc::Sender<HostEvent>,
    pub stop: watch::Receiver<bool>,
    pub batch: BatchId,
    pub epoch: Epoch,
    /// Whether to wait for hosts that are unreachable at the start.
    pub waits_at_start: bool,
    pub system: Arc<dyn System>,
    pub network: Network,
    /// Random secret of the batch, which makes the agents' rendezvous names unguessable.
    pub secret: u64,
    pub heartbeat: Duration,
    pub lease: Duration,
    pub start_timeout: Duration,
    pub max_result_bytes: u64,
    /// Maximum size of a host's file cache.
    pub cache_bytes: u64,
    /// Whether agents report their machine's load.
    pub reports_load: bool,
    /// Whether agents report their GPUs.
    pub reports_gpus: bool,
    pub accepted_builds: AcceptedBuilds,
    pub next_worker: Arc<AtomicU32>,
    /// Resource names of the services' fixed ports. Each host has one of each.
    pub ports: Vec<String>,
}

/// The task that supervises one host.
pub(crate) struct HostTask {
    pub id: HostId,
    pub host: Host,
    /// Limit on the host's memory, in bytes.
    pub memory_bytes: Option<u64>,
    pub launcher: Arc<dyn Launcher>,
    /// Whether the host is needed. Set only for hosts that a scheduler allocates.
    pub wanted: Option<watch::Sender<Wanted>>,
    pub common: Arc<Common>,
}

impl HostTask {
    /// Runs until titan stops or the host is given up.
    pub(crate) async fn run(self) {
        self.supervise().await;
        self.release().await;
    }

    async fn supervise(&self) {
        let mut stop = self.common.stop.clone();
        let mut network = self.common.network.clone();
        let mut history = History::default();
        let mut next: Option<Agent> = None;
        let mut unreported = None;
        let is_resumed = self.common.epoch > Epoch(1);
        let is_permanent = self.wanted.is_none();
        // True if a disconnected agent may be running: one from an earlier epoch, or one whose connection broke.
        let mut may_be_running = is_resumed && is_permanent;
        let mut needs_recovery = is_resumed && !is_permanent;
        loop {
            let started = if needs_recovery {
                let recovered = tokio::select! {
                    recovered = self.recover() => recovered,
                    () = stopped(&mut stop) => return,
                };
                let Err(error) = recovered else {
                    needs_recovery = false;
                    continue;
                };
                Err(error)
            } else if !self.is_wanted() {
                next = None;
                self.release().await;
                tokio::select! {
                    () = self.wait_for_demand(true) => continue,
                    () = stopped(&mut stop) => return,
                }
            } else if let Some(agent) = next.take() {
                Ok(agent)
            } else {
                let mut start = pin!(self.start(unreported));
                tokio::select! {
                    biased;
                    () = stopped(&mut stop) => {
                        if may_be_running {
                            self.shut_down_after(start).await;
                        }
                        return;
                    }
                    started = &mut start => started,
                    () = self.wait_for_demand(false) => {
                        self.emit(HostEvent::Notification(Notification::Unneeded { host: self.id })).await;
                        continue;
                    }
                }
            };
            let is_start = started.is_err();
            let session_end = match started {
                Ok(agent) => self.serve(agent, &mut history).await,
                Err(error) => {
                    history.on_start_failed();
                    SessionEnd::Lost(error, None)
                }
            };
            let error = match session_end {
                SessionEnd::Unreported(error, session) => {
                    unreported = Some(session);
                    error
                }
                SessionEnd::Lost(error, another) => {
                    next = another.map(|agent| *agent);
                    error
                }
                SessionEnd::Released if self.is_out_of_time() => {
                    let error = LaunchError::out_of_time();
                    return self.emit(HostEvent::Down { host: self.id, error }).await;
                }
                SessionEnd::Released => {
                    self.release().await;
                    self.emit(HostEvent::Notification(Notification::Unneeded { host: self.id })).await;
                    continue;
                }
                SessionEnd::Stopped => return,
            };
            // Releasing an allocation stops its agent.
            may_be_running |= !is_start && is_permanent;
            let Common { lease, waits_at_start, start_timeout, .. } = *self.common;
            let policy = RetryPolicy { lease, waits_at_start, start_timeout };
            let Some(wait) = history.next_wait(Instant::now(), error.kind, policy) else {
                self.emit(HostEvent::Down { host: self.id, error }).await;
                return;
            };
            if is_start {
                self.emit(HostEvent::Trouble { host: self.id, error }).await;
            }
            network.forget();
            tokio::select! {
                () = sleep(jittered(wait)) => {}
                () = network.changed() => sleep(jittered(INITIAL_DELAY)).await,
                () = stopped(&mut stop) => {
                    if may_be_running {
                        self.shut_down().await;
                    }
                    return;
                }
            }
        }
    }

    /// Waits for a launch in progress, then shuts the agent down.
    async fn shut_down_after(&self, start: impl Future<Output = Result<Agent, LaunchError>>) {
        match start.await {
            Ok(agent) => shut_down_agent(agent.link, agent.hello, self.common.epoch).await,
            // The last connection of a killed titan process may have interfered.
            Err(_) => self.shut_down().await,
        }
    }

    /// Reconnects to the agent once to shut it down.
    async fn shut_down(&self) {
        if let Ok(agent) = self.launch(Deadline::after(CLOSE_TIMEOUT)).await {
            shut_down_agent(agent.link, agent.hello, self.common.epoch).await;
        }
    }

    /// Launches an agent and completes its handshake within the start timeout. The returned agent has no session, one
    /// from an earlier epoch, or the `unreported` one. An agent in a session that this process has abandoned is shut
    /// down and replaced.
    async fn start(&self, unreported: Option<SessionId>) -> Result<Agent, LaunchError> {
        let on_queued = |reason| {
            // If the queue is full, dropping this is harmless: another one follows.
            let _ =
                self.common.events.try_send(HostEvent::Notification(Notification::Queued { host: self.id, reason }));
        };
        if let Some(allocator) = self.allocator() {
            // During a handover, the next manager would not know of the request.
            self.wait_while_paused().await;
            allocator.reserve(&self.common.launching, &on_queued).await?;
        }
        self.wait_while_paused().await;
        let deadline = Deadline::after(self.common.start_timeout);
        loop {
            let mut agent = self.launch(deadline).await?;
            let Hello { session, epoch, .. } = agent.hello;
            if session.is_none() || epoch < self.common.epoch || session == unreported {
                return Ok(agent);
            }
            let hello = self.hello(&agent.hello, new_session_id(), 0, false);
            let _ = agent.link.writer.write_all(&hello.encode()).await;
            let _ = deadline.run(agent.link.guard.closed()).await;
        }
    }

    pub(super) fn allocator(&self) -> Option<&dyn Allocator> {
        self.launcher.allocator()
    }

    /// Takes over the allocation or the request of an earlier manager.
    async fn recover(&self) -> Result<(), LaunchError> {
        let Some((allocator, wanted)) = self.allocator().zip(self.wanted.as_ref()) else { return Ok(()) };
        match allocator.recover(&self.common.launching).await? {
            Recovered::Nothing => self.emit(HostEvent::Emptied { host: self.id }).await,
            Recovered::Ending => {}
            Recovered::Pending => wanted.send_modify(|wanted| wanted.is_wanted = true),
            Recovered::Running => wanted.send_modify(|wanted| (wanted.is_wanted, wanted.is_adopted) = (true, true)),
        }
        Ok(())
    }

    /// If this fails, the guard of the control directory tries again, and the allocation ends by itself after the lease.
    async fn release(&self) {
        if let Some(allocator) = self.allocator() {
            allocator.release(&self.common.launching).await;
        }
    }

    /// A permanent host is always wanted.
    fn is_wanted(&self) -> bool {
        self.wanted.as_ref().is_none_or(|wanted| wanted.borrow().is_wanted)
    }

    fn is_out_of_time(&self) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.borrow().is_out_of_time)
    }

    /// Returns how many times the host's allocation has been released.
    pub(super) fn release_count(&self) -> Option<u32> {
        self.wanted.as_ref().map(|wanted| wanted.borrow().releases)
    }

    /// Waits until the demand for an allocated host equals `is_wanted`.
    async fn wait_for_demand(&self, is_wanted: bool) {
        match &self.wanted {
            Some(wanted) => drop(wanted.subscribe().wait_for(|wanted| wanted.is_wanted == is_wanted).await),
            None => std::future::pending().await,
        }
    }

    pub(super) async fn emit(&self, event: HostEvent) {
        // Sending fails only after the driver has exited.
        let _ = self.common.events.send(event).await;
    }
}

/// Waits until titan stops.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}
