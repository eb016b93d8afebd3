//! The content of a replica's files.
//!
//! Each frame of `raft.log` holds one [`Change`]. Large headers and bodies go to `raft.data`, which has no structure of
//! its own and is synced before the frames that refer to it. Recovery therefore reads only the bodies that it needs.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use titan_wal::{Format, Storage};

use crate::{Config, ReplicaId};

pub(crate) const LOG_FILE: &str = "raft.log";
pub(crate) const DATA_FILE: &str = "raft.data";

/// Maximum length of a header or body that is stored in the log itself.
pub(super) const MAX_INLINE_BYTES: usize = 16 << 10;

pub(crate) const FORMAT: Format =
    Format { magic: *b"TITANRFT", version: 1, max_payload_bytes: 2 * MAX_INLINE_BYTES + 64 };

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The first frame.
    Owner(Owner),
    /// Precedes the entries of its term, so that any prefix of the log is consistent.
    Vote { term: u64, vote: u64 },
    /// Follows the entries that it covers, for the same reason.
    Commit { index: u64 },
    /// Also truncates the log: it replaces any entries from its index on.
    Entry { index: u64, term: u64, header: Part, body: Part },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(super) id: ReplicaId,
    pub(super) replicas: Vec<ReplicaId>,
}

impl Owner {
    pub(crate) fn of(config: &Config) -> Self {
        let mut replicas = config.replicas.clone();
        replicas.sort_unstable();
        Self { id: config.id, replicas }
    }
}

/// A header or a body.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Part {
    Inline(Bytes),
    External { offset: u64, length: u32, crc: u32 },
}

impl Change {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("a vector accepts any change")
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }
}

impl Part {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::External { length, .. } => *length as usize,
        }
    }

    /// Returns how much of the part is in the data file.
    pub(super) fn external_bytes(&self) -> u32 {
        match self {
            Self::Inline(_) => 0,
            Self::External { length, .. } => *length,
        }
    }

    /// Returns the length that the data file needs to hold the part.
    pub(super) fn external_end(&self) -> u64 {
        match self {
            Self::Inline(_) => 0,
            Self::External { offset, length, .. } => offset.saturating_add((*length).into()),
        }
    }

    pub(super) fn load(&self, data: &dyn Storage) -> io::Result<Bytes> {
        match *self {
            Self::Inline(ref bytes) => Ok(bytes.clone()),
            Self::External { offset, length, crc } => {
                let mut bytes = vec![0; length as usize];
                data.read_at(offset, &mut bytes)?;
                if crc32fast::hash(&bytes) == crc { Ok(bytes.into()) } else { Err(corrupt(offset)) }
                    .map_err(|error| in_file(DATA_FILE, &error))
            }
        }
    }
}

pub(super) fn corrupt(offset: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file is corrupt at byte {offset}"))
}

/// Adds the name of a file to an error.
pub(super) fn in_file(name: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{name}: {error}"))
}
