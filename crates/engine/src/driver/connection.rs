//! The connection to an agent. It decodes incoming bytes into frames, writes results to the spool (their on-disk store
//! in the batch directory), and forwards messages to the driver.

mod adoption;
mod receive;
mod upload;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_config::units::human_duration;
use titan_manager::WorkerId;
use titan_manager::journal::HostTraffic;
use titan_manager::worker_session::WorkerSession;
use titan_proto::codec;
use titan_proto::command::{SETUP_STATUS_CHECK, Secret};
use titan_proto::frame::FrameDecoder;
use titan_proto::id::{AttemptId, JobId};
use titan_proto::message::{AttemptOutcome, JobPayload, ToAgent, ToManager};
use titan_proto::time::Timestamp;
use titan_system::System;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use super::ack_gate::AckGate;
use super::clock::DriverClock;
use super::messages::{HostEvent, WorkerCommand};
use super::offered_files::{OfferedFiles, ReadChunks};
use super::result_writer::ResultWriter;
use super::throttle::ReadThrottle;
use super::upload_turns::SharedUploads;
pub(crate) use upload::UploadTurn;

const READ_BUFFER_BYTES: usize = 64 << 10;
/// Interval between checks for an idle connection.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of bytes to read while the [`AckGate`] is closed.
const MAX_GATED_READ_BYTES: usize = 1 << 20;
/// Maximum number of messages queued for an agent. A well-behaved agent never reaches this limit, because it holds
/// fewer attempts than this and must reply to the messages about each one.
const MAX_QUEUED_MESSAGES: usize = 1 << 16;

/// The reason why a connection ended.
#[derive(Debug)]
pub(crate) enum DisconnectReason {
    /// The connection broke or timed out. Reconnecting may help.
    Lost(String),
    /// The agent violated the protocol or closed the session.
    SessionFailed(String),
    /// The agent has stopped all of its attempts after a termination signal, and exits.
    AgentDrained,
    /// The manager has closed the session.
    ClosedByManager,
    /// Titan is exiting, and has sent the goodbye message.
    Shutdown,
}

/// The event that woke the connection loop.
enum ConnectionWakeup {
    /// This many bytes were written.
    Wrote(usize),
    WriteFailed(DisconnectReason),
    /// This many bytes were read. None are read while earlier ones remain to be decoded.
    Read(usize),
    /// Commands from the driver, or `None` if the driver has closed the channel.
    Commands(Option<Vec<WorkerCommand>>),
    Stop,
    /// The session may have a frame to send, such as a heartbeat or the data of an upload whose turn has come.
    SessionDeadline,
    IdleCheck,
    /// Chunks of input files that the agent requested have been read from disk.
    ChunksReady(ReadChunks),
}

/// The manager's end of a connection to an agent. This state persists across reconnects.
pub(crate) struct AgentConnection {
    pub worker: WorkerId,
    pub worker_session: WorkerSession,
    pub decoder: FrameDecoder,
    /// Whether the throttle has interrupted the decoding.
    pub has_undecoded_frames: bool,
    pub result_writer: ResultWriter,
    /// The host's setup command, which runs before the first task of each command job.
    pub host_setup: Option<String>,
    /// Files that the agent may request.
    pub offered_files: OfferedFiles,
    pub shared_uploads: SharedUploads,
    pub upload_turn: UploadTurn,
    pub system: Arc<dyn System>,
    pub clock: DriverClock,
    pub event_tx: mpsc::Sender<HostEvent>,
    pub command_rx: mpsc::UnboundedReceiver<Vec<WorkerCommand>>,
    /// Number of result bytes already stored for each attempt that an earlier manager started. `None` marks an
    /// unrecoverable result: the agent has discarded bytes that were never stored.
    pub stored_result_bytes: BTreeMap<AttemptId, Option<u64>>,
    /// Commands to process, including those that arrived while disconnected.
    pub pending_commands: VecDeque<WorkerCommand>,
    pub unreported_traffic: HostTraffic,
    pub reported_round_trip: Duration,
    /// The connection is lost if nothing is received for this long. Both sides send heartbeats more often than this.
    pub idle_timeout: Duration,
    pub ack_gate: AckGate,
    pub throttle: ReadThrottle,
    /// Becomes true when Titan is exiting.
    pub stop_rx: watch::Receiver<bool>,
}

