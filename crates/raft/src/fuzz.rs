//! Fuzz targets for corrupt log files and arbitrary messages.

use std::sync::Arc;

use titan_fuzz::{check, draw, mutate, with_memory_limit};
use titan_wal::WalStorage;

use crate::context::ReplicaContext;
use crate::log::LogStore;
use crate::log::format::{DATA_FILE, FORMAT, LOG_FILE, LogChange, LogOwner, RecordPart};
use crate::node::RaftNode;
use crate::queue::StorageInbox;
use crate::tests::group::{TestDisk, TestReplicaHost};
use crate::wire::RaftMessage;
use crate::{RaftConfig, start};

/// The memory limit for one input. It allows for preallocating a list whose length prefix is corrupt.
const MEMORY_LIMIT_BYTES: usize = 4 << 20;

fn config() -> RaftConfig {
    RaftConfig { id: 1, replicas: vec![1, 2, 3], seed: 0 }
}

/// Generates a valid log. Returns the payloads of its frames, and the record headers of its committed entries.
fn random_log() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let mut changes = vec![LogChange::Owner(LogOwner::from_config(&config()))];
    let mut headers = Vec::new();
    for index in 1..=draw::below(6) as u64 {
        let header = draw::bytes(30);
        let body = RecordPart::External { offset: 0, length: 4, crc: crc32fast::hash(b"data") };
        changes.push(LogChange::Vote { term: index, voted_for: 2 });
        changes.push(LogChange::Entry { index, term: index, header: RecordPart::Inline(header.clone().into()), body });
        changes.push(LogChange::Commit { index });
        headers.push(header);
    }
    (changes.iter().map(LogChange::encode).collect(), headers)
}

/// Encodes the payloads as a log file, with simulated syncs after random frames.
fn encode_log_file(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut file_bytes = FORMAT.header().to_vec();
    let mut synced_bytes = 0;
    for payload in payloads.iter().filter(|payload| payload.len() <= FORMAT.max_payload_bytes) {
        FORMAT.encode_frame(file_bytes.len() as u64, synced_bytes, payload, &mut file_bytes);
        synced_bytes = if draw::one_in(2) { file_bytes.len() as u64 } else { synced_bytes };
    }
    file_bytes
}

/// Starts a replica from a log file, and returns the record headers of its committed entries. Fails if the log is
/// rejected or the body of an entry cannot be read.
fn committed_headers(file_bytes: &[u8]) -> std::io::Result<Vec<Vec<u8>>> {
    let disk = Arc::new(TestDisk::default());
    disk.file(LOG_FILE).append(file_bytes)?;
    disk.file(DATA_FILE).append(b"data")?;
    let (raft, _tasks) = start(config(), TestReplicaHost::standalone(disk))?;
    raft.read(0, usize::MAX)?.iter().map(|entry| entry.body().map(|_| entry.header.to_vec())).collect()
}

#[test]
fn corrupt_log_is_rejected_or_yields_prefix() {
    check!(|| {
        let (payloads, written_headers) = random_log();
        let mut file_bytes = encode_log_file(&payloads);
        mutate::bytes(&mut file_bytes);
        with_memory_limit(MEMORY_LIMIT_BYTES, || {
            if let Ok(headers) = committed_headers(&file_bytes) {
                assert!(written_headers.starts_with(&headers), "{headers:?} were never written");
            }
        });
    });
}

#[test]
fn valid_frames_with_arbitrary_payloads_do_not_panic() {
    check!(|| {
        let (mut payloads, _) = random_log();
        let position = draw::below(payloads.len());
        mutate::bytes(&mut payloads[position]);
        let file_bytes = encode_log_file(&payloads);
        with_memory_limit(MEMORY_LIMIT_BYTES, || drop(committed_headers(&file_bytes)));
    });
}

/// Returns random bytes that are likely to decode as a message, with indexes and terms small enough to occur in a short
/// log.
fn random_message_bytes() -> Vec<u8> {
    // The first two bytes encode the term and the message type. The remaining bytes encode the fields.
    let mut bytes = vec![draw::below(4) as u8, draw::below(7) as u8];
    bytes.extend((0..16).map(|_| draw::pick(&[0, 0, 0, 1, 1, 1, 2, 3])));
    if draw::one_in(8) {
        mutate::bytes(&mut bytes);
    }
    bytes
}

#[test]
fn arbitrary_message_sequences_do_not_panic() {
    check!(|| with_memory_limit(MEMORY_LIMIT_BYTES, || {
        let context = Arc::new(ReplicaContext::new(config(), TestReplicaHost::standalone(Arc::default())));
        context.log.load(&context.config, &*context.environment).unwrap();
        let mut node = RaftNode::new(context.clone(), LogStore::open(context.log.clone(), &context.config).unwrap());
        let mut inbox = StorageInbox::default();
        for _ in 0..60 {
            if let Ok(message) = RaftMessage::decode(&random_message_bytes()) {
                // Skip the four-byte length prefix, which `decode` does not expect.
                assert_eq!(RaftMessage::decode(&message.encode()[4..]).unwrap(), message);
                inbox.push(draw::pick(&[2, 3]), message);
            }
            if draw::one_in(2) {
                inbox.has_tick = true;
                node.process_inbox(std::mem::take(&mut inbox)).unwrap();
            }
        }
        context.log.read_committed(0, usize::MAX).unwrap();
    }));
}
