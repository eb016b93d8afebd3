//! The records of the replicated log: journal entries, and the bytes of results.
//!
//! A result's bytes precede the entry that refers to them. They are the body of a Raft record, which the Raft storage
//! keeps outside its log file if it is large, so recovery reads only the results that it needs.

use std::io;

use bytes::Bytes;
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

pub(crate) fn encode_output(attempt: AttemptId, offset: u64, bytes: &[u8]) -> titan_raft::Record {
    let header = codec::encode_compact(&(OUTPUT, attempt, offset)).expect("three numbers fit into a message");
    titan_raft::Record { header: header.into(), body: Bytes::copy_from_slice(bytes) }
}

/// Encodes entries as one record, or as several if they are too long for one.
pub(crate) fn encode_entries(entries: &[Entry], records: &mut Vec<titan_raft::Record>) -> io::Result<()> {
    match (codec::encode_compact(&entries), entries) {
        (_, []) => {}
        (Ok(bytes), _) => {
            records.push(titan_raft::Record { header: [&[ENTRIES][..], &bytes].concat().into(), body: Bytes::new() })
        }
        (Err(error), [entry]) => encode_entries(&entry.halves().ok_or_else(|| io::Error::other(error))?, records)?,
        (Err(_), _) => {
            let (first, second) = entries.split_at(entries.len() / 2);
            encode_entries(first, records)?;
            encode_entries(second, records)?;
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
