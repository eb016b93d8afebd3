//! The on-disk format of a replica's log.
//!
//! Each frame of `raft.log` holds one [`LogChange`]. The record in a log entry has two parts, a header and a body.
//! Large parts are stored in the data file, `raft.data`, so that recovery reads only the bodies that it needs. The data
//! file contains raw bytes, and is synced before the frames that refer to it.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use titan_wal::{WalFormat, WalStorage};

use crate::{RaftConfig, ReplicaId};

pub(crate) const LOG_FILE: &str = "raft.log";
pub(crate) const DATA_FILE: &str = "raft.data";

/// Maximum length of a header or body that is stored in the log itself.
pub(super) const MAX_INLINE_BYTES: usize = 16 << 10;
/// Maximum length of a body that is written inline. Every reader of the log reads such bodies, but a write to the data
/// file costs a second sync. Titan 0.5.0 and earlier write bodies of up to [`MAX_INLINE_BYTES`] inline.
pub(super) const MAX_INLINE_BODY_BYTES: usize = 1 << 10;

/// The frame format of the log file. A payload fits an inline header, an inline body and the entry's other fields.
pub(crate) const FORMAT: WalFormat =
    WalFormat { magic: *b"TITANRFT", version: 1, max_payload_bytes: 2 * MAX_INLINE_BYTES + 64 };

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LogChange {
    /// Identifies the replica that the log belongs to. This is always the first frame.
    Owner(LogOwner),
    /// Records the current term and the replica that received this replica's vote in it (0 for none). It precedes the
    /// entries of that term, so that any prefix of the log is consistent.
    Vote { term: u64, voted_for: u64 },
    /// Records the commit index. It follows the entries that it commits, so that any prefix of the log is consistent.
    Commit { index: u64 },
    /// Appends an entry, replacing any existing entries at or after `index`.
    Entry { index: u64, term: u64, header: RecordPart, body: RecordPart },
}

/// The replica and group that a log belongs to.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogOwner {
    pub(super) id: ReplicaId,
    /// The IDs of all replicas in the group, in ascending order.
    pub(super) replicas: Vec<ReplicaId>,
}

impl LogOwner {
    pub(crate) fn from_config(config: &RaftConfig) -> Self {
        let mut replicas = config.replicas.clone();
        replicas.sort_unstable();
        Self { id: config.id, replicas }
    }
}

/// The header or body of a record, stored either inline in the log or in the data file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum RecordPart {
    Inline(Bytes),
    External { offset: u64, length: u32, crc: u32 },
}

impl LogChange {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector accepts any change")
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }
}

impl RecordPart {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::External { length, .. } => *length as usize,
        }
    }

    /// Returns the number of bytes that the part occupies in the data file.
    pub(super) fn external_bytes(&self) -> u32 {
        match self {
            Self::Inline(_) => 0,
            Self::External { length, .. } => *length,
        }
    }

    /// Returns the offset at which the part ends in the data file, or 0 for an inline part.
    pub(super) fn external_end(&self) -> u64 {
        match self {
            Self::Inline(_) => 0,
            Self::External { offset, length, .. } => offset.saturating_add((*length).into()),
        }
    }

    pub(super) fn load(&self, data_file: &dyn WalStorage) -> io::Result<Bytes> {
        match *self {
            Self::Inline(ref bytes) => Ok(bytes.clone()),
            Self::External { offset, length, crc } => {
                let mut bytes = vec![0; length as usize];
                data_file.read_at(offset, &mut bytes)?;
                if crc32fast::hash(&bytes) == crc { Ok(bytes.into()) } else { Err(corruption_error(offset)) }
                    .map_err(|error| with_file_name(DATA_FILE, &error))
            }
        }
    }
}

pub(super) fn corruption_error(offset: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file is corrupt at byte {offset}"))
}

/// Adds the name of a file to an error.
pub(super) fn with_file_name(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{name}: {error}"))
}
