//! Printing that is stopped after any byte, and continued by another printer.

use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use titan_platform::sync::lock;
use titan_proto::capture::header;
use titan_proto::id::{Epoch, JobId};
use titan_spec::batch::printing::Order;
use titan_store::spool::spool_of;

use super::*;
use crate::tasks::Asked;

const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 1 };

type Streams = Arc<Mutex<[Vec<u8>; 2]>>;

/// A reader that stops after some bytes.
struct Reader {
    streams: Streams,
    room: usize,
}

impl Console for Reader {
    fn write(&mut self, channel: Channel, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(self.room);
        self.room -= length;
        lock(&self.streams)[usize::from(channel == Channel::Stderr)].extend(&bytes[..length]);
        if length == 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(length) }
    }

    fn wait(&mut self, _channel: Channel) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

struct Fixture {
    batch: tempfile::TempDir,
    spool: Spool,
    output: TaskOutput,
    streams: Streams,
}

impl Fixture {
    /// Stores the result of an attempt.
    fn new(output: TaskOutput, result: &[u8]) -> Self {
        let batch = tempfile::tempdir().unwrap();
        let spool = spool_of(batch.path());
        spool.prepare().unwrap();
        let mut writer = spool.writer(u64::MAX, 1);
        writer.append(ATTEMPT, result).unwrap();
        writer.end(ATTEMPT).unwrap();
        Self { batch, spool, output, streams: Streams::default() }
    }

    /// Runs one printer until it is done or its reader stops.
    fn print(&self, room: usize, start: impl FnOnce(&mut Printer) -> io::Result<()>) -> io::Result<()> {
        let reader = Box::new(Reader { streams: Arc::clone(&self.streams), room });
        let mut printer = Printer::open(reader, self.output.clone(), self.batch.path(), self.spool.clone(), &|_| true)?;
        start(&mut printer)?;
        while printer.step()? == Step::Progressed {}
        printer.close();
        Ok(())
    }
}

fn record(channel: Channel, bytes: &[u8]) -> Vec<u8> {
    [&header(channel, bytes.len() as u32), bytes].concat()
}

fn start_running(printer: &mut Printer) -> io::Result<()> {
    printer.follow(ATTEMPT, TASK, &[b"tag".to_vec()])?;
    printer.start_new_lines()
}

fn start_ended(printer: &mut Printer) -> io::Result<()> {
    let state = Lifecycle::Failed;
    let attempt = Some(ATTEMPT);
    let end =
        TaskEnd { task: TASK, state, attempt, attempts: 1, host: None, has_result: true, process: None, reason: None };
    let asked = Asked { values: vec![b"tag".to_vec()], ..Asked::default() };
    printer.spool.keep(ATTEMPT, TASK)?;
    printer.start(&TaskRecord { end, host: None, asked, committed: Vec::new(), ended: Duration::ZERO }, None)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_byte_is_printed_once_wherever_printing_stops(
        records in prop::collection::vec((0..2_usize, prop_oneof![1..99_usize, 1..=65_536_usize]), 0..6),
        stops in prop::collection::vec(prop_oneof![0..99_usize, 0..50_000_usize], 0..6),
        (tags, is_live) in any::<(bool, bool)>(),
    ) {
        let (mut result, mut expected) = (Vec::new(), [Vec::new(), Vec::new()]);
        for (stream, length) in records {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            result.extend(record(STREAMS[stream], &bytes));
            expected[stream].extend(bytes);
        }
        result.extend([record(Channel::Entry, b"a file"), record(Channel::Content, b"its bytes")].concat());
        let tag = if tags { Tag::Values } else { Tag::None };
        let output = if is_live { TaskOutput::Lines { tag } } else { TaskOutput::grouped(Order::Completion, tag) };
        let fixture = Fixture::new(output, &result);
        for room in stops {
            fixture.print(room, if is_live { start_running } else { start_ended })?;
        }
        fixture.print(usize::MAX, start_ended)?;
        let expected = expected.map(|bytes| if tags { Tagged::new(&[b"tag".to_vec()]).apply(&bytes) } else { bytes });
        prop_assert!(*lock(&fixture.streams) == expected);
    }
}

#[test]
fn a_torn_line_is_completed_even_if_its_attempt_is_gone() {
    let fixture = Fixture::new(TaskOutput::Lines { tag: Tag::None }, &record(Channel::Stdout, b"one\ntwo\nthree\n"));
    fixture.print(5, start_running).unwrap();
    for room in [0, 1, 99, 99] {
        fixture.print(room, |_| Ok(())).unwrap();
    }
    assert_eq!(lock(&fixture.streams)[STDOUT], b"one\ntwo\n");
}

#[test]
fn a_malformed_result_is_an_error() {
    let error = Fixture::new(TaskOutput::default(), b"no record").print(99, start_ended).unwrap_err();
    assert_eq!(error.to_string(), "the captured stdout and stderr are malformed");
}
