//! The records of the replicated log: journal entries, and the bytes of results.
//!
//! A result's bytes precede the entry that refers to them. They are the body of a Raft record, which the Raft storage
//! keeps outside its log file if it is large, so recovery reads only the results that it needs.

use std::io;

use titan_manager::Record as ManagerRecord;
use titan_manager::journal::Entry;
use titan_proto::codec;
use titan_proto::id::{AttemptId, TaskId};

/// The first byte of a header.
const ENTRIES: u8 = 1;
const OUTPUT: u8 = 2;

/// The header of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    /// Marks the start of a leader's term.
    Empty,
    Entries(Vec<Entry>),
    /// The body holds bytes of an attempt's result.
    Output {
        attempt: AttemptId,
        offset: u64,
    },
}

impl Record {
    pub(crate) fn decode(header: &[u8]) -> io::Result<Self> {
        let decoded = match header.split_first() {
            None => Some(Self::Empty),
            Some((&ENTRIES, entries)) => codec::decode_compact(entries).ok().map(Self::Entries),
            Some((&OUTPUT, rest)) => {
                codec::decode_compact(rest).ok().map(|(attempt, offset)| Self::Output { attempt, offset })
            }
            Some(_) => None,
        };
        decoded.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the batch's replicated log is corrupt"))
    }

    pub(crate) fn is_output(header: &[u8]) -> bool {
        header.first() == Some(&OUTPUT)
    }
}

/// Returns the header of a record whose body is part of a result.
pub(crate) fn encode_output(attempt: AttemptId, offset: u64) -> Vec<u8> {
    codec::encode_compact(&(OUTPUT, attempt, offset)).expect("three numbers fit into a message")
}

/// Encodes entries as one header, or as several if they are too long for one.
pub(crate) fn encode_entries(entries: &[Entry], headers: &mut Vec<Vec<u8>>) -> io::Result<()> {
    match (codec::encode_compact(&entries), entries) {
        (_, []) => {}
        (Ok(bytes), _) => headers.push([&[ENTRIES][..], &bytes].concat()),
        (Err(error), [entry]) => encode_entries(&entry.halves().ok_or_else(|| io::Error::other(error))?, headers)?,
        (Err(_), _) => {
            let (first, second) = entries.split_at(entries.len() / 2);
            encode_entries(first, headers)?;
            encode_entries(second, headers)?;
        }
    }
    Ok(())
}

/// Returns the task and the attempt of the result that an entry refers to.
pub(crate) fn result_of(entry: &Entry) -> Option<(TaskId, AttemptId)> {
    match entry {
        Entry::Manager { record: ManagerRecord::Kept(kept), .. } => Some((kept.task, kept.attempt)),
        Entry::Manager { record: ManagerRecord::Ended { end, .. }, .. } if end.has_result => {
            Some((end.task, end.attempt?))
        }
        _ => None,
    }
}

/// Returns the attempt that is over once an entry is in the log.
pub(crate) fn ended_attempt(entry: &Entry) -> Option<AttemptId> {
    if let Entry::Manager { record, .. } = entry { record.ended_attempt() } else { None }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::{Epoch, JobId};

    use super::*;

    fn taken(index: u32, bytes: usize) -> Entry {
        Entry::Taken { task: TaskId { job: JobId(1), index }, values: vec![vec![b'x'; bytes]] }
    }

    fn round_trip(entries: &[Entry]) -> io::Result<Vec<Record>> {
        let mut headers = Vec::new();
        encode_entries(entries, &mut headers)?;
        headers.iter().map(|header| Record::decode(header)).collect()
    }

    #[test]
    fn records_decode_to_what_was_encoded() {
        let attempt = AttemptId { epoch: Epoch(3), number: 1 << 20 };
        let offset = u64::MAX;
        let output = encode_output(attempt, offset);
        assert!(Record::is_output(&output));
        assert_eq!(Record::decode(&output).unwrap(), Record::Output { attempt, offset });
        let entries = vec![taken(0, 1), Entry::CancelRequested];
        assert_eq!(round_trip(&entries).unwrap(), [Record::Entries(entries)]);
        assert_eq!(round_trip(&[]).unwrap(), []);
        assert_eq!(Record::decode(b"").unwrap(), Record::Empty);
    }

    #[test]
    fn entries_that_exceed_one_record_are_split_in_order() {
        let entries = [0, 1, 2].map(|index| taken(index, codec::MAX_MESSAGE_BYTES / 2));
        assert!(round_trip(&entries).unwrap() == entries.map(|entry| Record::Entries(vec![entry])));
    }

    #[test]
    fn an_entry_that_cannot_be_split_is_an_error() {
        assert!(round_trip(&[taken(0, codec::MAX_MESSAGE_BYTES)]).is_err());
    }

    #[test]
    fn a_corrupt_header_is_an_error() {
        for header in [&b"\x01"[..], b"\x01abc", b"\x02\xff", b"\x07"] {
            assert!(Record::decode(header).is_err(), "{header:?}");
        }
    }
}

#[cfg(test)]
mod fuzz {
    use titan_fuzz::{arbitrary, check, draw, mutate, with_memory_limit};

    use super::*;

    /// Memory that may be reserved for lists that a damaged header claims to be long.
    const BOUND_BYTES: usize = 8 << 20;

    #[test]
    fn records() {
        check!(|| {
            let mut headers = vec![encode_output(arbitrary::value(), draw::number())];
            encode_entries(&arbitrary::value::<Vec<Entry>>(), &mut headers).unwrap();
            let mut header = headers.swap_remove(draw::below(headers.len()));
            mutate::bytes(&mut header);
            with_memory_limit(BOUND_BYTES + 256 * header.len(), || {
                if let Ok(record) = Record::decode(&header) {
                    assert_eq!(Record::is_output(&header), matches!(record, Record::Output { .. }));
                }
            });
        });
    }
}
