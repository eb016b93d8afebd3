//! Decodes the frames from an agent. Stores their results, and forwards their messages to the driver.

use std::mem::take;
use std::time::Duration;

use titan_manager::worker_session::FrameContent;
use titan_proto::frame::WireItem;
use titan_proto::message::ToManager;
use titan_proto::time::Timestamp;
use titan_system::run_blocking;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

use super::{AgentConnection, DisconnectReason, READ_BUFFER_BYTES, connection_lost, corrupt_data, protocol_violation};
use crate::driver::messages::HostEvent;

/// Minimum interval between [`HostEvent::Heartbeat`] events, which notify the driver that the agent is alive while its
/// frames carry no messages.
const LIVENESS_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to keep reading after a write has failed.
const READ_AFTER_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);
/// The round-trip time is reported in whole steps of this size, so a nearby host causes no event.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(50);
/// A longer time is a stall rather than a distance.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
/// Maximum number of messages in one event, which bounds the size of the driver's queue.
const MAX_MESSAGES_PER_EVENT: usize = 64;

impl AgentConnection {
    /// Reads the rest of the stream after a write has failed.
    ///
    /// A dead agent cannot retransmit its last messages. Without them, a completed task would run again, and a crash
    /// would not count against the task that caused it.
    pub(super) async fn read_after_write_failure(
        &mut self,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        liveness_reported_at: &mut Timestamp,
    ) -> Result<(), DisconnectReason> {
        let deadline = Instant::now() + READ_AFTER_FAILURE_TIMEOUT;
        while Instant::now() < deadline {
            if !self.has_undecoded_frames {
                let read = reader.read_buf(self.decoder.read_buffer(READ_BUFFER_BYTES));
                let Ok(Ok(length @ 1..)) = timeout_at(deadline, read).await else { break };
                self.unreported_traffic.received_bytes += length as u64;
            }
            self.process_received(liveness_reported_at).await?;
        }
        Ok(())
    }

    /// Handles all complete frames in the read buffer, and forwards their messages to the driver.
    pub(super) async fn process_received(
        &mut self,
        liveness_reported_at: &mut Timestamp,
    ) -> Result<(), DisconnectReason> {
        let mut messages = Vec::new();
        let mut frame_count = 0;
        let result = self.decode_frames(&mut messages, &mut frame_count, liveness_reported_at).await;
        self.emit_messages(&mut messages).await;
        result?;
        self.report_round_trip().await;
        // Only complete frames prove that the agent is alive.
        if frame_count > 0 && self.now().since(*liveness_reported_at) >= LIVENESS_REPORT_INTERVAL {
            *liveness_reported_at = self.now();
            let traffic = take(&mut self.unreported_traffic);
            self.emit(HostEvent::Heartbeat { worker: self.worker, traffic }).await;
        }
        Ok(())
    }

    async fn report_round_trip(&mut self) {
        let measured = self.worker_session.session.min_round_trip().unwrap_or_default().min(MAX_ROUND_TRIP);
        let round_trip = ROUND_TRIP_STEP * measured.div_duration_f64(ROUND_TRIP_STEP) as u32;
        if round_trip != self.reported_round_trip {
            self.reported_round_trip = round_trip;
            self.emit(HostEvent::RoundTripMeasured { worker: self.worker, round_trip }).await;
        }
    }

    /// Decodes all complete frames, and collects the messages for the driver in `messages`.
    async fn decode_frames(
        &mut self,
        messages: &mut Vec<ToManager>,
        frame_count: &mut u32,
        liveness_reported_at: &mut Timestamp,
    ) -> Result<(), DisconnectReason> {
        let mut decoded_bytes = 0;
        let max_decoded_bytes = self.throttle.max_step_bytes();
        while decoded_bytes < max_decoded_bytes
            && let Some(item) = self.next_item().await?
        {
            *frame_count += 1;
            let WireItem::Frame(frame) = item else {
                return Err(DisconnectReason::SessionFailed("the agent closed the session".to_owned()));
            };
            decoded_bytes += frame.payload.len();
            let content = self
                .worker_session
                .on_frame(self.clock.now(), frame, &mut self.result_writer)
                .map_err(protocol_violation)?;
            if let Some((attempt, error)) = self.result_writer.take_storage_error() {
                // `StoreFailed` may stop the batch, so forward the preceding messages first.
                self.emit_messages(messages).await;
                self.emit(HostEvent::StoreFailed { attempt, error }).await;
            }
            match content {
                FrameContent::Message(ToManager::RequestBlob(request)) => {
                    self.offered_files.queue_request(request).map_err(protocol_violation)?;
                }
                FrameContent::Message(ToManager::Transfers(report)) => {
                    let repeated_input_bytes = self.offered_files.repeated_bytes;
                    self.emit(HostEvent::Transfers { worker: self.worker, report, repeated_input_bytes }).await;
                }
                FrameContent::Message(ToManager::Drained) => return Err(DisconnectReason::AgentDrained),
                FrameContent::Message(message) => {
                    match message {
                        ToManager::Recalled { attempt } => self.offered_files.withdraw(attempt),
                        // The host has work, so the hosts that are still waiting for inputs go first.
                        ToManager::Started { .. } => self.end_upload_turn(),
                        _ => {}
                    }
                    messages.push(message);
                    *liveness_reported_at = self.now();
                    if messages.len() >= MAX_MESSAGES_PER_EVENT {
                        self.emit_messages(messages).await;
                    }
                }
                FrameContent::NoMessage => {}
            }
        }
        self.has_undecoded_frames = decoded_bytes >= max_decoded_bytes;
        self.throttle.on_decoded(decoded_bytes);
        Ok(())
    }

    /// Decodes the next frame or Goodbye that has been received. Decompresses outside the event loop.
    pub(super) async fn next_item(&mut self) -> Result<Option<WireItem>, DisconnectReason> {
        if self.decoder.needs_inflating() {
            let mut decoder = take(&mut self.decoder);
            let inflated = run_blocking(&*self.system, move || decoder.inflate().map(|()| decoder));
            self.decoder = inflated.await.map_err(connection_lost)?.map_err(corrupt_data)?;
        }
        self.decoder.next_item().map_err(corrupt_data)
    }

    /// Forwards the collected messages to the driver. Flushes results first, because the driver may acknowledge them.
    async fn emit_messages(&mut self, messages: &mut Vec<ToManager>) {
        self.result_writer.flush();
        if !messages.is_empty() {
            let messages = take(messages);
            let traffic = take(&mut self.unreported_traffic);
            self.emit(HostEvent::Messages { worker: self.worker, messages, traffic }).await;
        }
    }
}
