//! Splits a connection's byte stream into length-prefixed, checksummed frames.
//!
//! ```text
//! length u32 | crc32 u32 | kind u8 | sequence u64 | ack_sequence u64 | payload      (little endian)
//! ```
//! The length and the checksum both cover everything after the checksum.
//!
//! The payload of a *compressed* frame is a sequence of other frames (see [`crate::compression`]).
//!
//! A Goodbye, the fixed byte string that closes a session (see [`crate::handshake`]), may appear instead of a frame.
//! The two cannot be confused, because the first bytes of a Goodbye would decode to a length far above the maximum.

use bytes::{Buf, Bytes, BytesMut};

use crate::codec::MAX_MESSAGE_BYTES;
use crate::compression;
use crate::handshake::GOODBYE;

/// Combined size of the `length` and `crc32` fields.
const PREFIX_BYTES: usize = 8;
/// Combined size of the `kind`, `sequence` and `ack_sequence` fields.
const HEADER_BYTES: usize = 17;
/// Maximum payload length. Every message fits into a single frame.
pub const MAX_PAYLOAD_BYTES: usize = MAX_MESSAGE_BYTES;

/// The `kind` field of a compressed frame.
const COMPRESSED_KIND: u8 = 4;

/// The type of a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// One encoded message. An empty payload is a heartbeat.
    Control = 1,
    /// A chunk of a data stream, such as a task's output: the stream's ID (`u64`), followed by the data.
    Bulk = 2,
    /// A standalone acknowledgment, which has no sequence number. Its payload may be the time
    /// at which the last bulk frame arrived, in microseconds on its receiver's clock (`u64`).
    Ack = 3,
}

/// A decoded frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The type of the payload.
    pub kind: FrameKind,
    /// The sender's sequence number for this frame, starting at 1. Always 0 for [`FrameKind::Ack`].
    pub sequence: u64,
    /// The last sequence number that the sender has received from its peer.
    pub ack_sequence: u64,
    /// A slice of the decoder's buffer. Holding on to it keeps that entire allocation alive.
    pub payload: Bytes,
}

/// An item decoded from a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WireItem {
    /// A frame with a valid checksum.
    Frame(Frame),
    /// The peer is closing the session.
    Goodbye,
}

/// An error from decoding a frame. The connection must be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum FrameError {
    /// The length field is out of range.
    #[error("invalid frame length of {length} bytes (the maximum is {max})", max = HEADER_BYTES + MAX_PAYLOAD_BYTES)]
    InvalidLength { length: usize },
    /// The frame was corrupted in transit.
    #[error("frame checksum mismatch")]
    ChecksumMismatch,
    /// The frame kind does not exist in this protocol version.
    #[error("unknown frame type {kind}")]
    UnknownKind { kind: u8 },
    /// A compressed frame is damaged, inflates beyond the limit, or contains something other than whole frames.
    #[error("invalid compressed frame")]
    InvalidCompression,
}

impl FrameKind {
    fn from_byte(byte: u8) -> Result<Self, FrameError> {
        match byte {
            1 => Ok(Self::Control),
            2 => Ok(Self::Bulk),
            3 => Ok(Self::Ack),
            kind => Err(FrameError::UnknownKind { kind }),
        }
    }
}

/// Appends a frame to `out`. Its payload is the concatenation of `payload_parts`.
pub fn write_frame(kind: FrameKind, sequence: u64, ack_sequence: u64, payload_parts: &[&[u8]], out: &mut Vec<u8>) {
    write_any_frame(kind as u8, sequence, ack_sequence, payload_parts, out);
}

/// Returns a compressed frame that contains `frames`, or `frames` itself if that would save little.
///
/// This takes about a millisecond for a full write, so call it outside the event loop.
pub fn compress(frames: Vec<u8>) -> Vec<u8> {
    let Some(deflated) = compression::deflate(&frames) else { return frames };
    let mut compressed_frame = Vec::new();
    write_compressed_frame(&deflated, &mut compressed_frame);
    compressed_frame
}

pub(crate) fn write_compressed_frame(deflated: &[u8], out: &mut Vec<u8>) {
    write_any_frame(COMPRESSED_KIND, 0, 0, &[deflated], out);
}

fn write_any_frame(kind: u8, sequence: u64, ack_sequence: u64, payload_parts: &[&[u8]], out: &mut Vec<u8>) {
    let payload_len: usize = payload_parts.iter().map(|part| part.len()).sum();
    assert!(payload_len <= MAX_PAYLOAD_BYTES, "the payload exceeds the maximum frame size");
    let start = out.len();
    out.reserve(PREFIX_BYTES + HEADER_BYTES + payload_len);
    out.extend_from_slice(&((HEADER_BYTES + payload_len) as u32).to_le_bytes());
    // Reserve space for the checksum, which is filled in below.
    out.extend_from_slice(&[0; 4]);
    out.push(kind);
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&ack_sequence.to_le_bytes());
    for part in payload_parts {
        out.extend_from_slice(part);
    }
    let checksum = crc32fast::hash(&out[start + PREFIX_BYTES..]);
    out[start + 4..start + PREFIX_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Incrementally decodes frames from a byte stream. Buffers at most one frame, plus the bytes that arrived with it.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    buffer: BytesMut,
    /// The remaining frames of the last compressed frame.
    inflated: BytesMut,
}

