//! Tests for compressed frames, and for when a session uses them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::compression::MAX_INFLATED_BYTES;
use crate::files::BlobId;
use crate::frame::{FrameDecoder, FrameError, FrameKind, WireItem, compress, write_frame};
use crate::session::{IncomingPayload, Session};
use crate::time::Timestamp;

const COMPRESSOR_BYTES_PER_S: u64 = 20_000_000;
const SLOW_LINK: Link = Link { bytes_per_s: 2_500_000, initial_stall: Duration::ZERO, has_buffer: true };
const FAST_LINK: Link = Link { bytes_per_s: 125_000_000, ..SLOW_LINK };

#[derive(Clone, Copy)]
struct Link {
    bytes_per_s: u64,
    initial_stall: Duration,
    /// Without a buffer, a write returns when its bytes have been sent.
    has_buffer: bool,
}

fn text(length: usize) -> Vec<u8> {
    (0..).flat_map(|row| format!("{row},station-{},calibrated\n", row % 40).into_bytes()).take(length).collect()
}

fn noise(length: usize) -> Vec<u8> {
    (0..u32::MAX).flat_map(|index| BlobId::of(index.to_le_bytes()).0).take(length).collect()
}

fn decode_all(wire: &[u8]) -> Result<Vec<WireItem>, FrameError> {
    let mut decoder = FrameDecoder::default();
    decoder.push(wire);
    std::iter::from_fn(|| decoder.next_item().transpose()).collect()
}

fn bulk_frame(payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(FrameKind::Bulk, 1, 0, &[payload], &mut frame);
    frame
}

#[derive(Default)]
struct TransferCost {
    wire_bytes: usize,
    /// Number of bytes that were passed to the compressor.
    compressor_bytes: usize,
    max_queue_delay: Duration,
}

/// Sends `data` from one session to another over a simulated link, and checks that it arrives. The sender reads
/// acknowledgments only when it has nothing to write.
fn transfer(data: &[u8], link: Link, is_enabled: bool) -> TransferCost {
    const RTT: Duration = Duration::from_millis(1);
    let mut now = Timestamp::default();
    let [mut sender, mut receiver] = [(); 2].map(|()| Session::new(now, Duration::from_secs(3_600)));
    if is_enabled {
        sender.enable_compression();
    }
    sender.send_chunk(0, Bytes::copy_from_slice(data));
    let mut link_idle_at = now + link.initial_stall;
    let mut acks = VecDeque::new();
    let mut received = Vec::new();
    let mut cost = TransferCost::default();
    let frames = |wire: &[u8]| {
        decode_all(wire).unwrap().into_iter().map(|item| match item {
            WireItem::Frame(frame) => frame,
            WireItem::Goodbye => panic!("unexpected goodbye"),
        })
    };
    while !sender.is_idle() {
        while let Some(mut wire) = sender.poll_transmit(now) {
            if sender.should_compress(now) {
                cost.compressor_bytes += wire.len();
                now = now + Duration::from_micros(wire.len() as u64 * 1_000_000 / COMPRESSOR_BYTES_PER_S);
                wire = compress(wire);
                sender.on_compressed(now, wire.len());
            }
            cost.wire_bytes += wire.len();
            cost.max_queue_delay = cost.max_queue_delay.max(link_idle_at.since(now));
            link_idle_at =
                link_idle_at.max(now) + Duration::from_micros(wire.len() as u64 * 1_000_000 / link.bytes_per_s);
            if !link.has_buffer {
                now = link_idle_at;
            }
            for frame in frames(&wire) {
                if let IncomingPayload::Bulk { data, .. } = receiver.on_frame(now, frame).unwrap() {
                    received.extend(data);
                }
            }
            acks.push_back((link_idle_at + RTT, receiver.poll_transmit(now).unwrap()));
        }
        let (acked_at, ack) = acks.pop_front().unwrap();
        now = now.max(acked_at);
        frames(&ack).for_each(|frame| drop(sender.on_frame(now, frame).unwrap()));
    }
    assert!(received == data);
    cost
}

#[test]
fn text_is_compressed_on_slow_link() {
    let data = text(2 << 20);
    for has_buffer in [true, false] {
        assert!(transfer(&data, Link { has_buffer, ..SLOW_LINK }, true).wire_bytes < data.len() / 4);
    }
}

#[test]
fn compressor_is_rarely_used_where_it_cannot_help() {
    let length = 2 << 20;
    assert_eq!(transfer(&text(length), SLOW_LINK, false).compressor_bytes, 0);
    assert!(transfer(&text(length), FAST_LINK, true).compressor_bytes < length / 16);
    assert!(transfer(&noise(length), SLOW_LINK, true).compressor_bytes < length / 6);
}

#[test]
fn compression_ends_when_the_compressor_is_the_bottleneck() {
    let data = text(1 << 20).repeat(16);
    let cost = transfer(&data, Link { initial_stall: Duration::from_millis(10), ..FAST_LINK }, true);
    assert!((1..data.len() / 2).contains(&cost.compressor_bytes), "{}", cost.compressor_bytes);
}

#[test]
fn queue_stays_short_when_data_becomes_incompressible() {
    let data = [vec![0; 8 << 20], noise(2 << 20)].concat();
    let delay = transfer(&data, SLOW_LINK, true).max_queue_delay;
    assert!(delay < Duration::from_millis(150), "{delay:?}");
}

#[test]
fn invalid_compressed_frames_are_rejected() {
    let frame = bulk_frame(&[0; 10_000]);
    assert_eq!(decode_all(&compress(frame.clone())), decode_all(&frame));
    let oversized = bulk_frame(&vec![0; MAX_INFLATED_BYTES]);
    let truncated = frame[..9_000].to_vec();
    let nested = compress(frame).repeat(100);
    for frames in [oversized, truncated, nested] {
        assert_eq!(decode_all(&compress(frames)), Err(FrameError::InvalidCompression));
    }
}
