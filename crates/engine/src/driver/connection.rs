//! One connection to one agent. It turns bytes into frames, and passes frames to the session, results to the spool and
//! messages to the driver.

use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use titan_collections::SortedMap;
use titan_config::units::human_duration;
use titan_manager::WorkerId;
use titan_manager::journal::Traffic;
use titan_manager::session_state::{Heard, SessionState};
use titan_project::files::check::OutputCheck;
use titan_proto::codec;
use titan_proto::command::{SETUP_CHECK, Secret};
use titan_proto::frame::{Decoder, Received};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Held, HeldState, MAX_HELD, MAX_REASON_CHARS, Outcome, ToAgent, ToManager, Work};
use titan_proto::time::Timestamp;
use titan_store::spool::Spool;
use titan_store::system::System;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout_at};

use super::ack_gate::AckGate;
use super::clock::Clock;
use super::messages::{HostEvent, WorkerCommand};
use super::offers::{Offers, Piece};
use super::result_writer::ResultWriter;
use super::staging::FullStart;
use super::throttle::Throttle;

/// Size of one read.
const READ_BYTES: usize = 64 << 10;
/// Interval between two checks for an idle connection.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between two liveness reports for frames that carry no message.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to keep reading after a write has failed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of messages in one event, which bounds the driver's queue.
const MAX_MESSAGES_PER_EVENT: usize = 64;

/// Maximum unacknowledged file data. It covers the bandwidth-delay product of any link.
const MAX_BULK_BYTES: u64 = 8 << 20;

/// Maximum number of bytes that are read while acknowledgments are held back.
const MAX_HELD_BYTES: usize = 1 << 20;
/// Maximum number of messages queued for an agent. An agent holds fewer attempts than this, and answers each.
const MAX_QUEUED: usize = 1 << 16;

/// Reason why a connection ended.
#[derive(Debug)]
pub(crate) enum End {
    /// The connection broke or timed out. Reconnecting may help.
    Lost(String),
    /// The agent violated the protocol or closed the session.
    Broken(String),
    /// The manager gave up on the worker.
    GivenUp,
    /// titan is exiting, and the goodbye has been sent.
    Stopped,
}

/// Event that woke the loop.
enum Step {
    Wrote(usize),
    WriteFailed(End),
    Read(usize),
    Commands(Option<Vec<WorkerCommand>>),
    Stop,
    Due,
    IdleCheck,
    Piece { stream: u64, piece: Piece },
}

/// State of a session's connection, kept across reconnects.
pub(crate) struct Connection {
    pub worker: WorkerId,
    pub state: SessionState,
    pub decoder: Decoder,
    pub results: ResultWriter,
    /// The host's own setup, run before a command's first task.
    pub setup: Option<String>,
    /// Files that the agent may request.
    pub offers: Offers,
    pub system: Arc<dyn System>,
    pub clock: Clock,
    pub events: mpsc::Sender<HostEvent>,
    pub commands: mpsc::UnboundedReceiver<Vec<WorkerCommand>>,
    /// Bytes already stored for each attempt from an earlier epoch. `None` if bytes that the agent has dropped are
    /// missing.
    pub have: SortedMap<AttemptId, Option<u64>>,
    /// Pending commands, including those that arrived while disconnected.
    pub waiting: VecDeque<WorkerCommand>,
    /// Traffic not yet reported to the driver.
    pub traffic: Traffic,
    /// Idle timeout. Both sides send heartbeats more often than this.
    pub idle_timeout: Duration,
    pub gate: AckGate,
    pub throttle: Throttle,
    pub stop: watch::Receiver<bool>,
}

