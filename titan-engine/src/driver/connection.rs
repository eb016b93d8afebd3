//! One connection to one agent. It turns bytes into frames, and passes frames to the session, results to the spool and
//! messages to the driver.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::take;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout_at};

use titan_manager::WorkerId;
use titan_manager::journal::Traffic;
use titan_manager::session_state::{Heard, SessionState};
use titan_proto::codec;
use titan_proto::command::{SETUP_CHECK, Secret};
use titan_proto::frame::{Decoder, Received};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::message::{Held, HeldState, MAX_HELD, MAX_REASON_CHARS, Outcome, ToAgent, ToManager, Work};
use titan_proto::time::Timestamp;

use super::ack_gate::AckGate;
use super::clock::Clock;
use super::messages::{HostEvent, WorkerCommand};
use super::offers::Offers;
use super::result_writer::ResultWriter;
use super::staging::FullStart;
use crate::files::check::OutputCheck;
use crate::state::spool::Spool;
use titan_config::units::human_duration;

/// Bytes read at once.
const READ_BYTES: usize = 64 << 10;
/// Time between two checks whether anything was heard.
const LOOK_SPAN: Duration = Duration::from_millis(500);
/// Shortest time between two reports of signs of life that carry no message.
const HEARD_SPAN: Duration = Duration::from_millis(200);
/// Maximum time to keep reading after a write has failed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Most messages passed to the driver together, so that what waits for it is bounded.
const MESSAGES_AT_ONCE: usize = 64;

/// Most bytes of files that are sent and not yet acknowledged: enough for any link's round trip.
const MAX_BULK_BYTES: u64 = 8 << 20;

/// Maximum number of bytes that are read while acknowledgments are held back.
const MAX_HELD_BYTES: usize = 4 << 20;
/// Most messages that may wait for an agent. An agent answers each attempt, and may hold fewer attempts than this.
const MAX_QUEUED: usize = 1 << 16;

/// Reason why a connection ended.
#[derive(Debug)]
pub(crate) enum End {
    /// The connection broke, or was silent for too long. Another connection may do better.
    Lost(String),
    /// The agent broke the protocol, or has ended the session.
    Broken(String),
    /// The manager gave the worker up.
    GivenUp,
    /// titan ends, and the goodbye has been sent.
    Stopped,
}

/// Event that woke the loop.
enum Step {
    Wrote(usize),
    WriteFailed(End),
    Read(usize),
    Told(Option<Vec<WorkerCommand>>),
    Stop,
    Due,
    Look,
    Piece { stream: u64, piece: Result<Vec<u8>, String> },
}

/// Everything that one connection needs.
pub(crate) struct Connection {
    pub worker: WorkerId,
    pub state: SessionState,
    pub decoder: Decoder,
    pub results: ResultWriter,
    /// The host's own setup, run before a command's first task.
    pub setup: Option<String>,
    /// Files that the agent may ask for.
    pub offers: Offers,
    pub clock: Clock,
    pub events: mpsc::Sender<HostEvent>,
    pub commands: mpsc::UnboundedReceiver<Vec<WorkerCommand>>,
    /// Number of bytes that are already here, for each attempt of an earlier titan. None: some are lost that the agent has forgotten.
    pub have: BTreeMap<AttemptId, Option<u64>>,
    /// Orders to carry out next, among them those that came while there was no connection.
    pub waiting: VecDeque<WorkerCommand>,
    /// Bytes of which the driver hasn't heard yet.
    pub traffic: Traffic,
    /// Silence after which a connection counts as dead. Either side sends something more often than this.
    pub silence: Duration,
    pub gate: AckGate,
    pub stop: watch::Receiver<bool>,
}

