//! Looks after one host from the batch's beginning to its end. An agent is started and talked to. If its session is
//! lost, the host is started afresh, and if that doesn't help, it is given up.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio::time::{sleep, timeout, timeout_at};

use titan_manager::journal::Traffic;
use titan_manager::session_state::SessionState;
use titan_manager::{Capacity, HostId, Loan, WorkerId};
use titan_proto::frame::Decoder;
use titan_proto::handshake::{GOODBYE, Hello};
use titan_proto::id::{BatchId, Epoch, SessionId};
use titan_proto::message::{Held, MAX_HELD};
use titan_proto::session::Session;

use super::ack_gate::AckGate;
use super::allocations::Wanted;
use super::backoff::{History, Patience};
use super::clock::Clock;
use super::connection::{Connection, End};
use super::handshake::{farewell, hear_hello, last_words, meeting, remarks};
use super::messages::{HostEvent, Joined};
use super::notification::Notification;
use super::offers::Offers;
use super::result_writer::ResultWriter;
use crate::launch::gate::jittered;
use crate::launch::{Lasting, LaunchError, Launcher, Launching, Link, Terms};
use crate::state::journal::Journal;
use crate::state::spool::Spool;
use crate::system::Network;
use titan_config::cluster::Host;
use titan_config::cluster::labels::labels;

/// Time that the other end may take to close after the goodbye.
const CLOSE_SPAN: Duration = Duration::from_secs(2);
/// The shortest silence that makes a connection suspect.
const SHORTEST_SILENCE: Duration = Duration::from_secs(2);
/// First and longest wait between two tries to reach an agent again.
const FIRST_WAIT: Duration = Duration::from_millis(200);
const LAST_WAIT: Duration = Duration::from_secs(5);

/// Settings and channels that the tasks of all hosts share.
pub(crate) struct Common {
    pub launching: Launching,
    pub spool: Spool,
    pub journal: Journal,
    pub gate: AckGate,
    pub clock: Clock,
    pub events: mpsc::Sender<HostEvent>,
    pub stop: watch::Receiver<bool>,
    pub batch: BatchId,
    pub epoch: Epoch,
    /// True if hosts that aren't there at the beginning are waited for.
    pub waits_at_start: bool,
    pub network: Network,
    /// Random secret of the batch. Without it nobody can guess where the batch's agents are met.
    pub secret: u64,
    pub heartbeat: Duration,
    pub lease: Duration,
    pub start_timeout: Duration,
    pub max_result_bytes: u64,
    /// Most bytes of files that a host keeps for later batches.
    pub cache_bytes: u64,
    /// True if agents report how busy their machines are.
    pub reports_load: bool,
    pub next_worker: AtomicU32,
    /// Names of fixed ports of services. Each host has them once.
    pub ports: Vec<String>,
}

/// Task that looks after one host.
pub(crate) struct HostTask {
    pub id: HostId,
    pub host: Host,
    /// Limit on the host's memory, in bytes.
    pub memory_bytes: Option<u64>,
    pub launcher: Arc<dyn Launcher>,
    /// Says whether the host is wanted, if an engine lends it.
    pub wanted: Option<watch::Receiver<Wanted>>,
    pub common: Arc<Common>,
}

/// An agent that has said hello.
struct Agent {
    link: Link,
    hello: Hello,
    decoder: Decoder,
    took: Duration,
}

/// End of a session.
enum Over {
    Stopped,
    /// The host isn't wanted any more, and was given back.
    GivenBack,
    /// The session is lost. The host is started afresh, unless a new agent is already there.
    Lost(LaunchError, Option<Box<Agent>>),
    /// The connection was lost before the agent could tell what it has of an earlier titan. It can still tell that, out of this session.
    Untold(LaunchError, SessionId),
}

