//! One side of the conversation between a manager and an agent. It keeps which frames have been seen, which are to be sent next, and which
//! must be sent again on another connection. It has no clock and no socket: `now` and frames come in, bytes go out.
//!
//! A heartbeat is a control frame without content. It is acknowledged as any other, so that its sender learns when the other side was there.
//!
//! Control frames go before bulk frames. Bulk frames are small, and the [`Pacer`] limits how many bytes of them are on
//! their way. Within one connection frames come in order and once: anything else is an error that ends the connection.
//! Over several connections each frame is delivered exactly once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Buf, Bytes};

use crate::frame::{self, Frame, FrameKind};
use crate::handshake::GOODBYE;
use crate::pacer::Pacer;
use crate::time::Timestamp;

/// Most bulk bytes in one frame. They take 16 ms on a link of 1 MB/s, so control frames needn't wait long.
pub const BULK_FRAME_BYTES: usize = 16 << 10;
/// Bytes after which a write is full. Further frames wait for the next one.
const TRANSMIT_BYTES: usize = 64 << 10;
/// Length of the stream's name before the data of a bulk frame, in bytes.
const STREAM_BYTES: usize = 8;

/// One side of a session.
#[derive(Debug)]
pub struct Session {
    next_sequence: u64,
    last_seen: u64,
    control: VecDeque<Vec<u8>>,
    bulk: VecDeque<Bulk>,
    /// Frames that the other side hasn't acknowledged, in order, with the time at which each went out first. Their sequence numbers are the
    /// last ones before `next_sequence`.
    sent: VecDeque<(Payload, Timestamp)>,
    /// Time at which the last acknowledged frame went out.
    last_answered: Option<Timestamp>,
    /// Bytes of queued bulk data that the other side hasn't acknowledged.
    bulk_bytes: u64,
    /// Number of frames in `sent` that went out on this connection.
    on_wire: usize,
    pacer: Pacer,
    heartbeat: Duration,
    /// When the last heartbeat, or a frame that serves as one, went out.
    last_heartbeat_at: Timestamp,
    acknowledgement_owed: bool,
    goodbye: Goodbye,
}

#[derive(Debug, PartialEq, Eq)]
enum Goodbye {
    No,
    Wanted,
    Said,
}

/// Bulk data that is to be sent, and the message that follows its last byte.
#[derive(Debug)]
struct Bulk {
    stream: u64,
    /// Bytes that are left to send. Shared with the owner, who keeps a result until its outcome is acknowledged.
    data: Bytes,
    then: Option<Vec<u8>>,
}

/// Content of a frame that this side sends.
#[derive(Debug)]
enum Payload {
    Control(Vec<u8>),
    Bulk { stream: u64, data: Bytes },
}

/// Content of a received frame, as the session's owner needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum Incoming {
    /// A message.
    Control(Bytes),
    /// The next bytes of a stream.
    Bulk { stream: u64, data: Bytes },
    /// Only a sign of life.
    Heartbeat,
}

/// Reason why a connection can't go on. What was exchanged before stays valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum SessionError {
    /// A frame was lost or repeated within a connection.
    #[error("frame out of order: expected {expected}, received {got}")]
    OutOfOrder { expected: u64, got: u64 },
    /// The other side acknowledges what was never sent.
    #[error("the peer acknowledged frame {got}, but only {sent} frames were sent")]
    NeverSent { got: u64, sent: u64 },
    /// The other side has forgotten what it acknowledged before.
    #[error("the peer reports that it received {seen} frames, but it has already acknowledged more")]
    Forgotten { seen: u64 },
    /// A bulk frame without a stream's name.
    #[error("a bulk frame of {bytes} bytes has no stream ID")]
    NoStream { bytes: usize },
}

impl Session {
    /// Starts a session on a connection that has just begun.
    pub fn new(now: Timestamp, heartbeat: Duration) -> Self {
        Self {
            next_sequence: 1,
            last_seen: 0,
            control: VecDeque::new(),
            bulk: VecDeque::new(),
            sent: VecDeque::new(),
            last_answered: None,
            bulk_bytes: 0,
            on_wire: 0,
            pacer: Pacer::new(now),
            heartbeat,
            last_heartbeat_at: now,
            acknowledgement_owed: false,
            goodbye: Goodbye::No,
        }
    }

    /// Sets the longest silence that this side leaves.
    pub fn set_heartbeat(&mut self, heartbeat: Duration) {
        self.heartbeat = heartbeat;
    }

    /// Queues a message.
    pub fn send(&mut self, message: Vec<u8>) {
        self.control.push_back(message);
    }

    /// Queues a stream of bulk, and the message that follows its last byte.
    pub fn send_bulk(&mut self, stream: u64, data: Bytes, then: Vec<u8>) {
        self.bulk_bytes += data.len() as u64;
        self.bulk.push_back(Bulk { stream, data, then: Some(then) });
    }

