//! Reliable, ordered delivery between a manager and an agent, across reconnects.
//!
//! Each side runs a [`Session`], which numbers outgoing frames, acknowledges incoming ones, and retransmits
//! unacknowledged frames on a new connection. It performs no I/O: the caller passes in the time and the received
//! frames, and writes out the returned bytes.
//!
//! Every frame is delivered exactly once. Within a connection, a missing or duplicate frame is an error that closes the
//! connection.
//!
//! A *control* frame carries one message. A *bulk* frame carries a chunk of a numbered data stream, such as a task's
//! output. Control frames take priority over bulk frames. Bulk frames are small, and the [`Pacer`] decides when they
//! are sent.
//!
//! The caller may [compress](frame::compress) each write for which [`Session::poll_compression`] returns true.
//!
//! A heartbeat is an empty control frame. It is acknowledged like any other frame, so the sender learns when the peer
//! was last alive.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Buf, Bytes};

use crate::compression::CompressionPolicy;
use crate::frame::{self, Frame, FrameKind};
use crate::handshake::GOODBYE;
use crate::pacer::{Pacer, SendPermission};
use crate::time::Timestamp;

/// Maximum data length of a bulk frame. One frame takes 16 ms at 1 MB/s, so it does not delay control frames for long.
pub const MAX_BULK_FRAME_BYTES: usize = 16 << 10;
/// Once the output of one [`Session::poll_transmit`] call reaches this size, further frames wait for the next call.
const TARGET_WRITE_BYTES: usize = 64 << 10;
/// Length of the stream ID that precedes the data in a bulk frame.
const STREAM_ID_BYTES: usize = 8;

/// One side of a session.
#[derive(Debug)]
pub struct Session {
    next_sequence: u64,
    /// Sequence number of the last frame received from the peer.
    last_received: u64,
    control_queue: VecDeque<Vec<u8>>,
    bulk_queue: VecDeque<QueuedBulk>,
    /// Frames that the peer has not acknowledged, in order, with the time of their first transmission. Their sequence
    /// numbers are contiguous and end just before `next_sequence`.
    unacked_frames: VecDeque<(OutgoingPayload, Timestamp)>,
    /// When the most recently acknowledged frame was first sent.
    last_acked_send_time: Option<Timestamp>,
    min_round_trip: Option<Duration>,
    /// Bulk bytes that are queued or sent, but not yet acknowledged.
    unacked_bulk_bytes: u64,
    /// Bulk bytes that have not been sent yet.
    queued_bulk_bytes: u64,
    /// Bulk bytes that the peer has acknowledged since they were last taken.
    delivered_bulk_bytes: u64,
    /// The same bytes as they crossed the link, counted separately.
    delivered_link_bytes: u64,
    is_bulk_paused: bool,
    /// `None` unless compression is enabled.
    compression: Option<CompressionPolicy>,
    /// The first sequence number and the length of the last write.
    last_write: (u64, usize),
    /// Number of frames at the front of `unacked_frames` that were sent on the current connection. This is also the
    /// index of the next frame to retransmit.
    in_flight_frame_count: usize,
    pacer: Pacer,
    /// The pacer's last answer in the latest call to [`Session::poll_transmit`].
    send_permission: SendPermission,
    heartbeat_interval: Duration,
    /// When the last heartbeat was sent. Any new control or bulk frame also counts as a heartbeat.
    last_heartbeat_at: Timestamp,
    /// Whether a received frame has yet to be acknowledged.
    is_ack_pending: bool,
    /// When the last bulk frame arrived, until that has been reported to the peer's pacer.
    unreported_bulk_arrival: Option<Timestamp>,
    goodbye_state: GoodbyeState,
}

/// Progress in sending the Goodbye, the message that closes the session.
#[derive(Debug, PartialEq, Eq)]
enum GoodbyeState {
    NotRequested,
    Queued,
    Sent,
}

