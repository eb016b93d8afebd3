//! Bytes on a connection ↔ frames: a length, a checksum, a header, a payload of bounded size.
//!
//! ```text
//! length u32 | crc32 u32 | kind u8 | sequence u64 | acknowledged u64 | payload      (little endian)
//! ```
//! The length counts the bytes after the checksum, and the checksum covers the same bytes. A Goodbye stands in the place of a frame and has
//! bytes of its own (see [`crate::handshake`]): read as a length they are far beyond the bound.

use bytes::{Buf, Bytes, BytesMut};

use crate::codec::MAX_MESSAGE_BYTES;
use crate::handshake::GOODBYE;

/// Bytes of length and checksum.
const PREFIX_BYTES: usize = 8;
/// Bytes of kind, sequence number and acknowledgement.
const HEADER_BYTES: usize = 17;
/// Longest payload, in bytes: that of the longest message.
pub const MAX_PAYLOAD_BYTES: usize = MAX_MESSAGE_BYTES;

/// Kind of a frame's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// One message, or nothing: a heartbeat.
    Control = 1,
    /// The name of a stream (u64), and the next bytes of that stream.
    Bulk = 2,
    /// An acknowledgement without a payload and without a sequence number of its own.
    Ack = 3,
}

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Kind of the payload.
    pub kind: FrameKind,
    /// Place in the order of frames from this side, from 1; 0 for [`FrameKind::Ack`].
    pub sequence: u64,
    /// The last sequence number that the sender has seen from the other side.
    pub acknowledged: u64,
    /// The content. It shares its memory with the bytes that arrived together with it, which stay in memory as long as it does.
    pub payload: Bytes,
}

/// One unit that was read from a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    /// A frame whose checksum was right.
    Frame(Frame),
    /// The other side ends the session.
    Goodbye,
}

/// Reason why bytes are no frame. The connection can't be used any more.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are what their names say")]
pub enum FrameError {
    /// A length outside its bounds.
    #[error("invalid frame length of {length} bytes (the maximum is {max})", max = HEADER_BYTES + MAX_PAYLOAD_BYTES)]
    Length { length: usize },
    /// The checksum is wrong: the frame was damaged on its way.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A kind that this version doesn't know.
    #[error("unknown frame type {kind}")]
    Kind { kind: u8 },
}

impl FrameKind {
    fn from_byte(byte: u8) -> Result<Self, FrameError> {
        match byte {
            1 => Ok(Self::Control),
            2 => Ok(Self::Bulk),
            3 => Ok(Self::Ack),
            kind => Err(FrameError::Kind { kind }),
        }
    }
}

/// Appends a frame to `out`. Its payload is given in parts.
pub fn write_frame(kind: FrameKind, sequence: u64, acknowledged: u64, payload: &[&[u8]], out: &mut Vec<u8>) {
    let length: usize = payload.iter().map(|part| part.len()).sum();
    assert!(length <= MAX_PAYLOAD_BYTES, "a payload is cut to size before it is framed");
    let start = out.len();
    out.reserve(PREFIX_BYTES + HEADER_BYTES + length);
    out.extend_from_slice(&((HEADER_BYTES + length) as u32).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.push(kind as u8);
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&acknowledged.to_le_bytes());
    payload.iter().for_each(|part| out.extend_from_slice(part));
    let crc = crc32fast::hash(&out[start + PREFIX_BYTES..]);
    out[start + 4..start + PREFIX_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Cuts a stream of bytes into frames. Holds at most one frame and what arrived with it.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
}

impl Decoder {
    /// Adds bytes that have arrived.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the buffer with room for so many more bytes, so that a caller can read into it without a copy.
    pub fn room(&mut self, bytes: usize) -> &mut BytesMut {
        self.buffer.reserve(bytes);
        &mut self.buffer
    }

    /// Returns the next frame, or None until more bytes are there.
    ///
    /// # Errors
    /// The bytes are no frame; nothing after them can be trusted.
    pub fn next_frame(&mut self) -> Result<Option<Received>, FrameError> {
        let bytes = &self.buffer[..];
        if bytes.len() < PREFIX_BYTES {
            return Ok(None);
        }
        if bytes.starts_with(GOODBYE) {
            self.buffer.advance(GOODBYE.len());
            return Ok(Some(Received::Goodbye));
        }
        let mut rest = bytes;
        let length = rest.get_u32_le() as usize;
        let checksum = rest.get_u32_le();
        if !(HEADER_BYTES..=HEADER_BYTES + MAX_PAYLOAD_BYTES).contains(&length) {
            return Err(FrameError::Length { length });
        }
        let Some(mut body) = rest.get(..length) else { return Ok(None) };
        if crc32fast::hash(body) != checksum {
            return Err(FrameError::Checksum);
        }
        let kind = FrameKind::from_byte(body.get_u8())?;
        let sequence = body.get_u64_le();
        let acknowledged = body.get_u64_le();
        self.buffer.advance(PREFIX_BYTES + HEADER_BYTES);
        let payload = self.buffer.split_to(length - HEADER_BYTES).freeze();
        Ok(Some(Received::Frame(Frame { kind, sequence, acknowledged, payload })))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn framed(payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_frame(FrameKind::Control, 7, 8, &[payload], &mut bytes);
        bytes
    }

    #[test]
    fn a_frame_keeps_its_bytes() {
        let bytes = framed(b"hi");
        assert_eq!(&bytes[..4], &19u32.to_le_bytes());
        assert_eq!(bytes[8..], [1, 7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, b'h', b'i']);
    }

    #[test]
    fn a_flipped_bit_anywhere_is_noticed_or_waited_for() {
        let clean = framed(b"some payload");
        for bit in 0..clean.len() * 8 {
            let mut bytes = clean.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let mut decoder = Decoder::default();
            decoder.push(&bytes);
            assert!(!matches!(decoder.next_frame(), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn a_goodbye_is_seen_between_frames() {
        let mut decoder = Decoder::default();
        decoder.push(&framed(b"x"));
        decoder.push(GOODBYE);
        assert!(matches!(decoder.next_frame(), Ok(Some(Received::Frame(_)))));
        assert_eq!(decoder.next_frame(), Ok(Some(Received::Goodbye)));
        assert_eq!(decoder.next_frame(), Ok(None));
    }

    #[test]
    fn a_huge_length_is_refused_at_once() {
        let mut decoder = Decoder::default();
        decoder.push(&[0xff; 8]);
        assert!(matches!(decoder.next_frame(), Err(FrameError::Length { .. })));
    }

    proptest! {
        #[test]
        fn frames_survive_any_cutting_of_the_stream(
            payloads in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 1..8),
            cut in 1usize..64,
        ) {
            let stream: Vec<u8> = payloads.iter().flat_map(|payload| framed(payload)).collect();
            let mut decoder = Decoder::default();
            let mut seen = Vec::new();
            for piece in stream.chunks(cut) {
                decoder.push(piece);
                while let Some(Received::Frame(frame)) = decoder.next_frame().unwrap() {
                    seen.push(frame.payload);
                }
            }
            prop_assert_eq!(seen, payloads);
        }
    }
}
