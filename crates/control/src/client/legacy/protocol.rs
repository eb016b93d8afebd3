//! The calls that a host daemon of Titan 0.2.0 answers, and the records of its log. These encodings are frozen.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use titan_proto::codec;
use titan_proto::id::{AttemptId, Epoch};

use crate::record::Record;

/// The calls that a client still makes.
#[derive(Debug)]
pub(super) enum Call {
    /// Streams [`Followed`] items, starting at a position of the log.
    Follow {
        from: u64,
    },
    /// Replies with a [`ReplicaStatus`].
    Describe,
    Cancel,
    /// Updates services, given as JSON. Their input files follow.
    UpdateServices(Vec<u8>),
    /// Replies with an [`Origin`].
    Origin,
    /// Makes the daemon delete its directory and exit.
    Remove,
    Ping,
}

/// A variant is encoded as its index among all calls of that release, followed by its fields.
impl Serialize for Call {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Follow { from } => (5_u32, from).serialize(serializer),
            Self::Describe => 6_u32.serialize(serializer),
            Self::Cancel => 7_u32.serialize(serializer),
            Self::UpdateServices(json) => (8_u32, json).serialize(serializer),
            Self::Origin => 10_u32.serialize(serializer),
            Self::Remove => 16_u32.serialize(serializer),
            Self::Ping => 17_u32.serialize(serializer),
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct ReplicaStatus {
    /// The progress report, as JSON. Only the leader has one.
    pub(super) live: Option<Vec<u8>>,
    pub(super) has_batch: bool,
    pub(super) has_leader: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct Origin {
    pub(super) batch: String,
    pub(super) specification: Vec<u8>,
    pub(super) journal: Vec<u8>,
}

#[derive(Debug, Deserialize)]
pub(super) enum Followed {
    Record(Vec<u8>),
    Notification(Vec<u8>),
    /// Repeated every few seconds while there is a leader.
    UpToDate,
}

/// The first byte of a record.
const NEW_LEADER: u8 = 0;
const OUTPUT: u8 = 1;
const ENTRIES: u8 = 2;
const CANCEL_REQUESTED: u8 = 3;
/// Length of an output record's epoch, attempt number and offset.
const OUTPUT_HEADER_BYTES: usize = 16;

/// Converts a record to the current form, a header and a body.
pub(super) fn decode_record(bytes: &Bytes) -> io::Result<(Record, Bytes)> {
    let decode = || match bytes.split_first()? {
        (&(NEW_LEADER | CANCEL_REQUESTED), _) => Some((Record::Empty, Bytes::new())),
        (&OUTPUT, rest) => {
            let (header, body) = rest.split_at_checked(OUTPUT_HEADER_BYTES)?;
            let (epoch, number, offset) = codec::decode_long(header).ok()?;
            let attempt = AttemptId { epoch: Epoch(epoch), number };
            Some((Record::Output { attempt, offset }, bytes.slice_ref(body)))
        }
        (&ENTRIES, rest) => Some((Record::Entries(codec::decode_compact(rest).ok()?), Bytes::new())),
        _ => None,
    };
    decode().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the batch's replicated log is corrupt"))
}