/// Bulk data that is waiting to be sent.
#[derive(Debug)]
struct QueuedBulk {
    stream: u64,
    /// The data that has not been sent yet. This is not a copy: it shares its allocation with the caller, which may
    /// keep the data until the peer has processed it.
    data: Bytes,
    /// A control message to send right after the last byte of `data`.
    trailer: Option<Vec<u8>>,
}

/// The payload of an outgoing frame.
#[derive(Debug)]
enum OutgoingPayload {
    Control(Vec<u8>),
    Bulk { stream: u64, data: Bytes },
}

/// The payload of a received frame.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum IncomingPayload {
    /// An encoded message.
    Control(Bytes),
    /// The next chunk of a stream.
    Bulk { stream: u64, data: Bytes },
    /// No data: the frame is a heartbeat or a standalone acknowledgment.
    Empty,
}

/// A protocol violation that closes the connection. Frames that were exchanged earlier remain valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum SessionError {
    /// A frame was lost or duplicated within a connection.
    #[error("frame out of order: expected {expected}, received {received}")]
    OutOfOrder { expected: u64, received: u64 },
    /// The peer acknowledged a frame that was never sent.
    #[error("the peer acknowledged frame {acked}, but only {last_sent} frames were sent")]
    AckTooHigh { acked: u64, last_sent: u64 },
    /// On reconnecting, the peer reported fewer frames than it had already acknowledged.
    #[error("the peer reports that it received {peer_last_received} frames, but it has already acknowledged more")]
    AckRegressed { peer_last_received: u64 },
    /// A bulk frame is too short to contain a stream ID.
    #[error("a bulk frame of {payload_len} bytes has no stream ID")]
    MissingStreamId { payload_len: usize },
}

impl Session {
    /// Creates a session on a newly established connection.
    pub fn new(now: Timestamp, heartbeat_interval: Duration) -> Self {
        Self {
            next_sequence: 1,
            last_received: 0,
            control_queue: VecDeque::new(),
            bulk_queue: VecDeque::new(),
            unacked_frames: VecDeque::new(),
            last_acked_send_time: None,
            min_round_trip: None,
            unacked_bulk_bytes: 0,
            queued_bulk_bytes: 0,
            delivered_bulk_bytes: 0,
            delivered_link_bytes: 0,
            is_bulk_paused: false,
            compression: None,
            last_write: (0, 0),
            in_flight_frame_count: 0,
            pacer: Pacer::new(now),
            send_permission: SendPermission::Granted,
            heartbeat_interval,
            last_heartbeat_at: now,
            is_ack_pending: false,
            unreported_bulk_arrival: None,
            goodbye_state: GoodbyeState::NotRequested,
        }
    }

    /// Sets how long this side may stay silent before it sends a heartbeat.
    pub fn set_heartbeat_interval(&mut self, heartbeat_interval: Duration) {
        self.heartbeat_interval = heartbeat_interval;
    }

    /// Allows compressed frames.
    pub fn enable_compression(&mut self) {
        self.compression.get_or_insert_default();
    }

    /// Returns true if the bytes that [`Session::poll_transmit`] has just returned should be compressed. The caller
    /// must then call [`Session::on_compressed`] before it polls again. Each call counts toward the delay
    /// between attempts to compress.
    pub fn poll_compression(&mut self, now: Timestamp) -> bool {
        let (_, write_bytes) = self.last_write;
        let link_bytes_per_s = self.pacer.bytes_per_s();
        let Some(policy) = &mut self.compression else { return false };
        policy.poll_attempt(now, write_bytes, self.queued_bulk_bytes, link_bytes_per_s)
    }

    /// Records the length of the last write after compression.
    pub fn on_compressed(&mut self, now: Timestamp, compressed_bytes: usize) {
        self.start_wait(now, compressed_bytes);
        let (first_sequence, write_bytes) = self.last_write;
        if let Some(policy) = &mut self.compression {
            policy.on_attempt(compressed_bytes < write_bytes);
            self.pacer.on_compressed(first_sequence, write_bytes, compressed_bytes);
        }
    }