impl HostTask {
    /// Runs until titan stops or the host is given up.
    pub(crate) async fn run(mut self) {
        let (mut stop, mut wanted) = (self.common.stop.clone(), self.wanted.take());
        let mut network = self.common.network.clone();
        let mut history = History::default();
        let mut next: Option<Agent> = None;
        let mut untold = None;
        // True if an agent may be there that titan isn't connected to: one of an earlier titan, or of a connection that broke.
        let mut may_be_there = self.common.epoch > Epoch(1) && wanted.is_none();
        if wanted.is_some() && self.common.epoch > Epoch(1) && self.launcher.end_left(&self.common.launching).await {
            self.tell(HostEvent::Emptied { host: self.id }).await;
        }
        loop {
            tokio::select! {
                () = becomes(&mut wanted, true) => {}
                () = stopped(&mut stop) => return,
            }
            let started = match next.take() {
                Some(agent) => Ok(agent),
                None => {
                    let mut start = pin!(self.start(untold));
                    tokio::select! {
                        started = &mut start => started,
                        () = becomes(&mut wanted, false) => continue,
                        () = stopped(&mut stop) => {
                            if may_be_there {
                                self.part_after(start).await;
                            }
                            return;
                        }
                    }
                }
            };
            let is_start = started.is_err();
            let over = match started {
                Ok(agent) => self.serve(agent, &mut history, wanted.as_ref()).await,
                Err(error) => {
                    history.on_start_failed();
                    Over::Lost(error, None)
                }
            };
            let error = match over {
                Over::Untold(error, session) => {
                    untold = Some(session);
                    error
                }
                Over::Lost(error, another) => {
                    next = another.map(|agent| *agent);
                    error
                }
                Over::GivenBack => {
                    self.tell(HostEvent::Notification(Notification::Unneeded { host: self.id })).await;
                    continue;
                }
                Over::Stopped => return,
            };
            // A lent host ends with its connection.
            may_be_there |= !is_start && wanted.is_none();
            let Common { lease, waits_at_start, start_timeout, .. } = *self.common;
            let patience = Patience { lease, waits_at_start, start_timeout };
            let Some(wait) = history.next_wait(Instant::now(), error.lasting, patience) else {
                self.tell(HostEvent::Down { host: self.id, error }).await;
                return;
            };
            if is_start {
                self.tell(HostEvent::Trouble { host: self.id, error }).await;
            }
            network.forget();
            tokio::select! {
                () = sleep(jittered(wait)) => {}
                () = network.changed() => sleep(jittered(FIRST_WAIT)).await,
                () = stopped(&mut stop) => {
                    if may_be_there {
                        self.part().await;
                    }
                    return;
                }
            }
        }
    }

    /// Tells the agent to end that is being started.
    async fn part_after(&self, start: impl Future<Output = Result<Agent, LaunchError>>) {
        match start.await {
            Ok(agent) => farewell(agent.link, agent.hello, self.common.epoch).await,
            // The last connection of a killed titan may have come between.
            Err(_) => self.part().await,
        }
    }

    /// Connects to the agent once more, and tells it to end.
    async fn part(&self) {
        if let Ok(agent) = self.launch(Instant::now() + CLOSE_SPAN).await {
            farewell(agent.link, agent.hello, self.common.epoch).await;
        }
    }

    /// Launches an agent and hears its hello, all within the time that a start may take. The agent returned has no
    /// session yet, or is in one of an earlier titan or in the `untold` one. An agent in a session that this titan has
    /// given up is told to end, and another one is launched when it has.
    async fn start(&self, untold: Option<SessionId>) -> Result<Agent, LaunchError> {
        let tell = |reason| {
            // A person reads the next one if this one finds no room.
            let _ =
                self.common.events.try_send(HostEvent::Notification(Notification::Queued { host: self.id, reason }));
        };
        self.launcher.reserve(&self.common.launching, &tell).await?;
        let deadline = Instant::now() + self.common.start_timeout;
        loop {
            let mut agent = self.launch(deadline).await?;
            let Hello { session, epoch, .. } = agent.hello;
            if session.is_none() || epoch < self.common.epoch || session == untold {
                return Ok(agent);
            }
            let hello = self.hello(SessionId(random()), 0, false);
            let _ = agent.link.writer.write_all(&hello.encode()).await;
            let _ = timeout_at(deadline, agent.link.way.closed()).await;
        }
    }