impl FrameDecoder {
    /// Appends received bytes to the buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Reserves capacity for `additional_bytes` and returns the buffer, so that the caller can read into it without
    /// copying.
    pub fn read_buffer(&mut self, additional_bytes: usize) -> &mut BytesMut {
        self.buffer.reserve(additional_bytes);
        &mut self.buffer
    }

    /// Returns true if a complete compressed frame is next. An event loop should then run [`Self::inflate`] on another
    /// thread before it calls [`Self::next_item`].
    pub fn needs_inflating(&self) -> bool {
        let Some((mut prefix, body)) = self.buffer.split_at_checked(PREFIX_BYTES) else { return false };
        self.inflated.is_empty() && body.first() == Some(&COMPRESSED_KIND) && body.len() >= prefix.get_u32_le() as usize
    }

    /// Decompresses the next frame, if it is complete and compressed.
    ///
    /// # Errors
    /// Fails if the frame is invalid.
    pub fn inflate(&mut self) -> Result<(), FrameError> {
        if self.needs_inflating()
            && let Some(body) = split_frame(&mut self.buffer)?
        {
            let frames = compression::inflate(&body[HEADER_BYTES..]).filter(|frames| !frames.is_empty());
            self.inflated = Bytes::from(frames.ok_or(FrameError::InvalidCompression)?).into();
        }
        Ok(())
    }

    /// Decodes the next frame or Goodbye. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if the frame is invalid. The rest of the stream is then unreadable.
    pub fn next_item(&mut self) -> Result<Option<WireItem>, FrameError> {
        self.inflate()?;
        if !self.inflated.is_empty() {
            let body = split_frame(&mut self.inflated)?.filter(|body| body[0] != COMPRESSED_KIND);
            return parse_body(body.ok_or(FrameError::InvalidCompression)?).map(Some);
        }
        if self.buffer.starts_with(GOODBYE) {
            self.buffer.advance(GOODBYE.len());
            return Ok(Some(WireItem::Goodbye));
        }
        split_frame(&mut self.buffer)?.map(parse_body).transpose()
    }
}

/// Removes the first frame from `buffer`, and returns what follows its checksum. Returns `None` if it is incomplete.
fn split_frame(buffer: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
    let Some((mut prefix, rest)) = buffer.split_at_checked(PREFIX_BYTES) else { return Ok(None) };
    let length = prefix.get_u32_le() as usize;
    let checksum = prefix.get_u32_le();
    if !(HEADER_BYTES..=HEADER_BYTES + MAX_PAYLOAD_BYTES).contains(&length) {
        return Err(FrameError::InvalidLength { length });
    }
    let Some(body) = rest.get(..length) else { return Ok(None) };
    if crc32fast::hash(body) != checksum {
        return Err(FrameError::ChecksumMismatch);
    }
    buffer.advance(PREFIX_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

fn parse_body(mut body: Bytes) -> Result<WireItem, FrameError> {
    let kind = FrameKind::from_byte(body.get_u8())?;
    let sequence = body.get_u64_le();
    let ack_sequence = body.get_u64_le();
    Ok(WireItem::Frame(Frame { kind, sequence, ack_sequence, payload: body }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode_frame(payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_frame(FrameKind::Control, 7, 8, &[payload], &mut bytes);
        bytes
    }

    #[test]
    fn frame_encoding_is_stable() {
        let bytes = encode_frame(b"hi");
        assert_eq!(&bytes[..4], &19u32.to_le_bytes());
        assert_eq!(bytes[8..], [1, 7, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, b'h', b'i']);
    }

    #[test]
    fn flipped_bit_never_yields_frame() {
        let original = encode_frame(b"some payload");
        for bit in 0..original.len() * 8 {
            let mut bytes = original.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let mut decoder = FrameDecoder::default();
            decoder.push(&bytes);
            assert!(!matches!(decoder.next_item(), Ok(Some(_))), "bit {bit}");
        }
    }

    #[test]
    fn goodbye_is_decoded_at_frame_boundary() {
        let mut decoder = FrameDecoder::default();
        decoder.push(&encode_frame(b"x"));
        decoder.push(GOODBYE);
        assert!(matches!(decoder.next_item(), Ok(Some(WireItem::Frame(_)))));
        assert_eq!(decoder.next_item(), Ok(Some(WireItem::Goodbye)));
        assert_eq!(decoder.next_item(), Ok(None));
    }

    #[test]
    fn oversized_length_is_rejected_before_payload_arrives() {
        let mut decoder = FrameDecoder::default();
        decoder.push(&[0xff; 8]);
        assert!(matches!(decoder.next_item(), Err(FrameError::InvalidLength { .. })));
    }

    proptest! {
        #[test]
        fn decoder_handles_any_chunk_boundaries(
            payloads in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 1..8),
            chunk_size in 1usize..64,
        ) {
            let stream: Vec<u8> = payloads.iter().flat_map(|payload| encode_frame(payload)).collect();
            let mut decoder = FrameDecoder::default();
            let mut decoded = Vec::new();
            for chunk in stream.chunks(chunk_size) {
                decoder.push(chunk);
                while let Some(WireItem::Frame(frame)) = decoder.next_item().unwrap() {
                    decoded.push(frame.payload);
                }
            }
            prop_assert_eq!(decoded, payloads);
        }
    }
}
