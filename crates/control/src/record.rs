//! The record format of the replicated log. A record holds either journal entries or a chunk of a task's result.
//!
//! A record consists of a header and a body: journal entries are stored in the header, and a chunk is stored in the
//! body. The Raft storage keeps large bodies outside its log file, so recovery reads only the results that it needs.
//! The chunks of a result precede the journal entry that refers to the result.

use std::io;

use titan_manager::ManagerRecord;
use titan_manager::journal::JournalEntry;
use titan_proto::codec;
use titan_proto::id::{AttemptId, TaskId};

// The first byte of a header is one of these tags, which identify the kind of record.
pub(crate) const ENTRIES_TAG: u8 = 1;
const RESULT_CHUNK_TAG: u8 = 2;

/// The decoded header of a record in the replicated log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RecordHeader {
    /// The empty record with which each leader starts its term.
    Empty,
    Entries(Vec<JournalEntry>),
    /// The record's body is a chunk of an attempt's result.
    ResultChunk {
        attempt: AttemptId,
        offset: u64,
    },
}

impl RecordHeader {
    pub(crate) fn decode(header: &[u8]) -> io::Result<Self> {
        let decoded = match header.split_first() {
            None => Some(Self::Empty),
            Some((&ENTRIES_TAG, entries)) => codec::decode_compact(entries).ok().map(Self::Entries),
            Some((&RESULT_CHUNK_TAG, rest)) => {
                codec::decode_compact(rest).ok().map(|(attempt, offset)| Self::ResultChunk { attempt, offset })
            }
            Some(_) => None,
        };
        decoded.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the batch's replicated log is corrupt"))
    }

    /// Returns the attempt and the offset if `header` is that of a chunk. It does not decode other headers.
    pub(crate) fn decode_result_chunk(header: &[u8]) -> io::Result<Option<(AttemptId, u64)>> {
        if header.first() == Some(&RESULT_CHUNK_TAG)
            && let Self::ResultChunk { attempt, offset } = Self::decode(header)?
        {
            return Ok(Some((attempt, offset)));
        }
        Ok(None)
    }
}

/// Encodes the header of a record whose body is a chunk of a result.
pub(crate) fn encode_result_chunk_header(attempt: AttemptId, offset: u64) -> Vec<u8> {
    codec::encode_compact(&(RESULT_CHUNK_TAG, attempt, offset)).expect("three numbers fit into a message")
}

/// Encodes `entries` as one header. Fails if they exceed the message size limit.
pub(crate) fn encode_entries_header(entries: &[JournalEntry]) -> io::Result<Vec<u8>> {
    Ok([&[ENTRIES_TAG][..], &codec::encode_compact(&entries).map_err(io::Error::other)?].concat())
}

/// Encodes `entries` as one header, or as several if they exceed the message size limit. Appends the encoded headers to
/// `headers`.
pub(crate) fn encode_entries(entries: &[JournalEntry], headers: &mut Vec<Vec<u8>>) -> io::Result<()> {
    match (encode_entries_header(entries), entries) {
        (_, []) => {}
        (Ok(header), _) => headers.push(header),
        (Err(error), [entry]) => {
            encode_entries(&entry.split_in_half().ok_or(error)?, headers)?;
        }
        (Err(_), _) => {
            let (first, second) = entries.split_at(entries.len() / 2);
            encode_entries(first, headers)?;
            encode_entries(second, headers)?;
        }
    }
    Ok(())
}

/// Returns the task and attempt of the result that `entry` refers to, if any.
pub(crate) fn referenced_result(entry: &JournalEntry) -> Option<(TaskId, AttemptId)> {
    match entry {
        JournalEntry::Manager { record: ManagerRecord::ResultAccepted(result), .. } => {
            Some((result.task, result.attempt))
        }
        JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. } if outcome.has_result => {
            Some((outcome.task, outcome.attempt?))
        }
        _ => None,
    }
}

/// Returns the attempt that `entry` marks as finished, if any.
pub(crate) fn finished_attempt(entry: &JournalEntry) -> Option<AttemptId> {
    if let JournalEntry::Manager { record, .. } = entry { record.finished_attempt() } else { None }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    fn values_entry(index: u32, value_bytes: usize) -> JournalEntry {
        JournalEntry::ValuesRead { task: TaskId { job: JobId(1), index }, values: vec![vec![b'x'; value_bytes]] }
    }

    fn round_trip(entries: &[JournalEntry]) -> io::Result<Vec<RecordHeader>> {
        let mut headers = Vec::new();
        encode_entries(entries, &mut headers)?;
        headers.iter().map(|header| RecordHeader::decode(header)).collect()
    }

    #[test]
    fn headers_round_trip() {
        let attempt = AttemptId { epoch: Epoch(3), number: 1 << 20 };
        let offset = u64::MAX;
        let chunk_header = encode_result_chunk_header(attempt, offset);
        assert_eq!(RecordHeader::decode_result_chunk(&chunk_header).unwrap(), Some((attempt, offset)));
        assert_eq!(RecordHeader::decode(&chunk_header).unwrap(), RecordHeader::ResultChunk { attempt, offset });
        let entries = vec![values_entry(0, 1), JournalEntry::CancelRequested];
        assert_eq!(round_trip(&entries).unwrap(), [RecordHeader::Entries(entries)]);
        assert_eq!(round_trip(&[]).unwrap(), []);
        assert_eq!(RecordHeader::decode(b"").unwrap(), RecordHeader::Empty);
    }

    #[test]
    fn oversized_entries_are_split_in_order() {
        let entries = [0, 1, 2].map(|index| values_entry(index, codec::MAX_MESSAGE_BYTES / 2));
        assert!(round_trip(&entries).unwrap() == entries.map(|entry| RecordHeader::Entries(vec![entry])));
    }

    #[test]
    fn unsplittable_oversized_entry_is_rejected() {
        assert!(round_trip(&[values_entry(0, codec::MAX_MESSAGE_BYTES)]).is_err());
    }

    #[test]
    fn corrupt_header_is_rejected() {
        for header in [&b"\x01"[..], b"\x01abc", b"\x02\xff", b"\x07"] {
            assert!(RecordHeader::decode(header).is_err(), "{header:?}");
        }
    }
}

#[cfg(test)]
mod fuzz {
    use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

    use super::*;

    /// Maximum memory that decoding may preallocate because of corrupt list lengths in a header.
    const MAX_MEMORY_BYTES: usize = 8 << 20;

    #[test]
    fn records() {
        check!(|| {
            let mut headers = vec![encode_result_chunk_header(arbitrary::value(), draw::number())];
            encode_entries(&arbitrary::value::<Vec<JournalEntry>>(), &mut headers).unwrap();
            let mut header = headers.swap_remove(draw::below(headers.len()));
            mutate::bytes(&mut header);
            with_memory_limit(MAX_MEMORY_BYTES + 256 * header.len(), || {
                if let Ok(decoded) = RecordHeader::decode(&header) {
                    assert_eq!(
                        RecordHeader::decode_result_chunk(&header).unwrap().is_some(),
                        matches!(decoded, RecordHeader::ResultChunk { .. })
                    );
                }
            });
        });
    }
}
