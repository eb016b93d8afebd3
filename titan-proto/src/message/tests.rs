//! Tests of the wire format and size limits of messages.
//!
//! If one of the golden encodings changes, [`crate::PROTOCOL_VERSION`] must be incremented.

use super::*;
use crate::codec::{CodecError, MAX_MESSAGE_BYTES, decode, encode};
use crate::command::{
    AgentPlaceholder, AttemptLimits, CommandArg, CommandJob, CommandTask, HostResources, ProcessExit, Secret,
    TaskWorkdir,
};
use crate::files::{BlobId, ContentSource, FileEntry, FileEntryKind, FileSetId, OutputPattern};
use crate::id::{AttemptId, Epoch, JobId, TaskId};
use crate::service::{LivenessProbe, ServiceConfig, ServiceEndpoint, ServicePort, ServiceProbe};

fn attempt() -> AttemptId {
    AttemptId { epoch: Epoch(1), number: 2 }
}

fn session_config() -> SessionConfig {
    SessionConfig {
        manager_dirs: None,
        batch: "b".to_owned(),
        host: "h".to_owned(),
        slots: 2,
        heartbeat_ms: 3,
        lease_ms: 4,
        exits_on_disconnect: false,
        max_cache_bytes: 5,
        reports_load: true,
        retention_key: 6,
        remaining_time_ms: None,
        declared_gpus: None,
        reports_gpus: false,
        compresses: true,
        resources: HostResources { memory_bytes: 2, custom: [("r".into(), 3)].into() },
    }
}

fn command_job() -> CommandJob {
    CommandJob {
        name: "j".into(),
        env: vec![(vec![1], Secret(CommandArg::from(&[2][..])))],
        setup: Some(Secret(vec![3])),
        workdir: TaskWorkdir::Path(vec![4]),
        timeout_ms: 5,
        kill_after_ms: 6,
        nice: 7,
        cpus: 8,
        memory_bytes: 9,
        resources: vec![("r".into(), 10)],
        captures_output: true,
        service: Some(Box::new(service_config())),
        required_services: vec!["s".into()],
        setup_shell: Some("b".into()),
        copies_inputs_for_setup: true,
        project: Some(crate::command::ProjectId(13)),
        environment: Some(crate::files::BlobId([11; 32])),
        gpu_thousandths: 12,
        caches_outputs: true,
    }
}

fn service_config() -> ServiceConfig {
    ServiceConfig {
        ports: vec![ServicePort { name: "p".into(), number: 1 }],
        is_remotely_reachable: true,
        readiness_probe: ServiceProbe::Http { port: "p".into(), path: "/".into(), expected_status: 2 },
        ready_timeout_ms: 3,
        liveness_probe: Some(LivenessProbe {
            probe: ServiceProbe::Connect("p".into()),
            interval: std::time::Duration::from_secs(4),
            failure_threshold: 5,
        }),
        stop_signal: 6,
    }
}

fn endpoint() -> ServiceEndpoint {
    ServiceEndpoint { address: [127, 0, 0, 1].into(), ports: vec![("p".into(), 7)] }
}

fn command_task() -> CommandTask {
    CommandTask {
        args: vec![CommandArg { text: vec![1], placeholders: vec![(2, AgentPlaceholder::Slot)] }],
        number: 9,
        env: vec![(vec![3], Secret(CommandArg::from(&[4][..])))],
        workdir: None,
        stdin: Some(vec![5]),
        inputs: vec![FileSetId::Job(JobId(7)), FileSetId::Attempt(attempt())],
        outputs: vec![OutputPattern { text: vec![6], is_glob: true }],
        checkpoint: Some(crate::command::CheckpointConfig { path: vec![8], interval_ms: 10 }),
        limits: Some(AttemptLimits { cpus: 1, memory_bytes: 2, timeout_ms: 3 }),
        optional_outputs: vec![4],
        is_unbuffered: true,
        worker_line: Some(b"l"[..].into()),
        updated_outputs: vec![11],
        dangling_links: vec![vec![12]],
        required_variables: vec!["V".into()],
        failure_outputs: vec![OutputPattern { text: vec![13], is_glob: false }],
        read_only_inputs: crate::command::ReadOnlySelection {
            patterns: vec![OutputPattern { text: vec![14], is_glob: false }],
            writable: Vec::new(),
        },
    }
}