    /// Launches an agent, or connects to the one that is there, and hears its hello.
    async fn launch(&self, deadline: Instant) -> Result<Agent, LaunchError> {
        let common = &self.common;
        let begun = Instant::now();
        let attempt = async {
            let mut link = self.launcher.launch(&common.launching, &meeting(common.secret, &self.host.name)).await?;
            let (hello, decoder) = hear_hello(&mut link).await?;
            Ok(Agent { link, hello, decoder, took: begun.elapsed() })
        };
        timeout_at(deadline, attempt).await.unwrap_or_else(|_| Err(LaunchError::too_slow(common.start_timeout)))
    }

    /// Talks to an agent until its session is over.
    async fn serve(&self, agent: Agent, history: &mut History, wanted: Option<&watch::Receiver<Wanted>>) -> Over {
        let common = &self.common;
        let Agent { mut link, hello, decoder, took } = agent;
        let worker = WorkerId(common.next_worker.fetch_add(1, Ordering::Relaxed));
        let id = SessionId(random());
        let capacity = self.capacity(&hello);
        let slots = capacity.slots;
        let (commands, to_connection) = mpsc::unbounded_channel();
        let mut session = Session::new(common.clock.now(), common.heartbeat);
        session.send(self.configuration(slots));
        let adopts = hello.session.is_some();
        if let Err(error) = link.writer.write_all(&self.hello(id, 0, adopts).encode()).await {
            return Over::Untold(LaunchError::ended(&error.to_string(), ""), id);
        }
        let mut connection = Connection {
            worker,
            state: SessionState::new(session),
            decoder,
            results: ResultWriter::new(
                common.spool.writer(common.max_result_bytes, most_parts(slots)),
                common.journal.clone(),
            ),
            setup: self.host.setup.clone(),
            offers: Offers::default(),
            clock: common.clock,
            events: common.events.clone(),
            commands: to_connection,
            have: BTreeMap::new(),
            waiting: VecDeque::new(),
            traffic: Traffic::default(),
            silence: (common.heartbeat * 2).max(SHORTEST_SILENCE),
            gate: common.gate.clone(),
            stop: common.stop.clone(),
        };
        let held = match adopts {
            true => self.hear_held(&mut connection, &mut link, id).await,
            false => Ok(Vec::new()),
        };
        let held = match held {
            Ok(held) => held,
            Err(over) => {
                history.on_session_ended(Duration::ZERO);
                return over;
            }
        };
        let remarks = remarks(&hello.surroundings, self.lease(), self.launcher.is_local());
        let Hello { build, target, cores, .. } = hello;
        let joined = Joined { build, target, cores, took, story: link.story, remarks };
        let turn = turn_of(wanted);
        let (is_local, is_alone) = (self.launcher.is_local(), hello.is_alone && held.len() < MAX_HELD);
        self.tell(HostEvent::Joined { host: self.id, worker, capacity, commands, joined, is_local, is_alone, held })
            .await;
        let begun = Instant::now();
        let is_given_back = || turn_of(wanted) != turn;
        let over = self.talk(link, connection, id, begun, is_given_back).await;
        history.on_session_ended(begun.elapsed());
        over
    }

    /// Returns what the agent still has of an earlier titan.
    async fn hear_held(&self, connection: &mut Connection, link: &mut Link, id: SessionId) -> Result<Vec<Held>, Over> {
        let common = &self.common;
        let hearing = connection.hear_held(&common.spool, &mut *link.reader);
        match timeout(common.start_timeout, hearing).await {
            Ok(Ok(held)) => Ok(held),
            Ok(Err(end @ End::Lost(_))) => Err(Over::Untold(LaunchError::lost(&end.reason()), id)),
            Ok(Err(end)) => {
                // The agent works for this titan now, and would wait for it for the length of its lease.
                part_from(link).await;
                Err(Over::Lost(LaunchError::lost(&end.reason()), None))
            }
            Err(_) => Err(Over::Untold(LaunchError::too_slow(common.start_timeout), id)),
        }
    }