impl Drop for AgentConnection {
    fn drop(&mut self) {
        // After a handover, the next manager has its own copy.
        if !*self.ack_gate.is_paused.borrow() {
            self.result_writer.keep_partial_results();
        }
    }
}

impl AgentConnection {
    /// Exchanges messages with the agent until one side ends the connection.
    pub(crate) async fn run(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> DisconnectReason {
        let (Ok(reason) | Err(reason)) = self.run_loop(reader, writer).await;
        self.end_upload_turn();
        reason
    }

    /// Implements [`AgentConnection::run`]. The `Result` exists only so that the body can use `?`.
    async fn run_loop(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<DisconnectReason, DisconnectReason> {
        let mut write_buffer: Vec<u8> = Vec::new();
        let mut write_offset = 0;
        // The journal position that must be committed before `write_buffer` is sent.
        let mut ack_position = 0;
        // Number of bytes read since the ack gate was last open.
        let mut gated_read_bytes = 0;
        let mut is_stopping = false;
        let mut has_requested_exit = false;
        let mut is_command_channel_open = true;
        let mut liveness_reported_at = self.now();
        // Count idle ticks instead of measuring elapsed time, so that suspending this machine does not cause a timeout.
        let mut idle_ticks = 0;
        let mut idle_checks = interval(IDLE_CHECK_INTERVAL);
        idle_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut turn_changes = self.shared_uploads.subscribe();
        self.process_received(&mut liveness_reported_at).await?;
        loop {
            while let Some(command) = self.pending_commands.pop_front() {
                self.on_command(command).await?;
            }
            self.update_upload_turn();
            if write_offset == write_buffer.len() {
                write_buffer = self.next_write().await;
                write_offset = 0;
                ack_position = self.result_writer.journal_position();
                let session = &self.worker_session.session;
                let has_nothing_more_to_send =
                    session.has_sent_goodbye() || (has_requested_exit && session.is_control_flushed());
                if write_buffer.is_empty() && has_nothing_more_to_send {
                    return Ok(DisconnectReason::Shutdown);
                }
            }
            let session_deadline = self.clock.to_instant(self.worker_session.session.next_deadline());
            let has_send_capacity = self.has_send_capacity();
            if self.ack_gate.is_open(ack_position) {
                gated_read_bytes = 0;
            }
            let write = async {
                self.ack_gate.wait_until_open(ack_position).await;
                writer.write(&write_buffer[write_offset..]).await
            };
            let read = async {
                self.throttle.wait_until_ready().await;
                // A few compressed bytes can hold much output, which must not bypass the throttle.
                if self.has_undecoded_frames {
                    Ok(0)
                } else {
                    transferred_byte_count(reader.read_buf(self.decoder.read_buffer(READ_BUFFER_BYTES)).await)
                }
            };
            let wakeup = tokio::select! {
                result = write, if write_offset < write_buffer.len() => {
                    transferred_byte_count(result).map_or_else(ConnectionWakeup::WriteFailed, ConnectionWakeup::Wrote)
                }
                result = read, if gated_read_bytes < MAX_GATED_READ_BYTES => ConnectionWakeup::Read(result?),
                commands = self.command_rx.recv(), if is_command_channel_open => ConnectionWakeup::Commands(commands),
                chunks = self.offered_files.next_chunks(&*self.system, has_send_capacity) => {
                    ConnectionWakeup::ChunksReady(chunks)
                }
                _ = self.stop_rx.wait_for(|stop| *stop), if !is_stopping => ConnectionWakeup::Stop,
                _ = turn_changes.changed(), if self.upload_turn == UploadTurn::Waiting => {
                    ConnectionWakeup::SessionDeadline
                }
                _ = idle_checks.tick() => ConnectionWakeup::IdleCheck,
                // No frames can be added while a write is in progress, so the session's deadline is ignored until the
                // write finishes.
                () = sleep_until(session_deadline), if write_offset == write_buffer.len() => {
                    ConnectionWakeup::SessionDeadline
                }
            };
            match wakeup {
                ConnectionWakeup::Wrote(length) => {
                    write_offset += length;
                    self.unreported_traffic.sent_bytes += length as u64;
                    if write_offset == write_buffer.len()
                        && let Err(error) = writer.flush().await
                    {
                        return self
                            .read_after_write_failure(reader, &mut liveness_reported_at)
                            .await
                            .and(Err(connection_lost(error)));
                    }
                }
                ConnectionWakeup::WriteFailed(reason) => {
                    return self.read_after_write_failure(reader, &mut liveness_reported_at).await.and(Err(reason));
                }
                ConnectionWakeup::Read(length) => {
                    idle_ticks = 0;
                    gated_read_bytes += length;
                    self.unreported_traffic.received_bytes += length as u64;
                    self.process_received(&mut liveness_reported_at).await?;
                }
                // Reading is suspended, so the silence is not the agent's fault.
                ConnectionWakeup::IdleCheck if gated_read_bytes >= MAX_GATED_READ_BYTES => {}
                ConnectionWakeup::IdleCheck => {
                    idle_ticks += 1;
                    if IDLE_CHECK_INTERVAL * idle_ticks > self.idle_timeout {
                        return Err(DisconnectReason::Lost(format!(
                            "no heartbeat for {}",
                            human_duration(self.idle_timeout)
                        )));
                    }
                }
                // Queue all of the commands first, so that their messages are sent in one write.
                ConnectionWakeup::Commands(Some(commands)) => self.pending_commands.extend(commands),
                // A finished driver drops the command channel of an agent that joins late. That agent must still
                // receive the goodbye message.
                ConnectionWakeup::Commands(None) if *self.stop_rx.borrow() => is_command_channel_open = false,
                ConnectionWakeup::Commands(None) => return Ok(DisconnectReason::ClosedByManager),
                ConnectionWakeup::ChunksReady(chunks) => {
                    for (stream, chunk) in chunks {
                        self.send_chunk(stream, chunk);
                    }
                }
                ConnectionWakeup::Stop => {
                    is_stopping = true;
                    has_requested_exit = self.close_session();
                }
                ConnectionWakeup::SessionDeadline => {}
            }
        }
    }

    /// Queues the last message of the session. If outcomes are outstanding, it makes the agent store them for the next
    /// manager, and this returns true. Otherwise it is the goodbye message.
    fn close_session(&mut self) -> bool {
        while let Ok(commands) = self.command_rx.try_recv() {
            for command in commands {
                if let WorkerCommand::Send(message @ ToAgent::Acknowledge { .. }) = command {
                    self.send(message);
                }
            }
        }
        let has_outstanding_outcomes = self.worker_session.has_attempts();
        if has_outstanding_outcomes {
            self.send(ToAgent::Exit);
        } else {
            self.worker_session.session.send_goodbye();
        }
        has_outstanding_outcomes
    }

    async fn on_command(&mut self, command: WorkerCommand) -> Result<(), DisconnectReason> {
        match command {
            // The agent keeps triggering new messages without reading them.
            WorkerCommand::Send(_) | WorkerCommand::Start(_)
                if self.worker_session.session.backlog_frame_count() > MAX_QUEUED_MESSAGES =>
            {
                return Err(protocol_violation(format!(
                    "the agent is not reading messages ({MAX_QUEUED_MESSAGES} queued)"
                )));
            }
            WorkerCommand::Send(message) => self.send(message),
            WorkerCommand::Start(start) => self.send_start(*start).await,
            WorkerCommand::Adopt { attempt, task, output_check } => self.adopt(attempt, task, output_check).await,
            WorkerCommand::CloseSession => return Err(DisconnectReason::ClosedByManager),
        }
        Ok(())
    }

    /// Queues commands while disconnected. Returns when the manager closes the session.
    pub(crate) async fn wait_for_close(&mut self) {
        while let Some(commands) = self.command_rx.recv().await {
            for command in commands {
                match command {
                    WorkerCommand::CloseSession => return,
                    command => self.pending_commands.push_back(command),
                }
            }
        }
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Queues a message for the agent, after updating the connection state that depends on the message.
    fn send(&mut self, mut message: ToAgent) {
        match &mut message {
            ToAgent::Acknowledge { attempt } => self.offered_files.withdraw(*attempt),
            ToAgent::SetSlots { slots } => self.result_writer.raise_limit_for_slots(*slots),
            ToAgent::DefineJob { payload, .. } => prepend_host_setup(payload, self.host_setup.as_deref()),
            _ => {}
        }
        let result = self.worker_session.send(&message, &mut self.result_writer);
        result.expect("job sizes were validated before the batch started");
    }

    /// Fails an attempt on behalf of the agent.
    async fn emit_failed(&self, attempt: AttemptId, reason: String) {
        let message = ToManager::Finished { attempt, outcome: AttemptOutcome::failed(reason), process: None };
        self.emit(HostEvent::Messages {
            worker: self.worker,
            messages: vec![message],
            traffic: HostTraffic::default(),
        })
        .await;
    }

    async fn emit(&self, event: HostEvent) {
        // Sending fails only after the driver has exited, and then `stop_rx` is set too.
        let _ = self.event_tx.send(event).await;
    }
}

/// Prepends the host's setup command to the job's setup command. Does nothing for a kernel job.
fn prepend_host_setup(payload: &mut JobPayload, host_setup: Option<&str>) {
    if let (JobPayload::Command(job), Some(host_setup)) = (payload, host_setup) {
        let job_setup = job.setup.take().map_or_else(Vec::new, |job_setup| job_setup.0);
        job.setup = Some(Secret([host_setup.as_bytes(), SETUP_STATUS_CHECK, &job_setup].concat()));
    }
}

/// Returns true if the job still fits in one message after the host's setup command is added.
pub(crate) fn fits_in_message(payload: &JobPayload, host_setup: Option<&str>) -> bool {
    let mut payload = payload.clone();
    prepend_host_setup(&mut payload, host_setup);
    codec::encode(&ToAgent::DefineJob { job: JobId(0), payload }).is_ok()
}

/// Returns the number of bytes that a read or write has transferred. Zero bytes is an error, because it means that the
/// connection was closed.
fn transferred_byte_count(result: io::Result<usize>) -> Result<usize, DisconnectReason> {
    match result {
        Ok(0) => Err(DisconnectReason::Lost("connection closed".to_owned())),
        Ok(length) => Ok(length),
        Err(error) => Err(connection_lost(error)),
    }
}

fn connection_lost(error: impl std::fmt::Display) -> DisconnectReason {
    DisconnectReason::Lost(format!("connection lost: {error}"))
}

fn protocol_violation(error: impl std::fmt::Display) -> DisconnectReason {
    DisconnectReason::SessionFailed(format!("protocol violation: {error}"))
}

/// Treats corrupt data as a lost connection, so that the data is retransmitted after reconnecting.
fn corrupt_data(error: impl std::fmt::Display) -> DisconnectReason {
    DisconnectReason::Lost(format!("received corrupt data: {error}"))
}

impl DisconnectReason {
    /// Returns a message for the user, which is empty if Titan itself is shutting down.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Lost(reason) | Self::SessionFailed(reason) => reason.clone(),
            Self::AgentDrained => "the agent received a termination signal".to_owned(),
            Self::ClosedByManager => "heartbeat timed out".to_owned(),
            Self::Shutdown => String::new(),
        }
    }
}

#[cfg(test)]
mod tests;
