//! Fuzz targets for corrupt journals.

use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

use super::*;

/// Memory that any journal may take, in bytes. It covers a list that an entry only claims to be long.
const ENTRY_BOUND_BYTES: usize = 4 * codec::MAX_MESSAGE_BYTES;
/// Most bytes of memory for each byte of a journal.
const GROWTH: usize = 128;

fn groups() -> Vec<Vec<Entry>> {
    // `Jobs` is the rest of another entry, and isn't read as one of its own.
    let is_whole = |entry: &Entry| !matches!(entry, Entry::Jobs(_));
    let count = draw::below(5);
    (0..count).map(|_| (0..=draw::below(3)).map(|_| arbitrary::value()).filter(is_whole).collect()).collect()
}

/// Makes a file in which some frames were synced before the next was written.
fn file(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut file = FORMAT.header().to_vec();
    let mut synced = 0;
    for payload in payloads {
        FORMAT.encode(file.len() as u64, synced, payload, &mut file);
        synced = if draw::one_in(2) { file.len() as u64 } else { synced };
    }
    file
}

fn payloads(groups: &[Vec<Entry>]) -> Vec<Vec<u8>> {
    groups.iter().filter_map(|group| codec::encode_compact(group).ok()).collect()
}

fn entries(file: &[u8]) -> Result<Vec<Entry>, Damage> {
    let mut entries = Vec::new();
    read(file, |entry, _| entries.push(entry)).map(|_| entries)
}

#[test]
fn damaged_journals() {
    check!(|| {
        let groups = groups();
        let written = groups.concat();
        let mut file = file(&payloads(&groups));
        mutate::bytes(&mut file);
        with_memory_limit(ENTRY_BOUND_BYTES + GROWTH * file.len(), || match entries(&file) {
            // Whatever was done to the file, the result is a prefix of what was written, or an error.
            Ok(entries) => assert!(written.starts_with(&entries), "{entries:?} were never written"),
            Err(damage) => drop(damage.to_string()),
        });
    });
}

#[test]
fn entries_of_journals() {
    check!(|| {
        let mut payloads = payloads(&groups());
        payloads.iter_mut().for_each(mutate::bytes);
        let file = file(&payloads);
        with_memory_limit(ENTRY_BOUND_BYTES + GROWTH * file.len(), || {
            let Ok(entries) = entries(&file) else { return };
            let mut past = Past::of(entries);
            past.reopen_stopped(true);
            past.counts();
            past.results().into_iter().for_each(|result| past.reopen(result.task));
            assert!(past.results().is_empty());
        });
    });
}
