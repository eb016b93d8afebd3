//! Tests for compressed frames, and for when a session uses them.

use std::time::Duration;

use bytes::Bytes;

use super::simulated_link::{Link, SenderStats, Simulation, transfer_time};
use crate::compression::MAX_INFLATED_BYTES;
use crate::files::BlobId;
use crate::frame::{FrameDecoder, FrameError, FrameKind, WireItem, compress, write_frame};

const SLOW_LINK: Link = Link::new(1, 20.0);
const FAST_LINK: Link = Link::new(1, 1_000.0);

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

fn compressing_simulation(link: Link) -> Simulation {
    let mut simulation = Simulation::new(link, 1);
    simulation.session(0).enable_compression();
    simulation
}

fn transfer(simulation: &mut Simulation, data: &[u8]) -> SenderStats {
    simulation.session(0).send_chunk(0, Bytes::copy_from_slice(data));
    simulation.run_until_idle(0);
    let stats = simulation.take_stats(0);
    assert_eq!(stats.delivered_bytes, data.len());
    stats
}

/// Sends `data` as a task prints it: in pieces of `piece_bytes`, at an average of `bytes_per_s`.
fn stream(simulation: &mut Simulation, data: &[u8], piece_bytes: usize, bytes_per_s: u64) -> SenderStats {
    for piece in data.chunks(piece_bytes) {
        simulation.session(0).send_chunk(0, Bytes::copy_from_slice(piece));
        simulation.run_for(transfer_time(piece.len(), bytes_per_s));
    }
    simulation.run_until_idle(0);
    simulation.take_stats(0)
}

#[test]
fn gradual_output_is_compressed_like_a_file_only_on_slow_link() {
    let data = text(8 << 20);
    let slow_link = Link::new(0, 50.0);
    let file_bytes = transfer(&mut compressing_simulation(slow_link), &data).wire_bytes;
    for (piece_bytes, bytes_per_s) in
        [(4 << 10, 7_000_000), (8 << 10, 10_000_000), (64 << 10, 15_000_000), (256 << 10, 3_000_000)]
    {
        let wire_bytes = stream(&mut compressing_simulation(slow_link), &data, piece_bytes, bytes_per_s).wire_bytes;
        assert!(wire_bytes < file_bytes * 5 / 3, "{wire_bytes} instead of {file_bytes} for pieces of {piece_bytes}");
        assert_eq!(stream(&mut compressing_simulation(FAST_LINK), &data, piece_bytes, bytes_per_s).compressor_bytes, 0);
    }
}

#[test]
fn text_is_compressed_from_the_start_on_slow_or_distant_link() {
    let data = text(2 << 20);
    let best_bytes = compress(data.clone()).len();
    for link in [SLOW_LINK, Link { send_buffer_bytes: 0, ..SLOW_LINK }, Link::new(200, 20.0), Link::new(300, 1_000.0)] {
        let wire_bytes = transfer(&mut compressing_simulation(link), &data).wire_bytes;
        assert!(wire_bytes < best_bytes * 5 / 4 + (48 << 10), "{wire_bytes} instead of {best_bytes} on {link:?}");
    }
}

#[test]
fn compressor_is_rarely_used_where_it_cannot_help() {
    let length = 2 << 20;
    assert_eq!(transfer(&mut Simulation::new(SLOW_LINK, 1), &text(length)).compressor_bytes, 0);
    assert!(transfer(&mut compressing_simulation(FAST_LINK), &text(length)).compressor_bytes < length / 16);
    assert!(transfer(&mut compressing_simulation(SLOW_LINK), &noise(length)).compressor_bytes < length / 6);
}

#[test]
fn compression_ends_when_the_compressor_is_the_bottleneck() {
    let mut simulation = compressing_simulation(SLOW_LINK);
    assert!(transfer(&mut simulation, &text(64 << 10)).compressor_bytes > 0);
    simulation.link = FAST_LINK;
    let data = text(1 << 20).repeat(16);
    let compressor_bytes = transfer(&mut simulation, &data).compressor_bytes;
    assert!(compressor_bytes < data.len() / 2, "{compressor_bytes}");
}

#[test]
fn earlier_queue_does_not_slow_down_large_transfer_on_fast_link() {
    let mut simulation = compressing_simulation(Link::new(0, 50.0));
    assert!(stream(&mut simulation, &text(1 << 20), 8 << 10, 8_000_000).compressor_bytes > 0);
    simulation.link = FAST_LINK;
    let compressor_bytes = transfer(&mut simulation, &text(8 << 20)).compressor_bytes;
    assert!(compressor_bytes < 1 << 20, "{compressor_bytes}");
}

#[test]
fn queue_stays_short_when_data_becomes_incompressible() {
    let data = [vec![0; 8 << 20], noise(2 << 20)].concat();
    let delay = transfer(&mut compressing_simulation(SLOW_LINK), &data).max_queue_delay;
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
