//! Supervises one host for the duration of a batch. The supervisor launches the host's agent, relaunches it when its
//! session is lost, and gives up after persistent failures.
//!
//! A host is either *permanent*, or allocated on demand by Slurm or Kubernetes. For the latter, the supervisor also
//! requests and releases the allocation.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use titan_config::cluster::Host;
use titan_launch::allocation::RecoveredAllocation;
use titan_launch::deadline::LaunchDeadline;
use titan_launch::login_limiter::with_jitter;
use titan_launch::{Allocator, LaunchContext, LaunchError, Launcher};
use titan_manager::HostId;
use titan_proto::handshake::Hello;
use titan_proto::id::{BatchId, Epoch, SessionId};
use titan_store::checkpoints::Checkpoints;
use titan_store::journal::BatchJournal;
use titan_store::spool::Spool;
use titan_system::{NetworkWatcher, System};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::ack_gate::AckGate;
use super::allocations::HostDemand;
use super::backoff::{RelaunchBackoff, RelaunchPolicy};
use super::clock::DriverClock;
use super::handshake::{CLOSE_TIMEOUT, LaunchedAgent, new_session_id, shut_down_agent};
use super::locale::LocaleAgreement;
use super::messages::HostEvent;
use super::notification::Notification;
use super::session::{INITIAL_RECONNECT_DELAY, SessionOutcome};
use super::throttle::ReadThrottle;
use super::upload_turns::SharedUploads;

/// Settings and channels that all host supervisors share.
#[derive(Clone)]
pub(crate) struct SupervisorContext {
    pub launch_context: Arc<LaunchContext>,
    /// The on-disk store for the results of tasks.
    pub spool: Spool,
    pub journal: BatchJournal,
    pub checkpoints: Checkpoints,
    pub ack_gate: AckGate,
    pub locale: LocaleAgreement,
    pub throttle: ReadThrottle,
    pub shared_uploads: SharedUploads,
    pub clock: DriverClock,
    pub event_tx: mpsc::Sender<HostEvent>,
    /// Becomes true when Titan is exiting.
    pub stop_rx: watch::Receiver<bool>,
    pub batch_id: BatchId,
    pub project_dir: PathBuf,
    /// The generation number of this manager. It starts at 1, and increases whenever a new manager takes over the
    /// batch.
    pub epoch: Epoch,
    /// Whether to keep retrying hosts that have never been reachable.
    pub waits_for_initially_unreachable_hosts: bool,
    pub system: Arc<dyn System>,
    pub network_watcher: NetworkWatcher,
    /// A random number that makes the names of the agents' sockets unguessable.
    pub batch_secret: u64,
    pub heartbeat_interval: Duration,
    pub lease: Duration,
    pub start_timeout: Duration,
    pub max_result_bytes: u64,
    /// Maximum size of a host's file cache.
    pub max_cache_bytes: u64,
    /// Whether agents report their machine's load.
    pub reports_load: bool,
    /// Whether agents report their GPUs.
    pub reports_gpus: bool,
    pub next_worker_id: Arc<AtomicU32>,
    /// Resource names for the fixed ports of services. Each host provides one unit of each.
    pub port_resources: Vec<String>,
}

/// Launches and supervises the agent on one host. Each supervisor runs as its own Tokio task.
pub(crate) struct HostSupervisor {
    pub id: HostId,
    pub host: Host,
    /// Upper limit on the memory that the host offers to tasks.
    pub memory_limit_bytes: Option<u64>,
    pub launcher: Arc<dyn Launcher>,
    /// Whether the host is currently needed, or `None` for a permanent host.
    pub demand: Option<watch::Sender<HostDemand>>,
    /// Whether the host no longer belongs to the batch, and only finishes the attempts of earlier managers.
    pub is_retired: bool,
    pub context: Arc<SupervisorContext>,
}

impl HostSupervisor {
    /// Runs until Titan stops or gives up on the host.
    pub(crate) async fn run(self) {
        self.supervise().await;
        self.release_allocation().await;
    }