impl Connection {
    /// Exchanges messages with the agent until one side ends the connection.
    pub(crate) async fn run(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> End {
        match self.converse(reader, writer).await {
            Ok(end) | Err(end) => end,
        }
    }

    async fn converse(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<End, End> {
        let mut out: Vec<u8> = Vec::new();
        let mut written = 0;
        // The log position that `out` acknowledges, and the bytes that were read while it was held back.
        let (mut acknowledged, mut held_bytes) = (0, 0);
        let mut stopping = false;
        let mut last_heard = self.now();
        // Silence is counted in looks, not measured: time that this machine has slept must not count as the agent's
        // silence.
        let mut quiet_looks = 0;
        let mut looks = interval(LOOK_SPAN);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.receive(&mut last_heard).await?;
        loop {
            while let Some(command) = self.waiting.pop_front() {
                self.on_command(command).await?;
            }
            if written == out.len() {
                out = self.state.session.poll_transmit(self.now()).unwrap_or_default();
                (written, acknowledged) = (0, self.results.log_position());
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
            let step = tokio::select! {
                wrote = write, if written < out.len() => {
                    checked(wrote).map_or_else(Step::WriteFailed, Step::Wrote)
                }
                read = reader.read_buf(self.decoder.room(READ_BYTES)), if held_bytes < MAX_HELD_BYTES => {
                    Step::Read(checked(read)?)
                }
                commands = self.commands.recv() => Step::Told(commands),
                (stream, piece) = self.offers.next_piece(has_room) => Step::Piece { stream, piece },
                _ = self.stop.wait_for(|stop| *stop), if !stopping => Step::Stop,
                _ = looks.tick() => Step::Look,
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
                        return self.drain(reader, &mut last_heard).await.and(Err(broke(error)));
                    }
                }
                Step::WriteFailed(end) => return self.drain(reader, &mut last_heard).await.and(Err(end)),
                Step::Read(length) => {
                    (quiet_looks, held_bytes) = (0, held_bytes + length);
                    self.traffic.received_bytes += length as u64;
                    self.receive(&mut last_heard).await?;
                }
                Step::Look if held_bytes >= MAX_HELD_BYTES => {}
                Step::Look => {
                    quiet_looks += 1;
                    if LOOK_SPAN * quiet_looks > self.silence {
                        return Err(End::Lost(format!("no heartbeat for {}", human_duration(self.silence))));
                    }
                }
                // Orders that came together are sent together.
                Step::Told(Some(commands)) => self.waiting.extend(commands),
                Step::Told(None) => return Ok(End::GivenUp),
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
        last_heard: &mut Timestamp,
    ) -> Result<(), End> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while let Ok(Ok(length @ 1..)) = timeout_at(deadline, reader.read_buf(self.decoder.room(READ_BYTES))).await {
            self.traffic.received_bytes += length as u64;
            self.receive(last_heard).await?;
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }

    async fn on_command(&mut self, command: WorkerCommand) -> Result<(), End> {
        match command {
            // The agent makes titan send messages, and doesn't read them.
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

    /// Continues an attempt of an earlier titan, and tells its agent how many of its bytes are already here.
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
                self.tell_failed(attempt, format!("cannot read the task's downloaded output: {error}")).await;
            }
        }
    }

    /// Hears the first message of an agent that is taken over: the attempts that it holds.
    pub(crate) async fn hear_held(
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
            // The task of an attempt that has ended may have its result already, and then nothing is lost.
            if have.is_none() && *state == HeldState::Runs {
                *state = HeldState::Stops;
            }
        }
        Ok(held)
    }

    /// Queues the commands that come while there is no connection. Returns when the worker is given up.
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
            ToAgent::Job { work, .. } => add_setup(work, self.setup.as_deref()),
            _ => {}
        }
        let said = self.state.say(&message, &mut self.results);
        said.expect("jobs were checked against the bound before the batch began");
    }

    /// Tells the agent to start a task, after the files that the task is given.
    async fn start(&mut self, FullStart { message, sets, check }: FullStart) {
        let ToAgent::Start { attempt, .. } = message else { return };
        if let Err(error) = codec::encode(&message) {
            // The agent hasn't heard of this attempt, so it is ended here.
            return self.tell_failed(attempt, format!("cannot send the task's arguments: {error}")).await;
        }
        for (set, listing) in sets {
            for files in self.offers.offer(attempt, set, listing) {
                self.send(files);
            }
        }
        self.send(message);
        if let Some(check) = check {
            self.results.look_through(attempt, check);
        }
    }

    fn send_piece(&mut self, stream: u64, piece: Result<Vec<u8>, String>) {
        match piece {
            Ok(piece) => {
                let end = codec::encode(&ToAgent::Piece { stream, failure: None }).expect("a few bytes");
                self.state.session.send_bulk(stream, piece.into(), end);
            }
            Err(failure) => {
                let failure = Some(failure.chars().take(MAX_REASON_CHARS).collect());
                self.send(ToAgent::Piece { stream, failure });
            }
        }
    }

    /// Handles all frames that are complete.
    async fn receive(&mut self, last_heard: &mut Timestamp) -> Result<(), End> {
        let (mut messages, mut frames) = (Vec::new(), 0);
        let received = self.take_frames(&mut messages, &mut frames, last_heard).await;
        self.tell_messages(&mut messages).await;
        received?;
        // Bytes count as a sign of life only if they make a frame.
        if frames > 0 && self.now().since(*last_heard) >= HEARD_SPAN {
            *last_heard = self.now();
            let traffic = take(&mut self.traffic);
            self.tell(HostEvent::Heard { worker: self.worker, traffic }).await;
        }
        Ok(())
    }

    /// Takes all complete frames, and collects the messages for the driver.
    async fn take_frames(
        &mut self,
        messages: &mut Vec<ToManager>,
        frames: &mut u32,
        last_heard: &mut Timestamp,
    ) -> Result<(), End> {
        while let Some(received) = self.decoder.next_frame().map_err(damaged)? {
            *frames += 1;
            let Received::Frame(frame) = received else {
                return Err(End::Broken("the agent closed the session".to_owned()));
            };
            let heard = self.state.on_frame(self.clock.now(), frame, &mut self.results).map_err(broken)?;
            if let Some(error) = self.results.take_unkept() {
                // `CannotKeep` may end the batch, so the messages before it are passed on first.
                self.tell_messages(messages).await;
                self.tell(HostEvent::CannotKeep { error }).await;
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
                    *last_heard = self.now();
                    if messages.len() >= MESSAGES_AT_ONCE {
                        self.tell_messages(messages).await;
                    }
                }
                Heard::Nothing => {}
            }
        }
        Ok(())
    }

    /// Ends an attempt in place of the agent.
    async fn tell_failed(&self, attempt: AttemptId, reason: String) {
        let message = ToManager::Finished { attempt, outcome: Outcome::failed(reason), process: None };
        self.tell(HostEvent::Messages { worker: self.worker, messages: vec![message], traffic: Traffic::default() })
            .await;
    }

    /// Passes the collected messages to the driver, if there are any. Results are in files before that, and before anything is sent that
    /// acknowledges them.
    async fn tell_messages(&mut self, messages: &mut Vec<ToManager>) {
        self.results.settle();
        if !messages.is_empty() {
            let (messages, traffic) = (take(messages), take(&mut self.traffic));
            self.tell(HostEvent::Messages { worker: self.worker, messages, traffic }).await;
        }
    }

    async fn tell(&self, events: HostEvent) {
        // Sending fails only when the driver has ended, and then `stop` is set too.
        let _ = self.events.send(events).await;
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
pub(crate) fn can_be_told(work: &Work, setup: Option<&str>) -> bool {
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

/// Ends a connection whose bytes arrived damaged. What they carried is sent again over another connection.
fn damaged(error: impl std::fmt::Display) -> End {
    End::Lost(format!("received corrupt data: {error}"))
}

impl End {
    /// Describes the end for people. The text is empty if titan itself has stopped.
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