    /// Queues more data of a stream. The stream ends with a later [`Session::send_bulk`], whose own data may be empty.
    pub fn send_chunk(&mut self, stream: u64, data: Bytes) {
        self.bulk_bytes += data.len() as u64;
        self.bulk.push_back(Bulk { stream, data, then: None });
    }

    /// Queues the Goodbye. It goes out before anything else, and nothing goes out after it.
    pub fn say_goodbye(&mut self) {
        if self.goodbye == Goodbye::No {
            self.goodbye = Goodbye::Wanted;
        }
    }

    /// Returns true if the Goodbye has been handed out for sending.
    pub fn said_goodbye(&self) -> bool {
        self.goodbye == Goodbye::Said
    }

    /// Takes a frame that arrived on the current connection.
    ///
    /// # Errors
    /// The frame can't be the next one: the connection is to be closed.
    pub fn on_frame(&mut self, now: Timestamp, frame: Frame) -> Result<Incoming, SessionError> {
        self.on_acknowledged(now, frame.acknowledged)?;
        if frame.kind == FrameKind::Ack {
            return Ok(Incoming::Heartbeat);
        }
        let expected = self.last_seen + 1;
        if frame.sequence != expected {
            return Err(SessionError::OutOfOrder { expected, got: frame.sequence });
        }
        let incoming = open(frame)?;
        self.last_seen = expected;
        self.acknowledgement_owed = true;
        Ok(incoming)
    }

    fn on_acknowledged(&mut self, now: Timestamp, sequence: u64) -> Result<(), SessionError> {
        let acknowledged = self.acknowledged();
        let sent = acknowledged + self.on_wire as u64;
        if sequence > sent {
            return Err(SessionError::NeverSent { got: sequence, sent });
        }
        let seen = sequence.saturating_sub(acknowledged) as usize;
        self.on_wire -= seen;
        for (payload, at) in self.sent.drain(..seen) {
            self.last_answered = Some(at);
            if let Payload::Bulk { data, .. } = payload {
                self.bulk_bytes -= data.len() as u64;
            }
        }
        self.pacer.on_acknowledged(now, sequence);
        Ok(())
    }

    /// Returns the last sequence number that the other side has acknowledged.
    fn acknowledged(&self) -> u64 {
        self.next_sequence - 1 - self.sent.len() as u64
    }

    /// Goes on with another connection. Frames that the other side hasn't seen go out again, in order, before anything new.
    ///
    /// # Errors
    /// The other side claims to have seen less than it acknowledged, or more than there was.
    pub fn resume(&mut self, now: Timestamp, peer_last_seen: u64) -> Result<(), SessionError> {
        self.on_wire = self.sent.len();
        if peer_last_seen < self.acknowledged() {
            return Err(SessionError::Forgotten { seen: peer_last_seen });
        }
        self.on_acknowledged(now, peer_last_seen)?;
        self.on_wire = 0;
        self.pacer = Pacer::new(now);
        self.acknowledgement_owed = false;
        Ok(())
    }

