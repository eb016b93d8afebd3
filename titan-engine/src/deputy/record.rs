//! The record that deputies keep: entries of the batch's journal, and the results that these speak of, in parts.

use std::io;

use titan_manager::Record as OfManager;
use titan_manager::journal::Entry;
use titan_proto::codec;
use titan_proto::id::{AttemptId, Epoch, TaskId};

/// First byte of each kind.
const NOTHING: u8 = 0;
const PART: u8 = 1;
const ENTRIES: u8 = 2;
const CANCELLED: u8 = 3;
/// Bytes before those of a part: the kind, the attempt, and the part's place in the result.
const PART_FRONT_BYTES: usize = 1 + 4 + 4 + 8;

/// One record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    /// Another deputy leads.
    Nothing,
    /// More bytes of an attempt's result.
    Part {
        attempt: AttemptId,
        at: u64,
        bytes: Vec<u8>,
    },
    Entries(Vec<Entry>),
    /// Somebody has cancelled the batch for good.
    Cancelled,
}

impl Record {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Nothing => vec![NOTHING],
            Self::Cancelled => vec![CANCELLED],
            Self::Part { attempt, at, bytes } => {
                let (epoch, number) = (attempt.epoch.0.to_le_bytes(), attempt.number.to_le_bytes());
                [&[PART][..], &epoch, &number, &at.to_le_bytes(), bytes].concat()
            }
            Self::Entries(entries) => Self::of_entries(entries).concat(),
        }
    }

    /// Encodes entries as records, of which none is too long.
    pub(crate) fn of_entries(entries: &[Entry]) -> Vec<Vec<u8>> {
        match codec::encode_compact(&entries) {
            Ok(bytes) => vec![[&[ENTRIES][..], &bytes].concat()],
            Err(_) if entries.len() > 1 => {
                let (first, rest) = entries.split_at(entries.len() / 2);
                [Self::of_entries(first), Self::of_entries(rest)].concat()
            }
            // Only the names of all jobs are ever so long, and the journal has split them too.
            Err(_) => entries.iter().filter_map(Entry::halves).flat_map(|halves| Self::of_entries(&halves)).collect(),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the batch's replicated log is corrupt");
        match bytes.split_first().ok_or_else(damaged)? {
            (&NOTHING, _) => Ok(Self::Nothing),
            (&CANCELLED, _) => Ok(Self::Cancelled),
            (&PART, rest) => {
                let (front, bytes) = rest.split_at_checked(PART_FRONT_BYTES - 1).ok_or_else(damaged)?;
                let number = |at: usize| u32::from_le_bytes(*front[at..].first_chunk().expect("it is longer"));
                let attempt = AttemptId { epoch: Epoch(number(0)), number: number(4) };
                let at = u64::from_le_bytes(*front[8..].first_chunk().expect("it is longer"));
                Ok(Self::Part { attempt, at, bytes: bytes.to_vec() })
            }
            (&ENTRIES, rest) => codec::decode_compact(rest).map(Self::Entries).map_err(io::Error::other),
            _ => Err(damaged()),
        }
    }
}

/// Returns the task of whose result an entry speaks, and the attempt that has made it.
pub(crate) fn result_of(entry: &Entry) -> Option<(TaskId, AttemptId)> {
    match entry {
        Entry::Manager { record: OfManager::Kept(kept), .. } => Some((kept.task, kept.attempt)),
        Entry::Manager { record: OfManager::Ended { end, .. }, .. } if end.has_result => Some((end.task, end.attempt?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::JobId;

    use super::*;

    #[test]
    fn records_are_read_as_they_were_written() {
        let attempt = AttemptId { epoch: Epoch(3), number: 1 << 20 };
        let told = Entry::Told { task: TaskId { job: JobId(1), index: 2 } };
        for record in [
            Record::Nothing,
            Record::Cancelled,
            Record::Part { attempt, at: u64::MAX, bytes: b"x\0".to_vec() },
            Record::Part { attempt, at: 0, bytes: Vec::new() },
            Record::Entries(vec![told]),
        ] {
            assert_eq!(Record::decode(&record.encode()).unwrap(), record);
        }
        for damaged in [&b""[..], b"\x01abc", b"\x02\xff", b"\x07"] {
            assert!(Record::decode(damaged).is_err(), "{damaged:?}");
        }
    }
}