    async fn supervise(&self) {
        let mut stop_rx = self.context.stop_rx.clone();
        let mut network_watcher = self.context.network_watcher.clone();
        let mut backoff = RelaunchBackoff::default();
        let mut replacement_agent: Option<LaunchedAgent> = None;
        // The last session whose connection was lost before the agent had joined as a worker.
        let mut unjoined_session = None;
        let is_resumed = self.context.epoch > Epoch(1);
        let is_permanent = self.demand.is_none();
        // Whether a disconnected agent may be running, either from an earlier epoch or after a lost connection.
        let mut may_have_agent = is_resumed && is_permanent;
        let mut must_recover_allocation = is_resumed && !is_permanent;
        loop {
            let launch_result = if must_recover_allocation {
                let result = tokio::select! {
                    result = self.recover_allocation() => result,
                    () = wait_for_stop(&mut stop_rx) => return,
                };
                let Err(error) = result else {
                    must_recover_allocation = false;
                    continue;
                };
                Err(error)
            } else if !self.is_needed() {
                replacement_agent = None;
                self.release_allocation().await;
                tokio::select! {
                    () = self.wait_for_demand(true) => continue,
                    () = wait_for_stop(&mut stop_rx) => return,
                }
            } else if let Some(agent) = replacement_agent.take() {
                Ok(agent)
            } else {
                let mut launch = pin!(self.start_agent(unjoined_session));
                tokio::select! {
                    biased;
                    () = wait_for_stop(&mut stop_rx) => {
                        if may_have_agent {
                            self.shut_down_after_launch(launch).await;
                        }
                        return;
                    }
                    launch_result = &mut launch => launch_result,
                    () = self.wait_for_demand(false) => {
                        self.emit(HostEvent::Notification(Notification::HostUnneeded { host: self.id })).await;
                        continue;
                    }
                }
            };
            let has_launch_failed = launch_result.is_err();
            let outcome = match launch_result {
                Ok(agent) => self.serve_agent(agent, &mut backoff).await,
                Err(error) => {
                    self.context.locale.stop_awaiting(self.id);
                    backoff.on_launch_failed();
                    SessionOutcome::Lost(error, None)
                }
            };
            let error = match outcome {
                SessionOutcome::LostBeforeJoin(error, session) => {
                    unjoined_session = Some(session);
                    error
                }
                SessionOutcome::Lost(error, new_agent) => {
                    replacement_agent = new_agent.map(|agent| *agent);
                    error
                }
                SessionOutcome::Released if self.is_time_limit_too_short() => {
                    let error = LaunchError::allocation_too_short();
                    return self.emit(HostEvent::HostDown { host: self.id, error }).await;
                }
                SessionOutcome::Released => {
                    self.release_allocation().await;
                    self.emit(HostEvent::Notification(Notification::HostUnneeded { host: self.id })).await;
                    continue;
                }
                SessionOutcome::Shutdown => return,
            };
            // Only a permanent host can have a leftover agent, because releasing an allocation also stops its agent.
            may_have_agent |= !has_launch_failed && is_permanent;
            let SupervisorContext { lease, waits_for_initially_unreachable_hosts, start_timeout, .. } = *self.context;
            let policy = RelaunchPolicy { lease, waits_for_initially_unreachable_hosts, start_timeout };
            let Some(delay) = backoff.next_delay(Instant::now(), error.kind, policy) else {
                self.emit(HostEvent::HostDown { host: self.id, error }).await;
                return;
            };
            if has_launch_failed {
                self.emit(HostEvent::LaunchFailed { host: self.id, error }).await;
            }
            // An agent with stored results is served at once, because tasks are waiting for them.
            let has_stored_results = replacement_agent.as_ref().is_some_and(|agent| agent.hello.has_stored_results);
            let delay = if has_stored_results { Duration::ZERO } else { delay };
            network_watcher.ignore_pending_changes();
            tokio::select! {
                () = sleep(with_jitter(delay)) => {}
                () = network_watcher.changed() => sleep(with_jitter(INITIAL_RECONNECT_DELAY)).await,
                () = wait_for_stop(&mut stop_rx) => {
                    if let Some(agent) = replacement_agent {
                        self.shut_down(agent).await;
                    } else if may_have_agent {
                        self.reconnect_and_shut_down().await;
                    }
                    return;
                }
            }
        }
    }

    /// Waits for a launch that is in progress, then shuts down the agent.
    async fn shut_down_after_launch(&self, launch: impl Future<Output = Result<LaunchedAgent, LaunchError>>) {
        match launch.await {
            Ok(agent) => self.shut_down(agent).await,
            // Retry once, because a leftover connection from a killed Titan process may have caused the failure.
            Err(_) => self.reconnect_and_shut_down().await,
        }
    }

    /// Makes one attempt to reconnect to the agent and shut it down.
    async fn reconnect_and_shut_down(&self) {
        if let Ok(agent) = self.launch(&LaunchDeadline::after(CLOSE_TIMEOUT)).await {
            self.shut_down(agent).await;
        }
    }

    async fn shut_down(&self, agent: LaunchedAgent) {
        shut_down_agent(agent.link, agent.hello, self.context.epoch).await;
        self.emit(HostEvent::CleanedUp { host: self.id }).await;
    }

