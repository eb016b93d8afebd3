//! Fuzz targets for all code that parses input from a peer.
//!
//! Errors are formatted and then dropped, to check that formatting them does not panic.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

use crate::capture::{self, CaptureChannel, RecordSplitter};
use crate::codec::{self, MAX_MESSAGE_BYTES};
use crate::compression::MAX_INFLATED_BYTES;
use crate::files::{self, FileEntry, FileEntryDecoder, OutputPattern};
use crate::frame::{Frame, FrameDecoder, FrameKind, WireItem, compress, write_compressed_frame, write_frame};
use crate::handshake::{GOODBYE, HandshakeMessage, Hello, HostEnvironment, MAGIC, PeerRole};
use crate::id::{BatchId, Epoch, SessionId};
use crate::message::{ToAgent, ToManager};
use crate::session::Session;
use crate::time::Timestamp;

/// Memory allowed for decoding any message, however short. This covers preallocation for a bogus length prefix, and
/// items that are larger in memory than on the wire.
const BASE_MEMORY_LIMIT_BYTES: usize = 4 * MAX_MESSAGE_BYTES;
/// Additional bytes of memory allowed per byte of input.
const MEMORY_LIMIT_PER_INPUT_BYTE: usize = 64;

fn arbitrary_frame_kind() -> FrameKind {
    draw::pick(&[FrameKind::Control, FrameKind::Bulk, FrameKind::Ack])
}

fn arbitrary_frame_stream() -> Vec<u8> {
    let mut stream = Vec::new();
    for _ in 0..draw::below(5) {
        let start = stream.len();
        write_frame(arbitrary_frame_kind(), draw::number(), draw::number(), &[&draw::bytes(100)], &mut stream);
        if draw::one_in(4) {
            // Mutate the body (everything after the length and checksum), then recompute those two fields so that the
            // decoder still parses the body.
            let mut body = stream.split_off(start + 8);
            mutate::bytes(&mut body);
            stream.truncate(start);
            stream.extend((body.len() as u32).to_le_bytes());
            stream.extend(crc32fast::hash(&body).to_le_bytes());
            stream.extend(body);
        }
        if draw::one_in(10) {
            stream.extend(GOODBYE);
        }
    }
    if draw::one_in(2) {
        mutate::bytes(&mut stream);
    }
    stream
}

fn encode_and_decode(frame: &Frame) -> Option<WireItem> {
    let mut bytes = Vec::new();
    write_frame(frame.kind, frame.sequence, frame.ack_sequence, &[&frame.payload], &mut bytes);
    let mut decoder = FrameDecoder::default();
    decoder.push(&bytes);
    decoder.next_item().expect("a freshly encoded frame is valid")
}

#[test]
fn decode_frames() {
    check!(|| {
        let stream = arbitrary_frame_stream();
        let chunk_size = 1 + draw::below(200);
        with_memory_limit(8 * stream.len() + (4 << 10), || {
            let mut decoder = FrameDecoder::default();
            for chunk in stream.chunks(chunk_size) {
                decoder.push(chunk);
                loop {
                    // A mutation has produced a compressed frame. Those have their own target and memory limit.
                    if decoder.needs_inflating() {
                        return;
                    }
                    match decoder.next_item() {
                        Ok(Some(WireItem::Frame(frame))) => {
                            assert_eq!(encode_and_decode(&frame), Some(WireItem::Frame(frame.clone())));
                        }
                        Ok(Some(WireItem::Goodbye)) => {}
                        Ok(None) => break,
                        Err(error) => return drop(error.to_string()),
                    }
                }
            }
        });
    });
}

#[test]
fn decode_compressed_frames() {
    check!(|| {
        let compressed = compress(arbitrary_frame_stream().repeat(1 + draw::below(50)));
        // Keep the checksum valid, so that the damage reaches the decompressor.
        let mut deflated = compressed.get(25..).unwrap_or_default().to_vec();
        if draw::one_in(2) {
            mutate::bytes(&mut deflated);
        }
        let mut stream = Vec::new();
        write_compressed_frame(&deflated, &mut stream);
        with_memory_limit(4 * MAX_INFLATED_BYTES, || {
            let mut decoder = FrameDecoder::default();
            decoder.push(&stream);
            while let Ok(Some(_)) = decoder.next_item().map_err(|error| error.to_string()) {}
        });
    });
}