impl Connection {
    /// Exchanges messages with the agent until one side ends the connection.
    pub(crate) async fn run(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> End {
        let (Ok(end) | Err(end)) = self.exchange(reader, writer).await;
        end
    }

    async fn exchange(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<End, End> {
        let mut out: Vec<u8> = Vec::new();
        let mut written = 0;
        // The log position that `out` acknowledges, and the bytes that were read while it was held back.
        let mut acknowledged = 0;
        let mut held_bytes = 0;
        let mut stopping = false;
        let mut has_commands = true;
        let mut last_liveness = self.now();
        // Idle time is counted in ticks, not measured, so that time this machine spent suspended is not blamed on the
        // agent.
        let mut idle_ticks = 0;
        let mut idle_checks = interval(IDLE_CHECK_INTERVAL);
        idle_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.receive(&mut last_liveness).await?;
        loop {
            while let Some(command) = self.waiting.pop_front() {
                self.on_command(command).await?;
            }
            if written == out.len() {
                out = self.state.session.poll_transmit(self.now()).unwrap_or_default();
                written = 0;
                acknowledged = self.results.log_position();
                if out.is_empty() && self.state.session.said_goodbye() {
                    return Ok(End::Stopped);
                }
            }
            let wake = self.clock.instant(self.state.session.next_deadline());
            let has_room = self.state.session.bulk_bytes() < MAX_BULK_BYTES;
            if self.gate.is_open(acknowledged) {
                held_bytes = 0;
            }
            let write = async {
                self.gate.opened(acknowledged).await;
                writer.write(&out[written..]).await
            };
            let read = async {
                self.throttle.ready().await;
                reader.read_buf(self.decoder.room(READ_BYTES)).await
            };
            let step = tokio::select! {
                wrote = write, if written < out.len() => {
                    checked(wrote).map_or_else(Step::WriteFailed, Step::Wrote)
                }
                read = read, if held_bytes < MAX_HELD_BYTES => Step::Read(checked(read)?),
                commands = self.commands.recv(), if has_commands => Step::Commands(commands),
                (stream, piece) = self.offers.next_piece(&*self.system, has_room) => Step::Piece { stream, piece },
                _ = self.stop.wait_for(|stop| *stop), if !stopping => Step::Stop,
                _ = idle_checks.tick() => Step::IdleCheck,
                // During a write no new frames can be added, so the session's deadline waits for its end.
                () = sleep_until(wake), if written == out.len() => Step::Due,
            };
            match step {
                Step::Wrote(length) => {
                    written += length;
                    self.traffic.sent_bytes += length as u64;
                    if written == out.len()
                        && let Err(error) = writer.flush().await
                    {
                        return self.drain(reader, &mut last_liveness).await.and(Err(broke(error)));
                    }
                }
                Step::WriteFailed(end) => return self.drain(reader, &mut last_liveness).await.and(Err(end)),
                Step::Read(length) => {
                    self.throttle.on_read(length);
                    idle_ticks = 0;
                    held_bytes += length;
                    self.traffic.received_bytes += length as u64;
                    self.receive(&mut last_liveness).await?;
                }
                Step::IdleCheck if held_bytes >= MAX_HELD_BYTES => {}
                Step::IdleCheck => {
                    idle_ticks += 1;
                    if IDLE_CHECK_INTERVAL * idle_ticks > self.idle_timeout {
                        return Err(End::Lost(format!("no heartbeat for {}", human_duration(self.idle_timeout))));
                    }
                }
                // Commands that came together are sent together.
                Step::Commands(Some(commands)) => self.waiting.extend(commands),
                // A driver that has finished ignores an agent that joins, which must still get its goodbye.
                Step::Commands(None) if *self.stop.borrow() => has_commands = false,
                Step::Commands(None) => return Ok(End::GivenUp),
                Step::Piece { stream, piece } => self.send_piece(stream, piece),
                Step::Stop => {
                    stopping = true;
                    self.state.session.say_goodbye();
                }
                Step::Due => {}
            }
        }
    }

    /// Reads to the end of the stream after a write has failed. An agent that has died cannot repeat its last messages: without
    /// them a completed task would run again, and a crash would not count against the task that caused it.
    async fn drain(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        last_liveness: &mut Timestamp,
    ) -> Result<(), End> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while let Ok(Ok(length @ 1..)) = timeout_at(deadline, reader.read_buf(self.decoder.room(READ_BYTES))).await {
            self.traffic.received_bytes += length as u64;
            self.receive(last_liveness).await?;
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }

    async fn on_command(&mut self, command: WorkerCommand) -> Result<(), End> {
        match command {
            // The agent causes messages to be sent but does not read them.
            WorkerCommand::Send(_) | WorkerCommand::Start(_) if self.state.session.queued() > MAX_QUEUED => {
                return Err(broken(format!("the agent is not reading messages ({MAX_QUEUED} queued)")));
            }
            WorkerCommand::Send(message) => self.send(message),
            WorkerCommand::Start(start) => self.start(*start).await,
            WorkerCommand::Adopt { attempt, task, check } => self.adopt(attempt, task, check).await,
            WorkerCommand::GiveUp => return Err(End::GivenUp),
        }
        Ok(())
    }

    /// Adopts an attempt from an earlier epoch, and sends its agent the number of bytes already stored.
    async fn adopt(&mut self, attempt: AttemptId, task: TaskId, check: Option<OutputCheck>) {
        let Some(have) = self.have.remove(&attempt).unwrap_or(Some(0)) else {
            self.send(ToAgent::Adopt { attempt, task, have: u64::MAX });
            self.state.ignore(attempt);
            return self.send(ToAgent::Cancel { attempt });
        };
        match self.results.adopt(attempt, have, check) {
            Ok(()) => self.send(ToAgent::Adopt { attempt, task, have }),
            Err(error) => {
                self.send(ToAgent::Forget { attempt });
                self.emit_failed(attempt, format!("cannot read the task's downloaded output: {error}")).await;
            }
        }
    }

    /// Reads the first message of an adopted agent: the attempts that it holds.
    pub(crate) async fn read_held(
        &mut self,
        spool: &Spool,
        reader: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<Held>, End> {
        let mut held = loop {
            match self.decoder.next_frame().map_err(damaged)? {
                Some(Received::Frame(frame)) => {
                    let heard = self.state.on_frame(self.clock.now(), frame, &mut self.results).map_err(broken)?;
                    match heard {
                        Heard::Message(ToManager::Holds { held }) => break held,
                        Heard::Message(other) => return Err(broken(format!("unexpected first message {other:?}"))),
                        Heard::Nothing => {}
                    }
                }
                Some(Received::Goodbye) => return Err(End::Broken("the agent closed the session".to_owned())),
                None => {
                    checked(reader.read_buf(self.decoder.room(READ_BYTES)).await)?;
                }
            }
        };
        if held.len() > MAX_HELD {
            return Err(broken(format!("the agent reported too many attempts ({})", held.len())));
        }
        for Held { attempt, state, from, .. } in &mut held {
            let have = Some(spool.part_bytes(*attempt)).filter(|have| have >= from);
            self.have.insert(*attempt, have);
            // If the attempt has finished, its task may already have its result, and nothing is lost.
            if have.is_none() && *state == HeldState::Runs {
                *state = HeldState::Stops;
            }
        }
        Ok(held)
    }

    /// Queues commands while disconnected. Returns when the manager gives up on the worker.
    pub(crate) async fn given_up(&mut self) {
        while let Some(commands) = self.commands.recv().await {
            for command in commands {
                match command {
                    WorkerCommand::GiveUp => return,
                    command => self.waiting.push_back(command),
                }
            }
        }
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn send(&mut self, mut message: ToAgent) {
        match &mut message {
            ToAgent::Acknowledge { attempt } => self.offers.withdraw(*attempt),
            ToAgent::Slots { slots } => self.results.allow_slots(*slots),
            ToAgent::Job { work, .. } => add_setup(work, self.setup.as_deref()),
            _ => {}
        }
        let said = self.state.say(&message, &mut self.results);
        said.expect("jobs were checked against the bound before the batch began");
    }

    /// Sends a task's input files, then its start message.
    async fn start(&mut self, FullStart { message, sets, check }: FullStart) {
        let ToAgent::Start { attempt, .. } = message else { return };
        if let Err(error) = codec::encode(&message) {
            // The agent does not know this attempt, so it is failed locally.
            return self.emit_failed(attempt, format!("cannot send the task's arguments: {error}")).await;
        }
        for (set, listing) in sets {
            for files in self.offers.offer(attempt, set, listing) {
                self.send(files);
            }
        }
        self.send(message);
        if let Some(check) = check {
            self.results.set_check(attempt, check);
        }
    }

    fn send_piece(&mut self, stream: u64, piece: Piece) {
        match piece {
            Ok(piece) => {
                let end = codec::encode(&ToAgent::Piece { stream, failure: None }).expect("a few bytes");
                self.state.session.send_bulk(stream, piece.into(), end);
            }
            Err(failure) => {
                let failure = Some(failure.to_string().chars().take(MAX_REASON_CHARS).collect());
                self.send(ToAgent::Piece { stream, failure });
            }
        }
    }

    /// Handles all frames that are complete.
    async fn receive(&mut self, last_liveness: &mut Timestamp) -> Result<(), End> {
        let mut messages = Vec::new();
        let mut frames = 0;
        let received = self.take_frames(&mut messages, &mut frames, last_liveness).await;
        self.emit_messages(&mut messages).await;
        received?;
        // Only complete frames count as liveness.
        if frames > 0 && self.now().since(*last_liveness) >= LIVENESS_INTERVAL {
            *last_liveness = self.now();
            let traffic = take(&mut self.traffic);
            self.emit(HostEvent::Heard { worker: self.worker, traffic }).await;
        }
        Ok(())
    }

    /// Takes all complete frames, and collects the messages for the driver.
    async fn take_frames(
        &mut self,
        messages: &mut Vec<ToManager>,
        frames: &mut u32,
        last_liveness: &mut Timestamp,
    ) -> Result<(), End> {
        while let Some(received) = self.decoder.next_frame().map_err(damaged)? {
            *frames += 1;
            let Received::Frame(frame) = received else {
                return Err(End::Broken("the agent closed the session".to_owned()));
            };
            let heard = self.state.on_frame(self.clock.now(), frame, &mut self.results).map_err(broken)?;
            if let Some((attempt, error)) = self.results.take_storage_error() {
                // `CannotKeep` may end the batch, so the messages before it are passed on first.
                self.emit_messages(messages).await;
                self.emit(HostEvent::CannotKeep { attempt, error }).await;
            }
            match heard {
                Heard::Message(ToManager::Want { stream, blob, offset, bytes }) => {
                    self.offers.ask(stream, blob, offset, bytes).map_err(broken)?;
                }
                Heard::Message(message) => {
                    if let ToManager::Recalled { attempt } = message {
                        self.offers.withdraw(attempt);
                    }
                    messages.push(message);
                    *last_liveness = self.now();
                    if messages.len() >= MAX_MESSAGES_PER_EVENT {
                        self.emit_messages(messages).await;
                    }
                }
                Heard::Nothing => {}
            }
        }
        Ok(())
    }

    /// Fails an attempt on behalf of the agent.
    async fn emit_failed(&self, attempt: AttemptId, reason: String) {
        let message = ToManager::Finished { attempt, outcome: Outcome::failed(reason), process: None };
        self.emit(HostEvent::Messages { worker: self.worker, messages: vec![message], traffic: Traffic::default() })
            .await;
    }

    /// Forwards the collected messages to the driver. Results are written first, before anything acknowledges them.
    async fn emit_messages(&mut self, messages: &mut Vec<ToManager>) {
        self.results.settle();
        if !messages.is_empty() {
            let messages = take(messages);
            let traffic = take(&mut self.traffic);
            self.emit(HostEvent::Messages { worker: self.worker, messages, traffic }).await;
        }
    }

    async fn emit(&self, event: HostEvent) {
        // Sending fails only after the driver has exited, and then `stop` is set too.
        let _ = self.events.send(event).await;
    }
}

/// Puts a host's own setup before the job's.
fn add_setup(work: &mut Work, setup: Option<&str>) {
    if let (Work::Command(job), Some(setup)) = (work, setup) {
        let own = job.setup.take().map_or_else(Vec::new, |own| own.0);
        job.setup = Some(Secret([setup.as_bytes(), SETUP_CHECK, &own].concat()));
    }
}

/// True if the job, with the host's setup added, fits into a message to an agent.
pub(crate) fn fits_in_message(work: &Work, setup: Option<&str>) -> bool {
    let mut work = work.clone();
    add_setup(&mut work, setup);
    codec::encode(&ToAgent::Job { job: JobId(0), work }).is_ok()
}

fn checked(transferred: io::Result<usize>) -> Result<usize, End> {
    match transferred {
        Ok(0) => Err(End::Lost("connection closed".to_owned())),
        Ok(length) => Ok(length),
        Err(error) => Err(broke(error)),
    }
}

fn broke(error: impl std::fmt::Display) -> End {
    End::Lost(format!("connection lost: {error}"))
}

fn broken(error: impl std::fmt::Display) -> End {
    End::Broken(format!("protocol violation: {error}"))
}

/// Ends a connection that delivered corrupt bytes. Their content is retransmitted on the next connection.
fn damaged(error: impl std::fmt::Display) -> End {
    End::Lost(format!("received corrupt data: {error}"))
}

impl End {
    /// Describes the end for the user. The text is empty if titan itself stopped.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Lost(reason) | Self::Broken(reason) => reason.clone(),
            Self::GivenUp => "heartbeat timed out".to_owned(),
            Self::Stopped => String::new(),
        }
    }
}

#[cfg(test)]
mod tests;