    /// Carries messages until the session is over, over one connection after another.
    async fn talk(
        &self,
        mut link: Link,
        mut connection: Connection,
        id: SessionId,
        begun: Instant,
        is_given_back: impl Fn() -> bool,
    ) -> Over {
        let worker = connection.worker;
        loop {
            let end = connection.run(&mut *link.reader, &mut *link.writer).await;
            let is_over = |terms: &Terms| terms.loan.left.is_some_and(|left| begun.elapsed() + Loan::NEAR_END >= left);
            let reason = match (&end, self.launcher.terms().filter(is_over)) {
                (End::Lost(_), Some(terms)) => format!("the allocation reached its time limit ({})", terms.loan.asked),
                (End::Lost(_), None) => format!("{}{}", end.reason(), last_words(&mut link).await),
                _ => end.reason(),
            };
            match end {
                End::Stopped => {
                    drop(link.writer);
                    let _ = timeout(CLOSE_SPAN, link.way.closed()).await;
                    return Over::Stopped;
                }
                End::GivenUp if is_given_back() => {
                    part_from(&mut link).await;
                    return Over::GivenBack;
                }
                End::GivenUp | End::Broken(_) => return self.lost(worker, &reason, false).await,
                End::Lost(_) if self.lease().is_zero() => {
                    let is_dead = self.launcher.end_left(&self.common.launching).await;
                    return self.lost(worker, &reason, is_dead).await;
                }
                End::Lost(_) => {}
            }
            drop(link);
            match self.reach_again(&mut connection, id, &reason).await {
                Ok(agent) => {
                    (link, connection.decoder) = (agent.link, agent.decoder);
                    self.tell(HostEvent::Notification(Notification::Back { host: self.id })).await;
                }
                Err(over) => return over,
            }
        }
    }

    /// Connects to the same agent again, however long that takes. The manager decides when it has taken too long.
    async fn reach_again(&self, connection: &mut Connection, id: SessionId, reason: &str) -> Result<Agent, Over> {
        let worker = connection.worker;
        let mut wait = Duration::ZERO;
        let mut is_told = false;
        // A launch that began before the network changed may wait for an answer that can't come, so it is begun again.
        // A launch that began after the change (`is_fresh`) is left alone.
        let (mut network, mut is_fresh) = (self.common.network.clone(), false);
        loop {
            network.forget();
            let deadline = Instant::now() + wait + self.common.start_timeout;
            let launched = async {
                sleep(jittered(wait)).await;
                self.launch(deadline).await
            };
            let launched = tokio::select! {
                launched = launched => launched,
                () = connection.given_up() => {
                    return Err(self.lost(worker, "heartbeat timed out", false).await);
                }
                () = network.changed(), if !is_fresh => {
                    (wait, is_fresh) = (FIRST_WAIT, true);
                    continue;
                }
            };
            is_fresh = false;
            match launched {
                Ok(mut agent) if agent.hello.session == Some(id) && agent.hello.epoch == self.common.epoch => {
                    // The hello acknowledges output too.
                    connection.gate.opened(connection.results.log_position()).await;
                    let hello = self.hello(id, connection.state.session.last_seen(), false);
                    let is_written = agent.link.writer.write_all(&hello.encode()).await.is_ok();
                    let now = self.common.clock.now();
                    match connection.state.session.resume(now, agent.hello.last_seen) {
                        Ok(()) if is_written => return Ok(agent),
                        Ok(()) => {}
                        Err(error) => return Err(self.lost(worker, &error.to_string(), false).await),
                    }
                }
                // An agent without a session is a new one, and the one that was there has ended. An agent in another
                // session belongs to another titan.
                Ok(agent) if agent.hello.session.is_none() => {
                    let error = self.tell_lost(worker, reason, agent.hello.is_alone).await;
                    return Err(Over::Lost(error, Some(Box::new(agent))));
                }
                Ok(agent) => {
                    let owner = agent.hello.epoch;
                    let problem =
                        format!("{reason}; another titan process has taken over the agent (epoch {})", owner.0);
                    return Err(self.lost(worker, &problem, false).await);
                }
                Err(error) if error.lasting == Lasting::Permanent => {
                    return Err(self.lost(worker, &error.reason, false).await);
                }
                Err(error) => {
                    if !std::mem::replace(&mut is_told, true) {
                        self.tell(HostEvent::Notification(Notification::Away {
                            host: self.id,
                            reason: reason.to_owned(),
                        }))
                        .await;
                        self.tell(HostEvent::Trouble { host: self.id, error }).await;
                    }
                }
            }
            wait = (wait * 2).clamp(FIRST_WAIT, LAST_WAIT);
        }
    }