    /// Holds back or releases the bulk data that has not been sent yet.
    pub fn pause_bulk(&mut self, is_paused: bool) {
        self.is_bulk_paused = is_paused;
    }

    /// Queues a control message.
    pub fn send(&mut self, message: Vec<u8>) {
        self.control_queue.push_back(message);
    }

    /// Queues the final chunk of a stream, followed by the control message `trailer`.
    pub fn send_final_chunk(&mut self, stream: u64, data: Bytes, trailer: Vec<u8>) {
        self.queue_bulk(QueuedBulk { stream, data, trailer: Some(trailer) });
    }

    /// Queues a chunk of a stream. Finish the stream with [`Session::send_final_chunk`], whose data may be empty.
    pub fn send_chunk(&mut self, stream: u64, data: Bytes) {
        self.queue_bulk(QueuedBulk { stream, data, trailer: None });
    }

    fn queue_bulk(&mut self, bulk: QueuedBulk) {
        self.unacked_bulk_bytes += bulk.data.len() as u64;
        self.queued_bulk_bytes += bulk.data.len() as u64;
        self.bulk_queue.push_back(bulk);
    }

    /// Queues a Goodbye. It is sent ahead of all queued frames, and nothing is sent after it.
    pub fn send_goodbye(&mut self) {
        if self.goodbye_state == GoodbyeState::NotRequested {
            self.goodbye_state = GoodbyeState::Queued;
        }
    }

    /// Returns true once [`Session::poll_transmit`] has returned the Goodbye.
    pub fn has_sent_goodbye(&self) -> bool {
        self.goodbye_state == GoodbyeState::Sent
    }

    /// Processes a frame that was received on the current connection.
    ///
    /// # Errors
    /// Fails if the frame violates the protocol. The caller must then close the connection.
    pub fn on_frame(&mut self, now: Timestamp, frame: Frame) -> Result<IncomingPayload, SessionError> {
        if frame.kind == FrameKind::Ack {
            let bulk_arrival = frame.payload.first_chunk().copied().map(u64::from_le_bytes).map(Timestamp::from_micros);
            self.on_acknowledged(now, frame.ack_sequence, bulk_arrival)?;
            return Ok(IncomingPayload::Empty);
        }
        self.on_acknowledged(now, frame.ack_sequence, None)?;
        let expected = self.last_received + 1;
        if frame.sequence != expected {
            return Err(SessionError::OutOfOrder { expected, received: frame.sequence });
        }
        let incoming = parse_payload(frame)?;
        self.last_received = expected;
        self.is_ack_pending = true;
        if let IncomingPayload::Bulk { .. } = incoming {
            self.unreported_bulk_arrival = Some(now);
        }
        Ok(incoming)
    }

    fn on_acknowledged(
        &mut self,
        now: Timestamp,
        sequence: u64,
        bulk_arrival: Option<Timestamp>,
    ) -> Result<(), SessionError> {
        let last_acked = self.last_acked();
        let last_sent = last_acked + self.in_flight_frame_count as u64;
        if sequence > last_sent {
            return Err(SessionError::AckTooHigh { acked: sequence, last_sent });
        }
        let newly_acked_count = sequence.saturating_sub(last_acked) as usize;
        self.in_flight_frame_count -= newly_acked_count;
        for (payload, sent_at) in self.unacked_frames.drain(..newly_acked_count) {
            self.last_acked_send_time = Some(sent_at);
            self.min_round_trip = Some(now.since(sent_at).min(self.min_round_trip.unwrap_or(Duration::MAX)));
            if let OutgoingPayload::Bulk { data, .. } = payload {
                self.unacked_bulk_bytes -= data.len() as u64;
                self.delivered_bulk_bytes += data.len() as u64;
            }
        }
        // Without an arrival time, the pacer sees the delay of both directions.
        let link_bytes = self.pacer.on_acknowledged(now, sequence, bulk_arrival.unwrap_or(now));
        self.delivered_link_bytes += link_bytes;
        if let (Some(policy), 1..) = (&mut self.compression, link_bytes) {
            policy.on_delivered(now, link_bytes, self.pacer.last_queue_delay());
        }
        Ok(())
    }