    /// Returns the next bytes to write, or None when nothing may go out at the moment. Ask again after each write,
    /// after each received frame and at [`Session::next_deadline`].
    pub fn poll_transmit(&mut self, now: Timestamp) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match self.goodbye {
            Goodbye::Said => return None,
            Goodbye::Wanted => {
                self.goodbye = Goodbye::Said;
                return Some(GOODBYE.to_vec());
            }
            Goodbye::No => {}
        }
        let is_due = self.next_deadline() <= now;
        self.transmit_again(now, &mut out);
        self.transmit_control(now, &mut out);
        self.transmit_bulk(now, &mut out);
        self.transmit_control(now, &mut out);
        if out.is_empty() && is_due && self.on_wire == self.sent.len() {
            self.transmit(Payload::Control(Vec::new()), now, &mut out);
        }
        if out.is_empty() && (self.acknowledgement_owed || is_due) {
            frame::write_frame(FrameKind::Ack, 0, self.last_seen, &[], &mut out);
        }
        if out.is_empty() {
            return None;
        }
        self.acknowledgement_owed = false;
        if is_due {
            self.last_heartbeat_at = now;
        }
        Some(out)
    }

    fn transmit_again(&mut self, now: Timestamp, out: &mut Vec<u8>) {
        while self.on_wire < self.sent.len() && out.len() < TRANSMIT_BYTES {
            let sequence = self.acknowledged() + 1 + self.on_wire as u64;
            let (payload, _) = &self.sent[self.on_wire];
            if let Payload::Bulk { data, .. } = payload
                && !self.pacer.admits(now, sequence, STREAM_BYTES + data.len())
            {
                return;
            }
            payload.write(sequence, self.last_seen, out);
            self.on_wire += 1;
        }
    }

    fn transmit_control(&mut self, now: Timestamp, out: &mut Vec<u8>) {
        while self.on_wire == self.sent.len() && out.len() < TRANSMIT_BYTES {
            let Some(message) = self.control.pop_front() else { return };
            self.transmit(Payload::Control(message), now, out);
        }
    }

    fn transmit_bulk(&mut self, now: Timestamp, out: &mut Vec<u8>) {
        while self.on_wire == self.sent.len() && out.len() < TRANSMIT_BYTES {
            let Some(bulk) = self.bulk.front_mut() else { return };
            let length = bulk.data.len().min(BULK_FRAME_BYTES);
            if length > 0 {
                if !self.pacer.admits(now, self.next_sequence, STREAM_BYTES + length) {
                    return;
                }
                let payload = Payload::Bulk { stream: bulk.stream, data: bulk.data.split_to(length) };
                self.transmit(payload, now, out);
            }
            // The message precedes all later data, which may belong to the same stream.
            if let Some(Bulk { then: Some(then), .. }) = self.bulk.pop_front_if(|bulk| bulk.data.is_empty()) {
                self.transmit(Payload::Control(then), now, out);
            }
        }
    }

    fn transmit(&mut self, payload: Payload, now: Timestamp, out: &mut Vec<u8>) {
        payload.write(self.next_sequence, self.last_seen, out);
        self.next_sequence += 1;
        self.sent.push_back((payload, now));
        // A bare acknowledgement does not replace a heartbeat: nothing answers it, so it cannot renew a lease.
        self.last_heartbeat_at = now;
        self.on_wire += 1;
    }

    /// Ends the session. Returns the data of each stream that the other side hasn't acknowledged: always the last bytes
    /// that were queued, in order.
    pub fn into_unacknowledged(self) -> BTreeMap<u64, Vec<u8>> {
        let mut streams: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for (payload, _) in self.sent {
            if let Payload::Bulk { stream, data } = payload {
                streams.entry(stream).or_default().extend_from_slice(&data);
            }
        }
        for bulk in self.bulk {
            streams.entry(bulk.stream).or_default().extend_from_slice(&bulk.data);
        }
        streams
    }

    /// Returns the time of the next heartbeat. [`Session::poll_transmit`] is to be called then, even if nothing else happens.
    pub fn next_deadline(&self) -> Timestamp {
        self.last_heartbeat_at + self.heartbeat
    }

    /// Returns when the last frame went out that the other side has acknowledged: the other side was there after that. None: it hasn't
    /// acknowledged any.
    pub fn last_answered(&self) -> Option<Timestamp> {
        self.last_answered
    }

    /// Returns the last sequence number seen from the other side, for the Hello of another connection.
    pub fn last_seen(&self) -> u64 {
        self.last_seen
    }

    /// Returns the bytes of queued bulk data that the other side hasn't acknowledged.
    pub fn bulk_bytes(&self) -> u64 {
        self.bulk_bytes
    }

    /// Returns true if every message has been handed out for sending.
    pub fn has_sent_control(&self) -> bool {
        self.control.is_empty() && self.on_wire == self.sent.len()
    }

    /// Returns the number of messages that wait to go out and of frames that wait for an acknowledgement.
    pub fn queued(&self) -> usize {
        self.control.len() + self.sent.len()
    }

    /// Returns true if everything that was queued has been acknowledged.
    pub fn is_idle(&self) -> bool {
        let is_heartbeat = |payload: &Payload| matches!(payload, Payload::Control(message) if message.is_empty());
        self.control.is_empty() && self.bulk.is_empty() && self.sent.iter().all(|(payload, _)| is_heartbeat(payload))
    }
}

impl Payload {
    /// Appends the frame to `out`.
    fn write(&self, sequence: u64, acknowledged: u64, out: &mut Vec<u8>) {
        match self {
            Self::Control(message) => {
                frame::write_frame(FrameKind::Control, sequence, acknowledged, &[message], out);
            }
            Self::Bulk { stream, data } => {
                let parts = [&stream.to_le_bytes(), &data[..]];
                frame::write_frame(FrameKind::Bulk, sequence, acknowledged, &parts, out);
            }
        }
    }
}

fn open(Frame { kind, mut payload, .. }: Frame) -> Result<Incoming, SessionError> {
    if kind == FrameKind::Control {
        return Ok(if payload.is_empty() { Incoming::Heartbeat } else { Incoming::Control(payload) });
    }
    let bytes = payload.len();
    match payload.try_get_u64_le() {
        Ok(stream) => Ok(Incoming::Bulk { stream, data: payload }),
        Err(_) => Err(SessionError::NoStream { bytes }),
    }
}

#[cfg(test)]
mod tests;