fn arbitrary_hello() -> Hello {
    let fragments = ["0.1.0", "mandelbrot", "\n", "=", ",", "\u{1b}[2J", "\u{1f600}", "session", "\0"];
    Hello {
        version: draw::number() as u16,
        role: draw::pick(&[PeerRole::Agent, PeerRole::Manager]),
        build: draw::text(&fragments, 100),
        target: draw::text(&fragments, 4),
        cores: draw::number() as u32,
        memory_bytes: draw::number(),
        batch: BatchId::parse(draw::pick(&["k3f9", "x"])),
        session: draw::one_in(2).then(|| SessionId(draw::number())),
        epoch: Epoch(draw::number() as u32),
        last_received: draw::number(),
        is_sole_agent: draw::one_in(2),
        adopts_attempts: draw::one_in(2),
        has_stored_results: draw::one_in(2),
        environment: HostEnvironment {
            logout_kill_delay: draw::one_in(2).then(|| Duration::from_millis(draw::number())),
            locale_fallback: draw::one_in(2).then(|| draw::text(&fragments, 4)),
        },
    }
}

#[test]
fn decode_handshake() {
    check!(|| {
        let mut bytes = match draw::below(8) {
            0 => GOODBYE.to_vec(),
            1 => [&MAGIC[..], &draw::bytes(60)].concat(),
            _ => arbitrary_hello().encode(),
        };
        mutate::bytes(&mut bytes);
        with_memory_limit(MEMORY_LIMIT_PER_INPUT_BYTE * bytes.len() + (64 << 10), || {
            let Ok(Some((message, length))) = HandshakeMessage::decode(&bytes) else { return };
            assert!(length <= bytes.len());
            if let HandshakeMessage::Hello(hello) = message {
                let encoded = hello.encode();
                let decoded = HandshakeMessage::decode(&encoded).map_err(|error| error.to_string());
                assert_eq!(decoded, Ok(Some((HandshakeMessage::Hello(hello.clone()), encoded.len()))));
                drop(hello.check_compatibility("0.1.0").map_err(|error| error.to_string()));
            }
        });
    });
}

/// Checks that any input that decodes successfully is re-encoded to the same bytes.
fn check_message_round_trip<T: Serialize + DeserializeOwned>() {
    let mut bytes = codec::encode(&arbitrary::value::<T>()).unwrap_or_default();
    match draw::below(20) {
        0 => bytes = draw::bytes(300),
        1 => {}
        _ => mutate::bytes(&mut bytes),
    }
    with_memory_limit(BASE_MEMORY_LIMIT_BYTES + MEMORY_LIMIT_PER_INPUT_BYTE * bytes.len(), || {
        match codec::decode::<T>(&bytes) {
            Ok(message) => {
                assert_eq!(codec::encode(&message).expect("a decoded message is within the size limit"), bytes);
            }
            Err(error) => {
                let _ = error.to_string();
            }
        }
    });
}

#[test]
fn decode_messages_to_agent() {
    check!(check_message_round_trip::<ToAgent>);
}

#[test]
fn decode_messages_to_manager() {
    check!(check_message_round_trip::<ToManager>);
}

/// Generates a frame from the peer. Its sequence and acknowledgment numbers are usually, but not always, valid.
fn arbitrary_peer_frame(session: &Session, last_sent: u64) -> Frame {
    let expected_sequence = session.last_received().wrapping_add(1);
    let sequence = if draw::one_in(5) { draw::number() } else { expected_sequence };
    let ack_sequence = if draw::one_in(5) { draw::number() } else { last_sent.wrapping_sub(draw::below(3) as u64) };
    Frame { kind: arbitrary_frame_kind(), sequence, ack_sequence, payload: draw::bytes(40).into() }
}

