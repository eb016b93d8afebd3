//! Fuzz targets: damaged files and arbitrary messages.

use std::sync::Arc;

use titan_fuzz::{Chance, mutate, run};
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
fn payloads(chance: &mut Chance) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let (mut changes, mut headers) = (vec![Change::Owner(Owner::of(&config()))], Vec::new());
    for index in 1..=chance.below(6) as u64 {
        let header = chance.bytes(30);
        let body = Part::External { offset: 0, length: 4, crc: crc32fast::hash(b"data") };
        changes.push(Change::Vote { term: index, vote: 2 });
        changes.push(Change::Entry { index, term: index, header: Part::Inline(header.clone().into()), body });
        changes.push(Change::Commit { index });
        headers.push(header);
    }
    (changes.iter().map(Change::encode).collect(), headers)
}

/// Returns a file in which some frames were synced before the next was written.
fn file(chance: &mut Chance, payloads: &[Vec<u8>]) -> Vec<u8> {
    let (mut file, mut synced) = (FORMAT.header().to_vec(), 0);
    for payload in payloads.iter().filter(|payload| payload.len() <= FORMAT.max_payload_bytes) {
        FORMAT.encode(file.len() as u64, synced, payload, &mut file);
        synced = if chance.once_in(2) { file.len() as u64 } else { synced };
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
    let make = |chance: &mut Chance| {
        let (payloads, headers) = payloads(chance);
        let mut file = file(chance, &payloads);
        mutate::bytes(chance, &mut file);
        (file, headers)
    };
    let feed = |(file, written): (Vec<u8>, Vec<Vec<u8>>)| {
        if let Ok(headers) = committed_headers(&file) {
            assert!(written.starts_with(&headers), "{headers:?} were never written");
        }
    };
    run("damaged Raft logs", make, |_| BOUND_BYTES, feed);
}

#[test]
fn intact_frames_with_any_content_cause_no_panic() {
    let make = |chance: &mut Chance| {
        let (mut payloads, _) = payloads(chance);
        let position = chance.below(payloads.len());
        mutate::bytes(chance, &mut payloads[position]);
        file(chance, &payloads)
    };
    run("frames of Raft logs", make, |_| BOUND_BYTES, |file| drop(committed_headers(&file)));
}

/// Returns bytes that often decode, and then often concern the entries and terms that a short log has.
fn message(chance: &mut Chance) -> Vec<u8> {
    let mut bytes = vec![chance.below(4) as u8, chance.below(7) as u8];
    bytes.extend((0..16).map(|_| chance.pick(&[0, 0, 0, 1, 1, 1, 2, 3])));
    if chance.once_in(8) {
        mutate::bytes(chance, &mut bytes);
    }
    bytes
}

#[test]
fn any_sequence_of_messages_causes_no_panic() {
    let make = |chance: &mut Chance| {
        (0..60).map(|_| (chance.pick(&[2, 3]), message(chance), chance.once_in(2))).collect::<Vec<_>>()
    };
    let feed = |messages: Vec<(u16, Vec<u8>, bool)>| {
        let shared = Arc::new(Shared::new(config(), Host::alone(Arc::default())));
        shared.log.load(&shared.config, &*shared.environment).unwrap();
        let mut node = Node::new(shared.clone(), Store::open(shared.log.clone(), &shared.config).unwrap());
        let mut inbox = Inbox::default();
        for (from, bytes, ends_batch) in messages {
            if let Ok(message) = Message::decode(&bytes) {
                assert_eq!(Message::decode(&message.encode()[4..]).unwrap(), message);
                inbox.push(from, message);
            }
            if ends_batch {
                inbox.has_tick = true;
                node.handle(std::mem::take(&mut inbox)).unwrap();
            }
        }
        shared.log.read_committed(0, usize::MAX).unwrap();
    };
    run("Raft messages", make, |_| BOUND_BYTES, feed);
}