    /// Reports that the session is lost; the host is to be started afresh. `is_dead`: all that the agent ran has ended.
    async fn lost(&self, worker: WorkerId, reason: &str, is_dead: bool) -> Over {
        Over::Lost(self.tell_lost(worker, reason, is_dead).await, None)
    }

    /// Returns the time for which the agent goes on without a connection. A lent one ends with it, and so does its job.
    fn lease(&self) -> Duration {
        if self.launcher.is_lent() { Duration::ZERO } else { self.common.lease }
    }

    async fn tell_lost(&self, worker: WorkerId, reason: &str, is_dead: bool) -> LaunchError {
        self.tell(HostEvent::Lost { host: self.id, worker, reason: reason.to_owned(), is_dead }).await;
        LaunchError::lost(reason)
    }

    fn capacity(&self, hello: &Hello) -> Capacity {
        let Host { name, slots, resources, labels: own, .. } = &self.host;
        let terms = self.launcher.terms();
        let allocated = terms.as_ref().map(|terms| terms.resources.clone()).unwrap_or_default();
        let limits = [self.memory_bytes, terms.as_ref().and_then(|terms| terms.memory_bytes)];
        Capacity {
            slots: slots.resolve(hello.cores),
            cores: hello.cores,
            memory_bytes: limits.into_iter().flatten().fold(hello.memory_bytes, u64::min),
            resources: allocated
                .into_iter()
                .chain(resources.clone())
                .chain(self.common.ports.iter().map(|port| (port.clone(), 1)))
                .collect(),
            labels: labels(name, &hello.target, own),
            loan: terms.map(|terms| terms.loan),
        }
    }

    async fn tell(&self, events: HostEvent) {
        // Sending fails only when the driver has ended.
        let _ = self.common.events.send(events).await;
    }
}

/// Waits until a lent host is wanted, or isn't. One that is always there stays wanted.
async fn becomes(wanted: &mut Option<watch::Receiver<Wanted>>, is_wanted: bool) {
    let ended = match wanted {
        Some(wanted) => wanted.wait_for(|wanted| wanted.is_wanted == is_wanted).await.is_err(),
        None => !is_wanted,
    };
    if ended {
        std::future::pending::<()>().await;
    }
}

/// Returns the number of times that a lent host was given back.
fn turn_of(wanted: Option<&watch::Receiver<Wanted>>) -> Option<u32> {
    wanted.map(|wanted| wanted.borrow().turns)
}

/// Tells an agent to end.
async fn part_from(link: &mut Link) {
    let _ = link.writer.write_all(GOODBYE).await;
    let _ = timeout(CLOSE_SPAN, link.way.closed()).await;
}

/// Waits until titan stops.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

fn random() -> u64 {
    RandomState::new().hash_one(0)
}

/// Returns the most results that an agent with that many slots may be sending: those of the attempts that it runs and
/// has queued, and two that cross with news of their end.
fn most_parts(slots: u32) -> usize {
    (slots as usize).saturating_mul(1 + titan_manager::MAX_DEPTH as usize) + 2
}