    /// Launches an agent and reads its hello message within the start timeout.
    ///
    /// The returned agent has no session, a session from an earlier epoch, or `unjoined_session`, whose handshake was
    /// interrupted. An agent in any other session was abandoned by this process, so it is shut down and replaced.
    async fn start_agent(&self, unjoined_session: Option<SessionId>) -> Result<LaunchedAgent, LaunchError> {
        let on_queued = |reason| {
            // Dropping this notification is harmless if the channel is full, because the allocator reports again.
            let _ = self
                .context
                .event_tx
                .try_send(HostEvent::Notification(Notification::AllocationQueued { host: self.id, reason }));
        };
        if let Some(allocator) = self.allocator() {
            // Do not request an allocation during a handover, because the next manager would not know about it.
            self.wait_while_paused().await;
            allocator.reserve(&self.context.launch_context, &on_queued).await?;
        }
        self.wait_while_paused().await;
        let deadline = LaunchDeadline::after(self.context.start_timeout);
        loop {
            let mut agent = self.launch(&deadline).await?;
            let Hello { session, epoch, .. } = agent.hello;
            if session.is_none() || epoch < self.context.epoch || session == unjoined_session {
                return self.check_locale(agent).await;
            }
            // An agent exits when a manager names a different session without adopting the agent's attempts.
            let hello = self.build_reply_hello(new_session_id(), 0, false);
            let _ = agent.link.writer.write_all(&hello.encode()).await;
            let _ = deadline.run(agent.link.guard.wait_until_closed()).await;
        }
    }

    /// Shuts the agent down if its tasks would not have the batch's locale.
    async fn check_locale(&self, agent: LaunchedAgent) -> Result<LaunchedAgent, LaunchError> {
        let SupervisorContext { launch_context, locale, journal, .. } = &*self.context;
        let (Some(requested), false) = (&launch_context.locale, self.is_retired) else { return Ok(agent) };
        let provided = requested.as_provided_by(&agent.hello.environment);
        if let Err(error) = locale.admit(self.id, requested, provided, &self.host.env, journal).await {
            self.shut_down(agent).await;
            return Err(error);
        }
        Ok(agent)
    }

    pub(super) fn allocator(&self) -> Option<&dyn Allocator> {
        self.launcher.allocator()
    }

    /// Takes over the allocation or pending request of an earlier manager.
    async fn recover_allocation(&self) -> Result<(), LaunchError> {
        let Some((allocator, demand)) = self.allocator().zip(self.demand.as_ref()) else { return Ok(()) };
        match allocator.recover(&self.context.launch_context).await? {
            RecoveredAllocation::Absent => self.emit(HostEvent::CleanedUp { host: self.id }).await,
            RecoveredAllocation::Stopping => {}
            RecoveredAllocation::Pending => demand.send_modify(|demand| demand.is_needed = true),
            RecoveredAllocation::Running => {
                demand.send_modify(|demand| (demand.is_needed, demand.is_adopted) = (true, true));
            }
        }
        Ok(())
    }

    /// Releases the host's allocation, if any. A failure is ignored: a cleanup guard in the launch context tries again
    /// when Titan exits, and the allocation ends automatically when the lease expires.
    async fn release_allocation(&self) {
        if let Some(allocator) = self.allocator() {
            allocator.release(&self.context.launch_context).await;
        }
    }

    /// Returns true if the host should run an agent. A permanent host is always needed.
    fn is_needed(&self) -> bool {
        self.demand.as_ref().is_none_or(|demand| demand.borrow().is_needed)
    }

    fn is_time_limit_too_short(&self) -> bool {
        self.demand.as_ref().is_some_and(|demand| demand.borrow().is_time_limit_too_short)
    }

    /// Returns how many times the host's allocation has been released.
    pub(super) fn release_count(&self) -> Option<u32> {
        self.demand.as_ref().map(|demand| demand.borrow().release_count)
    }

    /// Waits until the host is needed, or until it is unneeded if `is_needed` is false. Never returns for a permanent
    /// host.
    async fn wait_for_demand(&self, is_needed: bool) {
        match &self.demand {
            Some(demand) => {
                let _ = demand.subscribe().wait_for(|demand| demand.is_needed == is_needed).await;
            }
            None => std::future::pending().await,
        }
    }

    pub(super) async fn emit(&self, event: HostEvent) {
        // Sending fails only after the driver has exited.
        let _ = self.context.event_tx.send(event).await;
    }
}

/// Waits until the driver requests a stop or exits.
async fn wait_for_stop(stop_rx: &mut watch::Receiver<bool>) {
    let _ = stop_rx.wait_for(|stop| *stop).await;
}
