//! The encoded form of the messages, and the limits on it.

use super::*;
use crate::codec::{CodecError, MAX_MESSAGE_BYTES, decode, encode};
use crate::command::{Blank, CommandJob, CommandTask, ProcessEnd, Secret, Word, Workdir};
use crate::files::{BlobId, Content, Entry, EntryKind, FileSet, OutputPattern};
use crate::id::{AttemptId, Epoch, JobId, TaskId};
use crate::service::{Alive, Check, Endpoint, Port, Service};

fn attempt() -> AttemptId {
    AttemptId { epoch: Epoch(1), number: 2 }
}

fn configure() -> Configure {
    let batch = "b".to_owned();
    let host = "h".to_owned();
    Configure {
        batch,
        host,
        slots: 2,
        heartbeat_ms: 3,
        lease_ms: 4,
        ends_with_channel: false,
        cache_bytes: 5,
        reports_load: true,
        kept_key: 6,
        time_left_ms: None,
        declared_gpus: None,
        reports_gpus: false,
    }
}

fn command_job() -> CommandJob {
    CommandJob {
        name: "j".into(),
        env: vec![(vec![1], Secret(Word::from(&[2][..])))],
        setup: Some(Secret(vec![3])),
        workdir: Workdir::Folder(vec![4]),
        timeout_ms: 5,
        kill_after_ms: 6,
        nice: 7,
        cpus: 8,
        memory_bytes: 9,
        resources: vec![("r".into(), 10)],
        captures: true,
        service: Some(Box::new(service())),
        needs: vec!["s".into()],
        setup_has_inputs: true,
        project: Some(crate::command::ProjectId(13)),
        venv: Some(crate::files::BlobId([11; 32])),
        gpu_thousandths: 12,
    }
}

fn service() -> Service {
    Service {
        ports: vec![Port { name: "p".into(), number: 1 }],
        is_shared: true,
        ready: Check::Http { port: "p".into(), path: "/".into(), status: 2 },
        ready_within_ms: 3,
        alive: Some(Alive { check: Check::Connect("p".into()), every_ms: 4, tries: 5 }),
        stop_signal: 6,
    }
}

fn endpoint() -> Endpoint {
    Endpoint { address: [127, 0, 0, 1].into(), ports: vec![("p".into(), 7)] }
}

fn command_task() -> CommandTask {
    let words = vec![Word { text: vec![1], blanks: vec![(2, Blank::Slot)] }];
    let outputs = vec![OutputPattern { text: vec![6], is_glob: true }];
    let inputs = vec![FileSet::Job(JobId(7)), FileSet::Attempt(attempt())];
    CommandTask {
        words,
        number: 9,
        env: vec![(vec![3], Secret(Word::from(&[4][..])))],
        folder: None,
        stdin: Some(vec![5]),
        inputs,
        outputs,
        checkpoint: Some(crate::command::Checkpoint { path: vec![8], interval_ms: 10 }),
    }
}

fn entries() -> Vec<Entry> {
    let entry = |kind| Entry { place: vec![1], mode: 2, mtime_ns: 3, kind };
    let file = |content| EntryKind::File { bytes: 4, content };
    vec![
        entry(file(Content::Blob(BlobId([5; 32])))),
        entry(file(Content::Here(vec![6]))),
        entry(file(Content::Follows)),
        entry(EntryKind::Folder),
        entry(EntryKind::Link { target: vec![7] }),
    ]
}

