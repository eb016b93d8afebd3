//! Moves frames between the current connection and the session, the reliable message channel that outlives connections.

use titan_proto::codec;
use titan_proto::frame::WireItem;
use titan_proto::session::IncomingPayload;
use titan_proto::time::Timestamp;

use super::executors::COMMAND_BATCHING_DELAY;
use super::{AgentServer, ServerEvent};
use crate::core::{AgentEvent, AgentExitReason};
use crate::files::FetchCommand;
use crate::serve::connection::{
    ConnectionPhase, ConnectionStreams, ManagerConnection, ManagerConnectionEvent, ManagerConnectionId, PendingWrite,
};
use crate::serve::error::ServeError;

/// Writes are no longer delayed for batching once this much task output is unacknowledged.
const MAX_BATCHED_BYTES: u64 = 16 << 10;

impl AgentServer {
    /// Opens a connection, replacing the current one.
    ///
    /// Any further input from the old connection is ignored. The agent's handshake message reports the last frame
    /// received, so that the manager can resend the rest.
    pub(super) fn open_connection(&mut self, streams: ConnectionStreams) -> Result<(), ServeError> {
        let id = ManagerConnectionId(self.next_connection_id);
        self.next_connection_id += 1;
        let sender = self.event_sender.clone();
        let notify = move |event| sender.send(ServerEvent::Connection(id, event));
        self.connection = Some(ManagerConnection::open(id, streams, self.build_hello().encode(), notify)?);
        Ok(())
    }

    pub(super) fn on_connection_event(
        &mut self,
        id: ManagerConnectionId,
        event: ManagerConnectionEvent,
    ) -> Result<(), ServeError> {
        // Ignore events from a connection that has been replaced.
        let Some(connection) = self.connection.as_mut().filter(|connection| connection.id == id) else { return Ok(()) };
        match event {
            ManagerConnectionEvent::Handshake(Ok(message)) => self.on_handshake(*message),
            ManagerConnectionEvent::Handshake(Err(error)) => self.reject_connection(error.into()),
            ManagerConnectionEvent::Received(items) => self.on_received(items),
            // Close a corrupted connection instead of exiting, because the manager can reconnect.
            ManagerConnectionEvent::Corrupt(_) if self.socket.is_some() => self.close_connection(),
            ManagerConnectionEvent::Corrupt(error) => Err(error.into()),
            ManagerConnectionEvent::Compressed(length) => {
                self.session.on_compressed(self.now(), length);
                Ok(())
            }
            ManagerConnectionEvent::WriteFinished => {
                connection.is_writing = false;
                self.start_queue.on_write_finished();
                Ok(())
            }
            ManagerConnectionEvent::Closed => self.close_connection(),
        }
    }

    /// Closes the connection. The agent exits unless it has a session that a new connection could resume.
    fn close_connection(&mut self) -> Result<(), ServeError> {
        self.connection = None;
        if !self.accepts_reconnects() || self.manager_session.is_none() {
            self.exit_reason = Some(AgentExitReason::ConnectionClosed);
            return Ok(());
        }
        self.drive_agent(AgentEvent::ConnectionClosed)
    }

    fn on_received(&mut self, items: Vec<WireItem>) -> Result<(), ServeError> {
        for item in items {
            if !matches!(self.connection, Some(ManagerConnection { phase: ConnectionPhase::Established, .. })) {
                break;
            }
            let event = match item {
                WireItem::Goodbye => AgentEvent::Goodbye,
                WireItem::Frame(frame) => match self.session.on_frame(self.now(), frame)? {
                    IncomingPayload::Control(bytes) => AgentEvent::Message(codec::decode(&bytes)?),
                    // Bulk data is the content of input files, which a separate thread writes to disk.
                    IncomingPayload::Bulk { stream: stream_id, data } => {
                        self.send_to_fetcher(FetchCommand::ChunkData { stream_id, data });
                        continue;
                    }
                    IncomingPayload::Empty => continue,
                },
            };
            self.drive_agent(event)?;
        }
        self.update_lease()
    }

    /// Renews the lease up to the last frame that the manager has acknowledged.
    pub(super) fn update_lease(&mut self) -> Result<(), ServeError> {
        let (renewed_at, _) = self.agent.lease();
        if let Some(sent_at) = self.session.last_acked_send_time().filter(|sent_at| *sent_at > renewed_at) {
            self.drive_agent(AgentEvent::LeaseRenewed { at: sent_at })?;
        }
        // Report a changed lease duration to the agent's parent process immediately. A mere renewal can wait for the
        // next periodic report.
        let (_, lease_duration) = self.agent.lease();
        let (_, reported_duration) = self.reported_lease;
        if lease_duration != reported_duration {
            self.report_lease();
        }
        self.update_start_deadline();
        Ok(())
    }

    /// Writes the session's pending frames, and returns the time at which to call this again.
    ///
    /// Returns `None` if there is no established connection, or if a write is in progress, including one that this call
    /// started. In that case, nothing can be sent until the next connection event, not even a heartbeat.
    pub(super) fn transmit(&mut self) -> Option<Timestamp> {
        self.streams.replay(&mut self.session);
        // Output that is held until a new manager adopts its attempt also counts as unacknowledged.
        self.output_budget.set_unacked_bytes(self.session.unacked_bulk_bytes() + self.streams.held_bytes());
        if !matches!(
            &self.connection,
            Some(ManagerConnection { phase: ConnectionPhase::Established, is_writing: false, .. })
        ) {
            return None;
        }
        let now = self.now();
        if now < self.delay_writes_until && self.can_delay_writes() {
            return Some(self.delay_writes_until);
        }
        let bytes = self.session.poll_transmit(now);
        let (Some(bytes), Some(connection)) = (bytes, &mut self.connection) else {
            return Some(self.session.next_deadline());
        };
        let should_compress = self.session.poll_compression(now);
        connection.write(if should_compress { PendingWrite::Compressible(bytes) } else { PendingWrite::Plain(bytes) });
        // If no control message remains queued, this write includes the `Started` messages of all waiting attempts.
        if self.session.is_control_flushed() {
            self.start_queue.on_write_started();
        }
        self.delay_writes_until = now + COMMAND_BATCHING_DELAY;
        None
    }

    /// Returns true if outgoing messages can be delayed without leaving a slot idle.
    fn can_delay_writes(&self) -> bool {
        let has_little_output = self.session.unacked_bulk_bytes() < MAX_BATCHED_BYTES;
        !self.start_queue.has_unannounced() && self.agent.has_deep_queue() && has_little_output
    }
}
