//! Fuzz targets for corrupt journals.

use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

use super::*;

/// Memory that reading a journal of any size may use. It covers the preallocation for a list with a forged length.
const BASE_MEMORY_LIMIT_BYTES: usize = 4 * codec::MAX_MESSAGE_BYTES;
/// Additional bytes of memory allowed for each byte of the journal.
const MAX_MEMORY_PER_FILE_BYTE: usize = 128;

/// Returns random groups of entries. Each group is encoded as one frame.
fn arbitrary_groups() -> Vec<Vec<JournalEntry>> {
    // `MoreJobs` continues another entry, so it is not read back as a separate one.
    let is_standalone = |entry: &JournalEntry| !matches!(entry, JournalEntry::MoreJobs(_));
    let count = draw::below(5);
    (0..count).map(|_| (0..=draw::below(3)).map(|_| arbitrary::value()).filter(is_standalone).collect()).collect()
}

/// Encodes a journal file with a sync after a random subset of the frames.
fn encode_file(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut file = FORMAT.header().to_vec();
    let mut synced_bytes = 0;
    for payload in payloads {
        FORMAT.encode_frame(file.len() as u64, synced_bytes, payload, &mut file);
        synced_bytes = if draw::one_in(2) { file.len() as u64 } else { synced_bytes };
    }
    file
}

fn encode_groups(groups: &[Vec<JournalEntry>]) -> Vec<Vec<u8>> {
    groups.iter().filter_map(|group| codec::encode_compact(group).ok()).collect()
}

fn read_entries(file: &[u8]) -> Result<Vec<JournalEntry>, JournalCorruption> {
    let mut entries = Vec::new();
    read(file, |entry, _| entries.push(entry)).map(|_| entries)
}

#[test]
fn corrupt_file_yields_prefix_or_error() {
    check!(|| {
        let groups = arbitrary_groups();
        let original_entries = groups.concat();
        let mut file = encode_file(&encode_groups(&groups));
        mutate::bytes(&mut file);
        with_memory_limit(BASE_MEMORY_LIMIT_BYTES + MAX_MEMORY_PER_FILE_BYTE * file.len(), || {
            match read_entries(&file) {
                // Any corruption must yield either a prefix of the original entries or an error.
                Ok(entries) => assert!(original_entries.starts_with(&entries), "{entries:?} were never written"),
                Err(corruption) => {
                    // Formatting the error must not panic either.
                    let _ = corruption.to_string();
                }
            }
        });
    });
}

#[test]
fn arbitrary_entries_replay_without_panic() {
    check!(|| {
        let mut payloads = encode_groups(&arbitrary_groups());
        for payload in &mut payloads {
            mutate::bytes(payload);
        }
        let file = encode_file(&payloads);
        with_memory_limit(BASE_MEMORY_LIMIT_BYTES + MAX_MEMORY_PER_FILE_BYTE * file.len(), || {
            let Ok(entries) = read_entries(&file) else { return };
            let mut state = RecoveredState::from_entries(entries);
            let should_retry_failed = true;
            state.prepare_resume(should_retry_failed);
            state.counts();
            for result in state.required_results() {
                state.apply(JournalEntry::Reopened { task: result.task }, /* is_synced */ true);
            }
            assert!(state.required_results().is_empty());
        });
    });
}
