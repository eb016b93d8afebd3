//! Fuzz targets for everything that one side reads from the other.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

use crate::capture::{self, Channel, Splitter};
use crate::codec::{self, MAX_MESSAGE_BYTES};
use crate::files::{self, Entry, EntryReader, OutputPattern};
use crate::frame::{Decoder, Frame, FrameKind, Received, write_frame};
use crate::handshake::{GOODBYE, Hello, MAGIC, Opening, Role, Surroundings};
use crate::id::{BatchId, Epoch, SessionId};
use crate::message::{ToAgent, ToManager};
use crate::session::Session;
use crate::time::Timestamp;

/// Memory that any message may take, in bytes. It covers a list that only claims to be long, and what items take beyond
/// their encoded bytes.
const MESSAGE_BOUND_BYTES: usize = 4 * MAX_MESSAGE_BYTES;
/// Most bytes of memory for each byte of a message.
const GROWTH: usize = 64;

fn kind() -> FrameKind {
    draw::pick(&[FrameKind::Control, FrameKind::Bulk, FrameKind::Ack])
}

fn stream_of_frames() -> Vec<u8> {
    let mut stream = Vec::new();
    for _ in 0..draw::below(5) {
        let start = stream.len();
        write_frame(kind(), draw::number(), draw::number(), &[&draw::bytes(100)], &mut stream);
        if draw::one_in(4) {
            // Changes the body and gives it a correct checksum.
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

fn again(frame: &Frame) -> Option<Received> {
    let mut bytes = Vec::new();
    write_frame(frame.kind, frame.sequence, frame.acknowledged, &[&frame.payload], &mut bytes);
    let mut decoder = Decoder::default();
    decoder.push(&bytes);
    decoder.next_frame().expect("it was written just now")
}

#[test]
fn frames() {
    check!(|| {
        let stream = stream_of_frames();
        let cut = 1 + draw::below(200);
        with_memory_limit(8 * stream.len() + (4 << 10), || {
            let mut decoder = Decoder::default();
            for piece in stream.chunks(cut) {
                decoder.push(piece);
                loop {
                    match decoder.next_frame() {
                        Ok(Some(Received::Frame(frame))) => {
                            assert_eq!(again(&frame), Some(Received::Frame(frame.clone())));
                        }
                        Ok(Some(Received::Goodbye)) => {}
                        Ok(None) => break,
                        Err(error) => return drop(error.to_string()),
                    }
                }
            }
        });
    });
}

fn hello() -> Hello {
    let words = ["0.1.0", "mandelbrot", "\n", "=", ",", "\u{1b}[2J", "\u{1f600}", "session", "\0"];
    Hello {
        version: draw::number() as u16,
        role: draw::pick(&[Role::Agent, Role::Manager]),
        build: draw::text(&words, 100),
        target: draw::text(&words, 4),
        cores: draw::number() as u32,
        memory_bytes: draw::number(),
        kernels: (0..draw::below(300)).map(|_| draw::text(&words, 4)).collect(),
        batch: BatchId::parse(draw::pick(&["k3f9", "x"])),
        session: draw::one_in(2).then(|| SessionId(draw::number())),
        epoch: Epoch(draw::number() as u32),
        last_seen: draw::number(),
        is_alone: draw::one_in(2),
        adopts: draw::one_in(2),
        surroundings: Surroundings {
            end_after_logout: draw::one_in(2).then(|| Duration::from_millis(draw::number())),
            locale: draw::one_in(2).then(|| draw::text(&words, 4)),
        },
    }
}

#[test]
fn openings() {
    check!(|| {
        let mut bytes = match draw::below(8) {
            0 => GOODBYE.to_vec(),
            1 => [&MAGIC[..], &draw::bytes(60)].concat(),
            _ => hello().encode(),
        };
        mutate::bytes(&mut bytes);
        with_memory_limit(GROWTH * bytes.len() + (64 << 10), || {
            let Ok(Some((opening, length))) = Opening::decode(&bytes) else { return };
            assert!(length <= bytes.len());
            if let Opening::Hello(hello) = opening {
                let encoded = hello.encode();
                let decoded = Opening::decode(&encoded).map_err(|error| error.to_string());
                assert_eq!(decoded, Ok(Some((Opening::Hello(hello.clone()), encoded.len()))));
                drop(hello.check("0.1.0").map_err(|error| error.to_string()));
            }
        });
    });
}

/// Checks that a decoded message encodes to exactly the bytes that it was read from.
fn message<T: Serialize + DeserializeOwned>() {
    let mut bytes = codec::encode(&arbitrary::value::<T>()).unwrap_or_default();
    match draw::below(20) {
        0 => bytes = draw::bytes(300),
        1 => {}
        _ => mutate::bytes(&mut bytes),
    }
    with_memory_limit(MESSAGE_BOUND_BYTES + GROWTH * bytes.len(), || match codec::decode::<T>(&bytes) {
        Ok(message) => assert_eq!(codec::encode(&message).expect("it was as long before"), bytes),
        Err(error) => drop(error.to_string()),
    });
}

#[test]
fn messages_to_agents() {
    check!(message::<ToAgent>);
}

#[test]
fn messages_to_managers() {
    check!(message::<ToManager>);
}

/// Makes the next frame of a peer. Its numbers are often right, but not always.
fn next_frame(session: &Session, sent: u64) -> Frame {
    let near = session.last_seen().wrapping_add(1);
    let sequence = if draw::one_in(5) { draw::number() } else { near };
    let acknowledged = if draw::one_in(5) { draw::number() } else { sent.wrapping_sub(draw::below(3) as u64) };
    Frame { kind: kind(), sequence, acknowledged, payload: draw::bytes(40).into() }
}

fn step(now: Timestamp, session: &mut Session, sent: &mut u64) {
    let data = || Bytes::from(draw::bytes(100));
    match draw::below(8) {
        0 => session.send(draw::bytes(50)),
        1 => session.send_chunk(draw::number(), data()),
        2 => session.send_bulk(draw::number(), data(), draw::bytes(9)),
        3 => {
            let before = session.last_seen();
            if session.resume(now, if draw::one_in(3) { draw::number() } else { *sent }).is_ok() {
                assert_eq!(session.last_seen(), before);
            }
        }
        4 => {
            let out = session.poll_transmit(now).unwrap_or_default();
            let mut decoder = Decoder::default();
            decoder.push(&out);
            while let Some(Received::Frame(frame)) = decoder.next_frame().expect("it is this side's own") {
                *sent = (*sent).max(frame.sequence);
            }
        }
        _ => {
            let before = session.last_seen();
            let frame = next_frame(session, *sent);
            let is_numbered = frame.kind != FrameKind::Ack;
            let is_taken = session.on_frame(now, frame).is_ok();
            assert_eq!(session.last_seen(), before + u64::from(is_taken && is_numbered));
        }
    }
}

#[test]
fn sessions() {
    check!(|| with_memory_limit(256 << 10, || {
        let mut now = Timestamp::default();
        let mut session = Session::new(now, Duration::from_secs(10));
        let mut sent = 0;
        for _ in 0..draw::below(60) {
            now = now + Duration::from_micros(draw::number() % 10_000_000);
            step(now, &mut session, &mut sent);
        }
        session.into_unacknowledged();
    }));
}

fn records() -> Vec<u8> {
    let mut stream = Vec::new();
    for _ in 0..draw::below(5) {
        let entry: Entry = arbitrary::value();
        let (channel, bytes) = match draw::below(4) {
            0 => (Channel::Stdout, draw::bytes(50)),
            1 => (Channel::Content, draw::bytes(50)),
            _ => (Channel::Entry, files::encode_entry(&entry).unwrap_or_default()),
        };
        stream.extend(capture::header(channel, bytes.len() as u32));
        stream.extend(bytes);
    }
    mutate::bytes(&mut stream);
    stream
}

#[test]
fn captured_records() {
    check!(|| {
        let stream = records();
        let cut = 1 + draw::below(200);
        with_memory_limit(MESSAGE_BOUND_BYTES + GROWTH * stream.len(), || {
            let (mut splitter, mut reader) = (Splitter::default(), EntryReader::default());
            for piece in stream.chunks(cut) {
                let split = splitter.push(piece, |channel, bytes| {
                    if channel == Channel::Entry {
                        reader.push(bytes).into_iter().flatten().for_each(|entry| judge(&entry));
                    }
                });
                if split.is_err() {
                    return;
                }
            }
        });
    });
}

fn judge(entry: &Entry) {
    assert!(files::encode_entry(entry).is_some());
    entry.modified();
    if entry.problem().is_none() {
        assert!(!entry.place.split(|byte| *byte == b'/').any(|name| name == b".."));
    }
}

#[test]
fn patterns_of_outputs() {
    let parts = ["*", "**", "**/", "?", "[", "]", "[a-b]", "{", "}", ",", "{a,*}", "!", "\\", "/", "a", "b", "\u{e4}"];
    check!(|| {
        let mut text = draw::text(&parts, 24).into_bytes();
        if draw::one_in(4) {
            mutate::bytes(&mut text);
        }
        let place = draw::text(&["a", "b", "/", "\u{e4}"], 200);
        with_memory_limit(64 * (text.len() + place.len()) + 1_024, || {
            let pattern = OutputPattern { text, is_glob: true };
            pattern.covers(place.as_bytes());
            pattern.known_folder();
        });
    });
}