    /// Returns the last sequence number that the peer has acknowledged.
    fn last_acked(&self) -> u64 {
        self.next_sequence - 1 - self.unacked_frames.len() as u64
    }

    /// Resumes the session on a new connection.
    ///
    /// Frames that the peer has not received are retransmitted in order, before any new ones.
    ///
    /// # Errors
    /// Fails if the peer reports fewer frames than it has acknowledged, or more than were sent.
    pub fn resume(&mut self, now: Timestamp, peer_last_received: u64) -> Result<(), SessionError> {
        // The peer may have received any of the unacknowledged frames, so count them all as sent while applying its
        // acknowledgment. Afterward, the remaining ones need retransmission.
        self.in_flight_frame_count = self.unacked_frames.len();
        if peer_last_received < self.last_acked() {
            return Err(SessionError::AckRegressed { peer_last_received });
        }
        self.on_acknowledged(now, peer_last_received, None)?;
        self.in_flight_frame_count = 0;
        self.pacer = Pacer::new(now);
        self.min_round_trip = None;
        self.is_ack_pending = false;
        self.unreported_bulk_arrival = None;
        Ok(())
    }

    /// Returns the next bytes to write, or `None` if nothing can be sent right now.
    ///
    /// Call this again after each write, after each received frame, and at [`Session::next_deadline`].
    pub fn poll_transmit(&mut self, now: Timestamp) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match self.goodbye_state {
            GoodbyeState::Sent => return None,
            GoodbyeState::Queued => {
                self.goodbye_state = GoodbyeState::Sent;
                return Some(GOODBYE.to_vec());
            }
            GoodbyeState::NotRequested => {}
        }
        if let Some(policy) = &mut self.compression {
            policy.end_wait(now);
        }
        self.send_permission = SendPermission::Granted;
        let is_heartbeat_due = self.heartbeat_deadline() <= now;
        let first_sequence = self.last_acked() + 1 + self.in_flight_frame_count as u64;
        if let Some(bulk_arrival) = self.unreported_bulk_arrival.take() {
            // This comes first, because every other frame acknowledges the same data without the time.
            let payload = bulk_arrival.as_micros().to_le_bytes();
            frame::write_frame(FrameKind::Ack, 0, self.last_received, &[&payload], &mut out);
        }
        let ack_bytes = out.len();
        self.retransmit(now, &mut out);
        self.transmit_control(now, &mut out);
        self.transmit_bulk(now, &mut out);
        self.transmit_control(now, &mut out);
        if out.len() == ack_bytes && is_heartbeat_due && self.in_flight_frame_count == self.unacked_frames.len() {
            self.transmit(OutgoingPayload::Control(Vec::new()), now, &mut out);
        }
        if out.is_empty() && (self.is_ack_pending || is_heartbeat_due) {
            frame::write_frame(FrameKind::Ack, 0, self.last_received, &[], &mut out);
        }
        if self.queued_bulk_bytes == 0 || self.is_bulk_paused {
            self.pacer.on_underused();
        }
        self.start_wait(now, out.len());
        if out.is_empty() {
            return None;
        }
        self.is_ack_pending = false;
        if is_heartbeat_due {
            self.last_heartbeat_at = now;
        }
        self.last_write = (first_sequence, out.len());
        Some(out)
    }

    fn start_wait(&mut self, now: Timestamp, write_bytes: usize) {
        if let Some(policy) = &mut self.compression
            && self.queued_bulk_bytes > 0
        {
            policy.start_wait(now, write_bytes);
        }
    }

    fn retransmit(&mut self, now: Timestamp, out: &mut Vec<u8>) {
        while self.in_flight_frame_count < self.unacked_frames.len() && out.len() < TARGET_WRITE_BYTES {
            let sequence = self.last_acked() + 1 + self.in_flight_frame_count as u64;
            let (payload, _) = &self.unacked_frames[self.in_flight_frame_count];
            if let OutgoingPayload::Bulk { data, .. } = payload {
                self.send_permission = self.pacer.try_send(now, sequence, STREAM_ID_BYTES + data.len());
                if self.send_permission != SendPermission::Granted {
                    return;
                }
            }
            payload.write_frame(sequence, self.last_received, out);
            self.in_flight_frame_count += 1;
        }
    }

    /// Sends queued control messages, unless earlier frames still await retransmission.
    fn transmit_control(&mut self, now: Timestamp, out: &mut Vec<u8>) {
        while self.in_flight_frame_count == self.unacked_frames.len() && out.len() < TARGET_WRITE_BYTES {
            let Some(message) = self.control_queue.pop_front() else { return };
            self.transmit(OutgoingPayload::Control(message), now, out);
        }
    }

    /// Sends as much queued bulk data as the pacer allows, unless earlier frames still await retransmission.
    fn transmit_bulk(&mut self, now: Timestamp, out: &mut Vec<u8>) {
        while self.in_flight_frame_count == self.unacked_frames.len() && out.len() < TARGET_WRITE_BYTES {
            if self.is_bulk_paused {
                return;
            }
            let Some(bulk) = self.bulk_queue.front_mut() else { return };
            let length = bulk.data.len().min(MAX_BULK_FRAME_BYTES);
            if length > 0 {
                self.send_permission = self.pacer.try_send(now, self.next_sequence, STREAM_ID_BYTES + length);
                if self.send_permission != SendPermission::Granted {
                    return;
                }
                self.queued_bulk_bytes -= length as u64;
                let payload = OutgoingPayload::Bulk { stream: bulk.stream, data: bulk.data.split_to(length) };
                self.transmit(payload, now, out);
            }
            // Send the trailer before any later data, because that data may reuse the stream ID.
            if let Some(QueuedBulk { trailer: Some(trailer), .. }) =
                self.bulk_queue.pop_front_if(|bulk| bulk.data.is_empty())
            {
                self.transmit(OutgoingPayload::Control(trailer), now, out);
            }
        }
    }

    fn transmit(&mut self, payload: OutgoingPayload, now: Timestamp, out: &mut Vec<u8>) {
        payload.write_frame(self.next_sequence, self.last_received, out);
        self.next_sequence += 1;
        self.unacked_frames.push_back((payload, now));
        // Only frames with a sequence number count as heartbeats. A standalone acknowledgment gets no reply, so it
        // cannot confirm that the peer is alive, which an agent needs to renew its lease.
        self.last_heartbeat_at = now;
        self.in_flight_frame_count += 1;
    }

    /// Consumes the session and returns the unacknowledged data of each stream, by stream ID.
    ///
    /// The data is always a suffix of the bytes that were queued on that stream.
    pub fn into_unacknowledged(self) -> BTreeMap<u64, Vec<u8>> {
        let mut streams: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for (payload, _) in self.unacked_frames {
            if let OutgoingPayload::Bulk { stream, data } = payload {
                streams.entry(stream).or_default().extend_from_slice(&data);
            }
        }
        for bulk in self.bulk_queue {
            streams.entry(bulk.stream).or_default().extend_from_slice(&bulk.data);
        }
        streams
    }

    /// Returns when the next heartbeat or paced bulk frame is due. Call [`Session::poll_transmit`] at that time, even
    /// if nothing else happens.
    pub fn next_deadline(&self) -> Timestamp {
        match self.send_permission {
            SendPermission::WaitUntil(release_time) => release_time.min(self.heartbeat_deadline()),
            SendPermission::Granted | SendPermission::WaitForAck => self.heartbeat_deadline(),
        }
    }

    fn heartbeat_deadline(&self) -> Timestamp {
        self.last_heartbeat_at + self.heartbeat_interval
    }

    /// Returns when the most recently acknowledged frame was first sent, or `None` if no frame has been acknowledged.
    ///
    /// The peer is known to have been alive after this time.
    pub fn last_acked_send_time(&self) -> Option<Timestamp> {
        self.last_acked_send_time
    }

    /// Returns the shortest time in which a frame has been acknowledged on the current connection.
    pub fn min_round_trip(&self) -> Option<Duration> {
        self.min_round_trip
    }

    /// Returns the last sequence number received from the peer. On a reconnect, the handshake reports this number to
    /// the peer.
    pub fn last_received(&self) -> u64 {
        self.last_received
    }

    /// Returns the number of bulk bytes that are queued or sent, but not yet acknowledged.
    pub fn unacked_bulk_bytes(&self) -> u64 {
        self.unacked_bulk_bytes
    }

    /// Returns the number of bulk bytes that have not been sent yet.
    pub fn queued_bulk_bytes(&self) -> u64 {
        self.queued_bulk_bytes
    }

    /// Returns the number of bulk bytes that the peer has acknowledged since the last call.
    pub fn take_delivered_bulk_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.delivered_bulk_bytes)
    }

    /// Like [`Session::take_delivered_bulk_bytes`], but counts the bytes after compression.
    pub fn take_delivered_link_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.delivered_link_bytes)
    }

    /// Returns true if no control message is queued and no frame awaits retransmission.
    pub fn is_control_flushed(&self) -> bool {
        self.control_queue.is_empty() && self.in_flight_frame_count == self.unacked_frames.len()
    }

    /// Returns the number of queued control messages plus the number of unacknowledged frames. Queued bulk data, which
    /// has not been split into frames yet, is not counted.
    pub fn backlog_frame_count(&self) -> usize {
        self.control_queue.len() + self.unacked_frames.len()
    }

    /// Returns true if all queued messages and bulk data have been acknowledged.
    pub fn is_idle(&self) -> bool {
        let is_heartbeat =
            |payload: &OutgoingPayload| matches!(payload, OutgoingPayload::Control(message) if message.is_empty());
        self.control_queue.is_empty()
            && self.bulk_queue.is_empty()
            && self.unacked_frames.iter().all(|(payload, _)| is_heartbeat(payload))
    }
}

impl OutgoingPayload {
    /// Encodes the payload as a frame and appends it to `out`.
    fn write_frame(&self, sequence: u64, ack_sequence: u64, out: &mut Vec<u8>) {
        match self {
            Self::Control(message) => {
                frame::write_frame(FrameKind::Control, sequence, ack_sequence, &[message], out);
            }
            Self::Bulk { stream, data } => {
                let parts = [&stream.to_le_bytes(), &data[..]];
                frame::write_frame(FrameKind::Bulk, sequence, ack_sequence, &parts, out);
            }
        }
    }
}

fn parse_payload(Frame { kind, mut payload, .. }: Frame) -> Result<IncomingPayload, SessionError> {
    if kind == FrameKind::Control {
        return Ok(if payload.is_empty() { IncomingPayload::Empty } else { IncomingPayload::Control(payload) });
    }
    let payload_len = payload.len();
    match payload.try_get_u64_le() {
        Ok(stream) => Ok(IncomingPayload::Bulk { stream, data: payload }),
        Err(_) => Err(SessionError::MissingStreamId { payload_len }),
    }
}

#[cfg(test)]
mod compression_tests;
#[cfg(test)]
mod link_tests;
#[cfg(test)]
mod simulated_link;
#[cfg(test)]
mod tests;
