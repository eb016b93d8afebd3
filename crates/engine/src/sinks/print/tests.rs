//! Tests that printing can stop after any byte and resume in another printer.

use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use titan_platform::sync::lock;
use titan_proto::capture::encode_header;
use titan_proto::id::{Epoch, JobId};
use titan_spec::batch::output::OutputOrder;
use titan_store::spool::batch_spool;

use super::*;
use crate::tasks::TaskInvocation;

const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };

type CapturedStreams = Arc<Mutex<[Vec<u8>; 2]>>;

/// A console that accepts a limited number of bytes, and then blocks.
struct LimitedConsole {
    streams: CapturedStreams,
    remaining_bytes: usize,
}

impl Console for LimitedConsole {
    fn write(&mut self, channel: CaptureChannel, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(self.remaining_bytes);
        self.remaining_bytes -= length;
        lock(&self.streams)[usize::from(channel == CaptureChannel::Stderr)].extend(&bytes[..length]);
        if length == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(length) }
    }

    fn wait_writable(&mut self, _channel: CaptureChannel) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

struct PrinterFixture {
    batch_dir: tempfile::TempDir,
    spool: Spool,
    mode: TaskOutputMode,
    streams: CapturedStreams,
}

impl PrinterFixture {
    /// Creates a spool (a result store) that contains `result` as the output of [`ATTEMPT`].
    fn new(mode: TaskOutputMode, result: &[u8]) -> Self {
        let batch_dir = tempfile::tempdir().unwrap();
        let spool = batch_spool(batch_dir.path());
        spool.create_dir().unwrap();
        let max_partial_results = 1;
        let mut writer = spool.writer(u64::MAX, max_partial_results);
        writer.append(ATTEMPT, result).unwrap();
        writer.finish_unchecked(ATTEMPT).unwrap();
        Self { batch_dir, spool, mode, streams: CapturedStreams::default() }
    }

    /// Runs a new printer until it is idle or has printed `max_bytes`.
    fn print(
        &self,
        max_bytes: usize,
        start_printing: impl FnOnce(&mut OutputPrinter) -> io::Result<()>,
    ) -> io::Result<()> {
        let console = Box::new(LimitedConsole { streams: Arc::clone(&self.streams), remaining_bytes: max_bytes });
        let mut printer =
            OutputPrinter::open(console, self.mode.clone(), self.batch_dir.path(), self.spool.clone(), &|_| true)?;
        start_printing(&mut printer)?;
        while printer.step()? == PrintStep::Progressed {}
        printer.close();
        Ok(())
    }
}

fn encode_record(channel: CaptureChannel, bytes: &[u8]) -> Vec<u8> {
    [&encode_header(channel, bytes.len() as u32), bytes].concat()
}

fn start_running_attempt(printer: &mut OutputPrinter) -> io::Result<()> {
    printer.follow(ATTEMPT, TASK, &[b"tag".to_vec()])?;
    printer.start_new_lines()
}

fn start_finished_task(printer: &mut OutputPrinter) -> io::Result<()> {
    let state = TaskLifecycle::Failed;
    let attempt = Some(ATTEMPT);
    let outcome = TaskOutcome {
        task: TASK,
        state,
        attempt,
        attempt_count: 1,
        host: None,
        has_result: true,
        process: None,
        reason: None,
    };
    let invocation = TaskInvocation { values: vec![b"tag".to_vec()], ..TaskInvocation::default() };
    printer.spool.assign(ATTEMPT, TASK)?;
    printer.start_task(
        &TaskRecord {
            id: String::new(),
            outcome,
            host_name: None,
            invocation,
            output_paths: Vec::new(),
            finished_at: Duration::ZERO,
        },
        None,
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn prints_each_byte_once_wherever_printing_stops(
        records in prop::collection::vec((0..2_usize, prop_oneof![1..99_usize, 1..=65_536_usize]), 0..6),
        stop_after_bytes in prop::collection::vec(prop_oneof![0..99_usize, 0..50_000_usize], 0..6),
        (is_tagged, is_live) in any::<(bool, bool)>(),
    ) {
        let mut result = Vec::new();
        let mut expected = [Vec::new(), Vec::new()];
        for (stream, length) in records {
            let bytes: Vec<u8> = (0..length).map(|offset| (offset % 251) as u8).collect();
            result.extend(encode_record(STREAMS[stream], &bytes));
            expected[stream].extend(bytes);
        }
        result.extend([encode_record(CaptureChannel::Entry, b"a file"), encode_record(CaptureChannel::Content, b"its bytes")].concat());
        let tag = if is_tagged { LineTag::Values } else { LineTag::None };
        let mode = if is_live { TaskOutputMode::Lines { tag } } else { TaskOutputMode::grouped(OutputOrder::Completion, tag) };
        let fixture = PrinterFixture::new(mode, &result);
        for max_bytes in stop_after_bytes {
            fixture.print(max_bytes, if is_live { start_running_attempt } else { start_finished_task })?;
        }
        fixture.print(usize::MAX, start_finished_task)?;
        let expected = expected.map(|bytes| if is_tagged { LineTagger::new(&[b"tag".to_vec()]).apply(&bytes) } else { bytes });
        prop_assert!(*lock(&fixture.streams) == expected);
    }
}

#[test]
fn completes_partial_line_without_its_attempt() {
    let fixture = PrinterFixture::new(
        TaskOutputMode::Lines { tag: LineTag::None },
        &encode_record(CaptureChannel::Stdout, b"one\ntwo\nthree\n"),
    );
    // Stop after the first byte of the second line.
    fixture.print(5, start_running_attempt).unwrap();
    // Later printers know nothing of the attempt. Together they print the rest of that line exactly once.
    for max_bytes in [0, 1, 99, 99] {
        fixture.print(max_bytes, |_| Ok(())).unwrap();
    }
    assert_eq!(lock(&fixture.streams)[STDOUT], b"one\ntwo\n");
}

#[test]
fn malformed_result_is_error() {
    let error =
        PrinterFixture::new(TaskOutputMode::default(), b"no record").print(99, start_finished_task).unwrap_err();
    assert_eq!(error.to_string(), "the captured stdout and stderr are malformed");
}