fn file_entries() -> Vec<FileEntry> {
    let entry = |kind| FileEntry { path: vec![1], mode: 2, mtime_ns: 3, kind };
    let file = |content| FileEntryKind::File { size_bytes: 4, content };
    vec![
        entry(file(ContentSource::Blob(BlobId([5; 32])))),
        entry(file(ContentSource::LocalFile(vec![6]))),
        entry(file(ContentSource::Inline)),
        entry(FileEntryKind::Directory),
        entry(FileEntryKind::Symlink { target: vec![7] }),
    ]
}

fn process_exit() -> Option<ProcessExit> {
    Some(ProcessExit { exit_code: Some(1), signal: Some(2), wall_us: 3, cpu_us: 4, max_rss_bytes: 5 })
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn to_agent_encoding_is_stable() {
    let attempt = attempt();
    let task = TaskId { job: JobId(3), index: 4 };
    let payload = JobPayload::Kernel { name: "m".into(), params: vec![9], timeout_ms: 0 };
    let golden = [
        (
            ToAgent::Configure(session_config()),
            "00000000010000000000000062010000000000000068020000000300000000000000040000000000000000050000000000000001060000000000000000000001020000000000000001000000000000000100000000000000720300000000",
        ),
        (
            ToAgent::DefineJob { job: JobId(3), payload },
            "01000000030000000000000001000000000000006d0100000000000000090000000000000000",
        ),
        (
            ToAgent::Start { attempt, task, attempt_count: 5, payload: TaskPayload::Kernel },
            "02000000010000000200000003000000040000000500000000000000",
        ),
        (
            ToAgent::Start {
                attempt,
                task,
                attempt_count: 5,
                payload: TaskPayload::KernelWithParams { params: vec![1], index: 2 },
            },
            "0200000001000000020000000300000004000000050000000100000001000000000000000102000000",
        ),
        (
            ToAgent::Start { attempt, task, attempt_count: 5, payload: TaskPayload::Command(Box::new(command_task())) },
            "02000000010000000200000003000000040000000500000002000000010000000000000001000000000000000101000000000000000200000000000000090000000000000001000000000000000100000000000000030100000000000000040000000000000000000101000000000000000502000000000000000000000007000000010000000100000002000000010000000000000001000000000000000601010100000000000000080a00000000000000010100000002000000000000000300000000000000010000000000000004000000010101000000000000006c000000000000000001000000000000000b000000010000000000000001000000000000000c0100000000000000010000000000000056010000000000000001000000000000000d00010000000000000001000000000000000e000000000000000000",
        ),
        (
            ToAgent::DefineJob { job: JobId(3), payload: JobPayload::Command(command_job()) },
            "01000000030000000100000001000000000000006a01000000000000000100000000000000010100000000000000020000000000000000010100000000000000030101000000000000006201010d00000000000000010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b01000000010000000000000004050000000000000006000000000000000700000008000000090000000000000001000000000000000100000000000000720a0000000c000000010101000000000000000100000000000000700100010200000001000000000000007001000000000000002f0200030000000000000001010000000100000000000000700400000000000000000000000500000006000000010000000000000001000000000000007301",
        ),
        (ToAgent::StopWorkers { job: JobId(3) }, "1100000003000000"),
        (ToAgent::Recall { attempt }, "030000000100000002000000"),
        (
            ToAgent::Adopt { attempt, task, received_bytes: 7 },
            "08000000010000000200000003000000040000000700000000000000",
        ),
        (ToAgent::Forget { attempt }, "090000000100000002000000"),
        (ToAgent::Cancel { attempt }, "040000000100000002000000"),
        (ToAgent::Acknowledge { attempt }, "050000000100000002000000"),
        (
            ToAgent::Files { set: FileSetId::Job(JobId(3)), entries: file_entries() },
            "060000000000000003000000050000000000000001000000000000000102000000030000000000000000000000040000000000000000000000050505050505050505050505050505050505050505050505050505050505050501000000000000000102000000030000000000000000000000040000000000000001000000010000000000000006010000000000000001020000000300000000000000000000000400000000000000020000000100000000000000010200000003000000000000000100000001000000000000000102000000030000000000000002000000010000000000000007",
        ),
        (
            ToAgent::ServiceEndpoints { service: "s".into(), endpoints: vec![endpoint()] },
            "0a0000000100000000000000730100000000000000000000007f00000101000000000000000100000000000000700700",
        ),
        (ToAgent::Retire { attempt }, "0b0000000100000002000000"),
        (
            ToAgent::LimitSlots(Some(SlotLimit { shared_slots: 3, dedicated_attempts: [attempt].into() })),
            "10000000010300000001000000000000000100000002000000",
        ),
        (ToAgent::SetSlots { slots: 3 }, "0c00000003000000"),
        (
            ToAgent::BlobChunkSent { stream: 1, failure: Some("x".into()) },
            "07000000010000000000000001010000000000000078",
        ),
    ];
    for (message, expected_hex) in golden {
        assert_eq!(to_hex(&encode(&message).unwrap()), expected_hex, "{message:?}");
        assert_eq!(decode::<ToAgent>(&encode(&message).unwrap()).unwrap(), message);
    }
}

#[test]
fn to_manager_encoding_is_stable() {
    let attempt = attempt();
    let task = TaskId { job: JobId(3), index: 4 };
    let attempts = vec![HeldAttempt { attempt, task, state: HeldAttemptState::Stopping, first_offset: 5 }];
    let completed = AttemptOutcome::Completed(ResultSummary { size_bytes: 5, crc: 6, run_time_us: 7 });
    let golden = [
        (ToManager::Started { attempt }, "000000000100000002000000"),
        (
            ToManager::Finished { attempt, outcome: completed, process: process_exit() },
            "0100000001000000020000000000000005000000000000000600000007000000000000000101010000000102000000030000000000000004000000000000000500000000000000",
        ),
        (
            ToManager::Finished { attempt, outcome: AttemptOutcome::failed("x"), process: None },
            "0100000001000000020000000100000000000000010000000000000078000000000000",
        ),
        (
            ToManager::Finished { attempt, outcome: AttemptOutcome::Cancelled, process: None },
            "0100000001000000020000000200000000",
        ),
        (ToManager::Recalled { attempt }, "020000000100000002000000"),
        (
            ToManager::HeldAttempts { attempts },
            "06000000010000000000000001000000020000000300000004000000010000000500000000000000",
        ),
        (ToManager::CapacityChanged { max_tasks: 1, reason: "x".into() }, "0700000001000000010000000000000078"),
        (
            ToManager::LeftoverProcesses { task, program_names: "a".into() },
            "080000000300000004000000010000000000000061",
        ),
        (
            ToManager::ReplicaReady { attempt, endpoint: endpoint() },
            "090000000100000002000000000000007f00000101000000000000000100000000000000700700",
        ),
        (
            ToManager::ReplicaOutput { task, text: vec![8], dropped_bytes: 9 },
            "0a00000003000000040000000100000000000000080900000000000000",
        ),
        (ToManager::WorkersStopped, "14000000"),
        (ToManager::ResultsLost { text: "a".into() }, "15000000010000000000000061"),
        (ToManager::InputCopied { path: "a".into(), copy_time_ms: 2 }, "160000000100000000000000610200000000000000"),
        (ToManager::AlreadyStarted { attempt }, "030000000100000002000000"),
        (ToManager::Load { load_hundredths: 1, free_memory_bytes: 2 }, "04000000010000000200000000000000"),
    ];
    for (message, expected_hex) in golden {
        assert_eq!(to_hex(&encode(&message).unwrap()), expected_hex, "{message:?}");
        assert_eq!(decode::<ToManager>(&encode(&message).unwrap()).unwrap(), message);
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    let mut bytes = encode(&ToAgent::Recall { attempt: attempt() }).unwrap();
    bytes.push(0);
    assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::TrailingBytes { extra_bytes: 1 })));
}

#[test]
fn oversized_length_prefix_is_rejected_without_allocating() {
    // The start of a kernel job definition, up to the length prefix of the kernel's name.
    let mut bytes = vec![1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
    bytes.extend(u64::MAX.to_le_bytes());
    assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Decode { .. })));
    bytes.truncate(12);
    bytes.extend((1u64 << 40).to_le_bytes());
    assert!(matches!(decode::<ToAgent>(&bytes), Err(CodecError::Decode { .. })));
}

#[test]
fn oversized_message_fails_to_encode() {
    let payload = JobPayload::Kernel { name: "m".into(), params: vec![0; MAX_MESSAGE_BYTES], timeout_ms: 0 };
    assert!(matches!(encode(&ToAgent::DefineJob { job: JobId(0), payload }), Err(CodecError::Encode { .. })));
}
