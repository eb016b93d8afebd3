//! The RPC protocol and the log record format of the host daemon of Titan 0.2.0. These encodings are frozen.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use titan_proto::codec;
use titan_proto::id::{AttemptId, Epoch};

use crate::record::RecordHeader;

/// The subset of the 0.2.0 calls that the current client uses.
#[derive(Debug)]
pub(super) enum LegacyCall {
    /// Streams [`LegacyFollowMessage`]s, starting at position `from` of the log.
    Follow {
        from: u64,
    },
    /// Replies with a [`LegacyReplicaStatus`].
    Describe,
    Cancel,
    /// Applies JSON-encoded service updates. The services' input files follow this call.
    UpdateServices(Vec<u8>),
    /// Replies with a [`LegacyInitialState`].
    InitialState,
    /// Makes the daemon delete its directory and exit.
    Remove,
    Ping,
}

/// Encodes each variant as its index in the full call enum of 0.2.0, followed by its fields.
impl Serialize for LegacyCall {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Follow { from } => (5_u32, from).serialize(serializer),
            Self::Describe => 6_u32.serialize(serializer),
            Self::Cancel => 7_u32.serialize(serializer),
            Self::UpdateServices(json) => (8_u32, json).serialize(serializer),
            Self::InitialState => 10_u32.serialize(serializer),
            Self::Remove => 16_u32.serialize(serializer),
            Self::Ping => 17_u32.serialize(serializer),
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct LegacyReplicaStatus {
    /// The progress report. Only the leader has one.
    pub(super) progress_json: Option<Vec<u8>>,
    pub(super) has_batch: bool,
    pub(super) has_leader: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct LegacyInitialState {
    pub(super) batch_id: String,
    pub(super) specification: Vec<u8>,
    pub(super) journal: Vec<u8>,
}

#[derive(Debug, Deserialize)]
pub(super) enum LegacyFollowMessage {
    Record(Vec<u8>),
    Notification(Vec<u8>),
    /// All committed records have been sent. Repeated every few seconds while there is a leader.
    UpToDate,
}

// The first byte of a record is one of these tags, which identify the kind of record.
const NEW_LEADER_TAG: u8 = 0;
const RESULT_CHUNK_TAG: u8 = 1;
const ENTRIES_TAG: u8 = 2;
const CANCEL_REQUESTED_TAG: u8 = 3;
/// Combined length of the epoch, attempt number and offset that precede a chunk of a task's result.
const RESULT_CHUNK_HEADER_BYTES: usize = 16;

/// Decodes a legacy record into the current representation: a header and a body.
pub(super) fn decode_record(bytes: &Bytes) -> io::Result<(RecordHeader, Bytes)> {
    let decode = || match bytes.split_first()? {
        (&(NEW_LEADER_TAG | CANCEL_REQUESTED_TAG), _) => Some((RecordHeader::Empty, Bytes::new())),
        (&RESULT_CHUNK_TAG, rest) => {
            let (header, body) = rest.split_at_checked(RESULT_CHUNK_HEADER_BYTES)?;
            let (epoch, attempt_number, offset) = codec::decode_large(header).ok()?;
            let attempt = AttemptId { epoch: Epoch(epoch), number: attempt_number };
            Some((RecordHeader::ResultChunk { attempt, offset }, bytes.slice_ref(body)))
        }
        (&ENTRIES_TAG, rest) => Some((RecordHeader::Entries(codec::decode_compact(rest).ok()?), Bytes::new())),
        _ => None,
    };
    decode().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the batch's replicated log is corrupt"))
}
