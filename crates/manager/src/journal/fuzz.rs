//! Fuzz targets for corrupt journals.

use titan_fuzz::{Chance, arbitrary, mutate, run};

use super::*;

/// Memory that any journal may take, in bytes. It covers a list that an entry only claims to be long.
const ENTRY_BOUND_BYTES: usize = 4 * codec::MAX_MESSAGE_BYTES;
/// Most bytes of memory for each byte of a journal.
const GROWTH: usize = 128;

fn groups(chance: &mut Chance) -> Vec<Vec<Entry>> {
    // `Jobs` is the rest of another entry, and isn't read as one of its own.
    let is_whole = |entry: &Entry| !matches!(entry, Entry::Jobs(_));
    let count = chance.below(5);
    (0..count).map(|_| (0..=chance.below(3)).map(|_| arbitrary::value(chance)).filter(is_whole).collect()).collect()
}

/// Makes a file in which some frames were synced before the next was written.
fn file(chance: &mut Chance, payloads: &[Vec<u8>]) -> Vec<u8> {
    let (mut file, mut synced) = (FORMAT.header().to_vec(), 0);
    for payload in payloads {
        FORMAT.encode(file.len() as u64, synced, payload, &mut file);
        synced = if chance.once_in(2) { file.len() as u64 } else { synced };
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
    let make = |chance: &mut Chance| {
        let groups = groups(chance);
        let mut file = file(chance, &payloads(&groups));
        mutate::bytes(chance, &mut file);
        (file, groups.concat())
    };
    let bound = |(file, _): &(Vec<u8>, Vec<Entry>)| ENTRY_BOUND_BYTES + GROWTH * file.len();
    run("damaged journals", make, bound, |(file, written)| match entries(&file) {
        // The result is a beginning of what was written, or reported damage, whatever was done to the file.
        Ok(entries) => assert!(written.starts_with(&entries), "{entries:?} were never written"),
        Err(damage) => drop(damage.to_string()),
    });
}

#[test]
fn entries_of_journals() {
    let make = |chance: &mut Chance| {
        let groups = groups(chance);
        let mut payloads = payloads(&groups);
        payloads.iter_mut().for_each(|payload| mutate::bytes(chance, payload));
        file(chance, &payloads)
    };
    run(
        "entries of journals",
        make,
        |file| ENTRY_BOUND_BYTES + GROWTH * file.len(),
        |file| {
            let Ok(entries) = entries(&file) else { return };
            let mut past = Past::of(entries);
            past.reopen_stopped(true);
            past.counts();
            past.results().into_iter().for_each(|result| past.reopen(result.task));
            assert!(past.results().is_empty());
        },
    );
}
