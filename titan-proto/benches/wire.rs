//! Benchmarks for encoding and decoding messages and frames. Run with `cargo bench -p titan-proto`.

use std::hint::black_box;

use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};

use titan_proto::codec;
use titan_proto::frame::{FrameDecoder, FrameKind, write_frame};
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::{TaskPayload, ToAgent};

/// Payload sizes in bytes: a full frame of bulk data, and a typical control message.
const PAYLOAD_SIZES: [usize; 2] = [16 << 10, 40];
/// Number of messages or frames that each benchmark iteration processes.
const ITEMS_PER_ITERATION: u32 = 1_000;

fn main() {
    divan::main();
}

fn start_message(number: u32) -> ToAgent {
    let attempt = AttemptId { epoch: Epoch(1), number };
    ToAgent::Start {
        attempt,
        task: TaskId { job: JobId(0), index: number },
        attempt_count: 1,
        payload: TaskPayload::Kernel,
    }
}

#[divan::bench]
fn encode_start_message(bencher: Bencher<'_, '_>) {
    bencher.counter(ItemsCount::new(ITEMS_PER_ITERATION)).bench(|| {
        for number in 0..ITEMS_PER_ITERATION {
            let _ = black_box(codec::encode(&start_message(number)));
        }
    });
}

#[divan::bench]
fn decode_start_message(bencher: Bencher<'_, '_>) {
    let bytes = codec::encode(&start_message(7)).expect("the message is within the size limit");
    bencher.counter(ItemsCount::new(ITEMS_PER_ITERATION)).bench(|| {
        for _ in 0..ITEMS_PER_ITERATION {
            let _ = black_box(codec::decode::<ToAgent>(black_box(&bytes)));
        }
    });
}

#[divan::bench(args = PAYLOAD_SIZES)]
fn write_frames(bencher: Bencher<'_, '_>, payload_bytes: usize) {
    let payload = vec![7; payload_bytes];
    bencher
        .counter(BytesCount::new(u64::from(ITEMS_PER_ITERATION) * payload_bytes as u64))
        .bench(|| encode_frames(&payload));
}

#[divan::bench(args = PAYLOAD_SIZES)]
fn read_frames(bencher: Bencher<'_, '_>, payload_bytes: usize) {
    let stream = encode_frames(&vec![7; payload_bytes]);
    bencher.counter(BytesCount::new(u64::from(ITEMS_PER_ITERATION) * payload_bytes as u64)).bench(|| {
        let mut decoder = FrameDecoder::default();
        let mut frame_count = 0;
        for chunk in stream.chunks(64 << 10) {
            decoder.push(chunk);
            while decoder.next_item().expect("the frames are valid").is_some() {
                frame_count += 1;
            }
        }
        assert_eq!(frame_count, ITEMS_PER_ITERATION);
    });
}

fn encode_frames(payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for number in 1..=ITEMS_PER_ITERATION {
        write_frame(FrameKind::Bulk, number.into(), 0, &[payload], &mut out);
    }
    out
}
