//! Fuzz targets: damaged files and arbitrary messages.

use std::sync::Arc;

use titan_fuzz::{check, draw, mutate, with_memory_limit};
use titan_wal::Storage;

use crate::log::Store;
use crate::log::format::{Change, DATA_FILE, FORMAT, LOG_FILE, Owner, Part};
use crate::node::Node;
use crate::queue::Inbox;
use crate::shared::Shared;
use crate::tests::group::{Disk, Host};
use crate::wire::Message;
use crate::{Config, start};

/// Memory that any input may take. It covers a list that an input only claims to be long.
const BOUND_BYTES: usize = 4 << 20;

fn config() -> Config {
    Config { id: 1, replicas: vec![1, 2, 3], seed: 0 }
}

/// Returns the payloads of a valid log, and its committed headers.
fn payloads() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let mut changes = vec![Change::Owner(Owner::of(&config()))];
    let mut headers = Vec::new();
    for index in 1..=draw::below(6) as u64 {
        let header = draw::bytes(30);
        let body = Part::External { offset: 0, length: 4, crc: crc32fast::hash(b"data") };
        changes.push(Change::Vote { term: index, vote: 2 });
        changes.push(Change::Entry { index, term: index, header: Part::Inline(header.clone().into()), body });
        changes.push(Change::Commit { index });
        headers.push(header);
    }
    (changes.iter().map(Change::encode).collect(), headers)
}

/// Returns a file in which some frames were synced before the next was written.
fn file(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut file = FORMAT.header().to_vec();
    let mut synced = 0;
    for payload in payloads.iter().filter(|payload| payload.len() <= FORMAT.max_payload_bytes) {
        FORMAT.encode(file.len() as u64, synced, payload, &mut file);
        synced = if draw::one_in(2) { file.len() as u64 } else { synced };
    }
    file
}

/// Starts a replica on a log, and reads its committed entries.
fn committed_headers(file: &[u8]) -> std::io::Result<Vec<Vec<u8>>> {
    let disk = Arc::new(Disk::default());
    disk.file(LOG_FILE).append(file)?;
    disk.file(DATA_FILE).append(b"data")?;
    let (raft, _tasks) = start(config(), Host::alone(disk))?;
    raft.read(0, usize::MAX)?.iter().map(|entry| entry.body().map(|_| entry.header.to_vec())).collect()
}

#[test]
fn a_damaged_log_is_refused_or_yields_a_prefix() {
    check!(|| {
        let (payloads, written) = payloads();
        let mut file = file(&payloads);
        mutate::bytes(&mut file);
        with_memory_limit(BOUND_BYTES, || {
            if let Ok(headers) = committed_headers(&file) {
                assert!(written.starts_with(&headers), "{headers:?} were never written");
            }
        });
    });
}

#[test]
fn intact_frames_with_any_content_cause_no_panic() {
    check!(|| {
        let (mut payloads, _) = payloads();
        let position = draw::below(payloads.len());
        mutate::bytes(&mut payloads[position]);
        let file = file(&payloads);
        with_memory_limit(BOUND_BYTES, || drop(committed_headers(&file)));
    });
}

/// Returns bytes that often decode, and then often concern the entries and terms that a short log has.
fn message() -> Vec<u8> {
    let mut bytes = vec![draw::below(4) as u8, draw::below(7) as u8];
    bytes.extend((0..16).map(|_| draw::pick(&[0, 0, 0, 1, 1, 1, 2, 3])));
    if draw::one_in(8) {
        mutate::bytes(&mut bytes);
    }
    bytes
}

#[test]
fn any_sequence_of_messages_causes_no_panic() {
    check!(|| with_memory_limit(BOUND_BYTES, || {
        let shared = Arc::new(Shared::new(config(), Host::alone(Arc::default())));
        shared.log.load(&shared.config, &*shared.environment).unwrap();
        let mut node = Node::new(shared.clone(), Store::open(shared.log.clone(), &shared.config).unwrap());
        let mut inbox = Inbox::default();
        for _ in 0..60 {
            if let Ok(message) = Message::decode(&message()) {
                assert_eq!(Message::decode(&message.encode()[4..]).unwrap(), message);
                inbox.push(draw::pick(&[2, 3]), message);
            }
            if draw::one_in(2) {
                inbox.has_tick = true;
                node.handle(std::mem::take(&mut inbox)).unwrap();
            }
        }
        shared.log.read_committed(0, usize::MAX).unwrap();
    }));
}