fn process() -> Option<ProcessEnd> {
    Some(ProcessEnd { exit: Some(1), signal: Some(2), wall_us: 3, cpu_us: 4, max_rss_bytes: 5 })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn messages_to_agents_keep_their_bytes_within_a_protocol_version() {
    let attempt = attempt();
    let task = TaskId { job: JobId(3), index: 4 };
    let work = Work::Kernel { name: "m".into(), params: vec![9], timeout_ms: 0 };
    let golden = [
        (
            ToAgent::Configure(configure()),
            "000000000100000000000000620100000000000000680200000003000000000000000400000000000000000500000000000000010600000000000000000000",
        ),
        (
            ToAgent::Job { job: JobId(3), work },
            "01000000030000000000000001000000000000006d0100000000000000090000000000000000",
        ),
        (
            ToAgent::Start { attempt, task, tried: 5, part: Part::OfJob },
            "02000000010000000200000003000000040000000500000000000000",
        ),
        (
            ToAgent::Start { attempt, task, tried: 5, part: Part::Run { params: vec![1], index: 2 } },
            "0200000001000000020000000300000004000000050000000100000001000000000000000102000000",
        ),
        (
            ToAgent::Start { attempt, task, tried: 5, part: Part::Command(Box::new(command_task())) },
            "02000000010000000200000003000000040000000500000002000000010000000000000001000000000000000101000000000000000200000000000000090000000000000001000000000000000100000000000000030100000000000000040000000000000000000101000000000000000502000000000000000000000007000000010000000100000002000000010000000000000001000000000000000601010100000000000000080a00000000000000",
        ),
        (
            ToAgent::Job { job: JobId(3), work: Work::Command(command_job()) },
            "01000000030000000100000001000000000000006a010000000000000001000000000000000101000000000000000200000000000000000101000000000000000301010d00000000000000010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b01000000010000000000000004050000000000000006000000000000000700000008000000090000000000000001000000000000000100000000000000720a0000000c000000010101000000000000000100000000000000700100010200000001000000000000007001000000000000002f020003000000000000000101000000010000000000000070040000000000000005000000060000000100000000000000010000000000000073",
        ),
        (ToAgent::Recall { attempt }, "030000000100000002000000"),
        (ToAgent::Adopt { attempt, task, have: 7 }, "08000000010000000200000003000000040000000700000000000000"),
        (ToAgent::Forget { attempt }, "090000000100000002000000"),
        (ToAgent::Cancel { attempt }, "040000000100000002000000"),
        (ToAgent::Acknowledge { attempt }, "050000000100000002000000"),
        (
            ToAgent::Files { set: FileSet::Job(JobId(3)), entries: entries() },
            "060000000000000003000000050000000000000001000000000000000102000000030000000000000000000000040000000000000000000000050505050505050505050505050505050505050505050505050505050505050501000000000000000102000000030000000000000000000000040000000000000001000000010000000000000006010000000000000001020000000300000000000000000000000400000000000000020000000100000000000000010200000003000000000000000100000001000000000000000102000000030000000000000002000000010000000000000007",
        ),
        (
            ToAgent::Serving { service: "s".into(), endpoints: vec![endpoint()] },
            "0a0000000100000000000000730100000000000000000000007f00000101000000000000000100000000000000700700",
        ),
        (ToAgent::Retire { attempt }, "0b0000000100000002000000"),
        (ToAgent::Slots { slots: 3 }, "0c00000003000000"),
        (ToAgent::Piece { stream: 1, failure: Some("x".into()) }, "07000000010000000000000001010000000000000078"),
    ];
    for (message, bytes) in golden {
        assert_eq!(hex(&encode(&message).unwrap()), bytes, "{message:?}");
        assert_eq!(decode::<ToAgent>(&encode(&message).unwrap()).unwrap(), message);
    }
}

#[test]
fn messages_to_managers_keep_their_bytes_within_a_protocol_version() {
    let attempt = attempt();
    let task = TaskId { job: JobId(3), index: 4 };
    let held = vec![Held { attempt, task, state: HeldState::Stops, from: 5 }];
    let completed = Outcome::Completed(ResultSummary { bytes: 5, crc: 6, compute_us: 7 });
    let golden = [
        (ToManager::Started { attempt }, "000000000100000002000000"),
        (
            ToManager::Finished { attempt, outcome: completed, process: process() },
            "0100000001000000020000000000000005000000000000000600000007000000000000000101010000000102000000030000000000000004000000000000000500000000000000",
        ),
        (
            ToManager::Finished { attempt, outcome: Outcome::failed("x"), process: None },
            "01000000010000000200000001000000010000000000000078000000000000",
        ),
        (
            ToManager::Finished { attempt, outcome: Outcome::Cancelled, process: None },
            "0100000001000000020000000200000000",
        ),
        (ToManager::Recalled { attempt }, "020000000100000002000000"),
        (ToManager::Holds { held }, "06000000010000000000000001000000020000000300000004000000010000000500000000000000"),
        (ToManager::Room { tasks: 1, reason: "x".into() }, "0700000001000000010000000000000078"),
        (ToManager::Left { task, names: "a".into() }, "080000000300000004000000010000000000000061"),
        (
            ToManager::Ready { attempt, endpoint: endpoint() },
            "090000000100000002000000000000007f00000101000000000000000100000000000000700700",
        ),
        (
            ToManager::Wrote { task, text: vec![8], missing: 9 },
            "0a00000003000000040000000100000000000000080900000000000000",
        ),
        (ToManager::AlreadyStarted { attempt }, "030000000100000002000000"),
        (ToManager::Load { load_hundredths: 1, free_memory_bytes: 2 }, "04000000010000000200000000000000"),
        (
            ToManager::Want { stream: 1, blob: BlobId([2; 32]), offset: 3, bytes: 4 },
            "050000000100000000000000020202020202020202020202020202020202020202020202020202020202020203000000000000000400000000000000",
        ),
    ];
    for (message, bytes) in golden {
        assert_eq!(hex(&encode(&message).unwrap()), bytes, "{message:?}");
        assert_eq!(decode::<ToManager>(&encode(&message).unwrap()).unwrap(), message);
    }
}

#[test]
fn bytes_after_a_message_are_an_error() {
    let mut bytes = encode(&ToAgent::Recall { attempt: attempt() }).unwrap();
    bytes.push(0);
    assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Trailing { extra: 1 })));
}

#[test]
fn a_length_beyond_the_limit_is_an_error_and_no_allocation() {
    let mut bytes = vec![1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
    bytes.extend(u64::MAX.to_le_bytes());
    assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Decode { .. })));
    bytes.truncate(12);
    bytes.extend((1u64 << 40).to_le_bytes());
    assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Decode { .. })));
}

#[test]
fn a_message_beyond_the_limit_is_refused_before_it_is_sent() {
    let work = Work::Kernel { name: "m".into(), params: vec![0; MAX_MESSAGE_BYTES], timeout_ms: 0 };
    assert!(matches!(encode(&ToAgent::Job { job: JobId(0), work }), Err(CodecError::Encode { .. })));
}