/// Performs one random operation on `session`, and updates `last_sent`, the highest sequence number that it has sent.
fn apply_arbitrary_session_step(now: Timestamp, session: &mut Session, last_sent: &mut u64) {
    let data = || Bytes::from(draw::bytes(100));
    match draw::below(8) {
        0 => session.send(draw::bytes(50)),
        1 => session.send_chunk(draw::number(), data()),
        2 => session.send_final_chunk(draw::number(), data(), draw::bytes(9)),
        3 => {
            let previous_last_received = session.last_received();
            if session.resume(now, if draw::one_in(3) { draw::number() } else { *last_sent }).is_ok() {
                assert_eq!(session.last_received(), previous_last_received);
            }
        }
        4 => {
            let out = session.poll_transmit(now).unwrap_or_default();
            let mut decoder = FrameDecoder::default();
            decoder.push(&out);
            while let Some(WireItem::Frame(frame)) = decoder.next_item().expect("the session emits valid frames") {
                *last_sent = (*last_sent).max(frame.sequence);
            }
        }
        _ => {
            let previous_last_received = session.last_received();
            let frame = arbitrary_peer_frame(session, *last_sent);
            let has_sequence = frame.kind != FrameKind::Ack;
            let is_accepted = session.on_frame(now, frame).is_ok();
            assert_eq!(session.last_received(), previous_last_received + u64::from(is_accepted && has_sequence));
        }
    }
}

#[test]
fn apply_session_steps() {
    check!(|| with_memory_limit(256 << 10, || {
        let mut now = Timestamp::default();
        let mut session = Session::new(now, Duration::from_secs(10));
        let mut last_sent = 0;
        for _ in 0..draw::below(60) {
            now = now + Duration::from_micros(draw::number() % 10_000_000);
            apply_arbitrary_session_step(now, &mut session, &mut last_sent);
        }
        session.into_unacknowledged();
    }));
}

fn arbitrary_record_stream() -> Vec<u8> {
    let mut stream = Vec::new();
    for _ in 0..draw::below(5) {
        let entry: FileEntry = arbitrary::value();
        let (channel, bytes) = match draw::below(4) {
            0 => (CaptureChannel::Stdout, draw::bytes(50)),
            1 => (CaptureChannel::Content, draw::bytes(50)),
            _ => (CaptureChannel::Entry, files::encode_entry(&entry).unwrap_or_default()),
        };
        stream.extend(capture::encode_header(channel, bytes.len() as u32));
        stream.extend(bytes);
    }
    mutate::bytes(&mut stream);
    stream
}

#[test]
fn decode_capture_stream() {
    check!(|| {
        let stream = arbitrary_record_stream();
        let chunk_size = 1 + draw::below(200);
        with_memory_limit(BASE_MEMORY_LIMIT_BYTES + MEMORY_LIMIT_PER_INPUT_BYTE * stream.len(), || {
            let mut splitter = RecordSplitter::default();
            let mut decoder = FileEntryDecoder::default();
            for chunk in stream.chunks(chunk_size) {
                let result = splitter.push(chunk, |channel, bytes| {
                    if channel == CaptureChannel::Entry {
                        for entry in decoder.push(bytes).into_iter().flatten() {
                            check_entry(&entry);
                        }
                    }
                });
                if result.is_err() {
                    return;
                }
            }
        });
    });
}

/// Checks that a decoded entry can be encoded and inspected without a panic, and that validation rejects `..`.
fn check_entry(entry: &FileEntry) {
    assert!(files::encode_entry(entry).is_some());
    entry.modified();
    if entry.validation_error().is_none() {
        assert!(!entry.path.split(|byte| *byte == b'/').any(|name| name == b".."));
    }
}

#[test]
fn match_output_patterns() {
    let fragments =
        ["*", "**", "**/", "?", "[", "]", "[a-b]", "{", "}", ",", "{a,*}", "!", "\\", "/", "a", "b", "\u{e4}"];
    check!(|| {
        let mut text = draw::text(&fragments, 24).into_bytes();
        if draw::one_in(4) {
            mutate::bytes(&mut text);
        }
        let path = draw::text(&["a", "b", "/", "\u{e4}"], 200);
        with_memory_limit(64 * (text.len() + path.len()) + 1_024, || {
            let pattern = OutputPattern { text, is_glob: true };
            pattern.covers(path.as_bytes());
            pattern.base_dir();
        });
    });
}
