//! Reads the log of a manager replica of batch format 2, and converts its records.
//!
//! The file has a header of 16 bytes, followed by frames. A frame has the length of its payload, the number of bytes
//! that were synced before it, and a CRC-32 of its offset, those two numbers and the payload. The payload is a list
//! of [`Change`]s. The numbers are little-endian.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use serde::Deserialize;
use titan_proto::codec;
use titan_proto::id::{AttemptId, Epoch};
use titan_raft::{LogExtent, LogRecord, StoredRecord};

use crate::record::{ENTRIES_TAG, encode_result_chunk_header};

pub(super) const LOG_FILE: &str = "record";
const MAGIC: &[u8; 8] = b"TITANCNL";
const HEADER_BYTES: u64 = 16;
const FRAME_NUMBER_BYTES: usize = 16;
const FRAME_PREFIX_BYTES: usize = FRAME_NUMBER_BYTES + 4;
/// The length of the epoch, the attempt number and the offset that precede a chunk of a result.
const CHUNK_PREFIX_BYTES: usize = 16;

/// A change to a replica's state. A round of the consensus algorithm is a number and the replica that leads it.
#[derive(Deserialize)]
#[expect(dead_code, reason = "the fields have to be decoded in order to reach the next change")]
enum Change<'a> {
    Opened {
        replica: u8,
        replicas: Vec<u8>,
    },
    Promised(u32, u8),
    /// The records are those of this round's leader.
    Accepted(u32, u8),
    /// This many records are committed. It is written only together with another change.
    Committed(u64),
    /// Only this many records remain.
    Truncated(u64),
    Appended(&'a [u8]),
}

pub(super) struct Format2Log {
    file: File,
    /// The offset of the first frame that has not been applied.
    end_offset: u64,
    /// Where each record is in the file.
    records: Vec<Range<u64>>,
    extent: LogExtent,
}

impl Format2Log {
    /// Returns `None` if the replica has not created its log.
    pub(super) fn open(directory: &Path) -> io::Result<Option<Self>> {
        let path = directory.join(LOG_FILE);
        if !path.metadata().is_ok_and(|metadata| metadata.len() >= HEADER_BYTES) {
            return Ok(None);
        }
        let log = Self {
            file: File::open(path)?,
            end_offset: HEADER_BYTES,
            records: Vec::new(),
            extent: LogExtent::default(),
        };
        if log.read_bytes(0..MAGIC.len() as u64)? == MAGIC { Ok(Some(log)) } else { Err(corruption_error()) }
    }

    /// Makes what was appended since the last call readable. The log ends before an incomplete or damaged frame.
    pub(super) fn scan(&mut self) -> io::Result<LogExtent> {
        while let Some(payload) = self.read_frame()? {
            let payload_offset = self.end_offset + FRAME_PREFIX_BYTES as u64;
            for change in postcard::from_bytes::<Vec<Change<'_>>>(&payload).map_err(|_| corruption_error())? {
                match change {
                    Change::Opened { .. } | Change::Promised(..) => {}
                    Change::Accepted(number, leader) => {
                        self.extent.last_term = u64::from(number) << 8 | u64::from(leader);
                    }
                    Change::Committed(count) => self.extent.committed_count = count,
                    Change::Truncated(count) => self.records.truncate(count as usize),
                    Change::Appended(record) => {
                        let start = payload_offset + (record.as_ptr().addr() - payload.as_ptr().addr()) as u64;
                        self.records.push(start..start + record.len() as u64);
                    }
                }
            }
            self.end_offset = payload_offset + payload.len() as u64;
        }
        Ok(LogExtent { record_count: self.records.len() as u64, ..self.extent })
    }

    /// Reads about `max_bytes` of the records at `positions`, from their start.
    pub(super) fn read(&self, positions: Range<u64>, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        let mut records = Vec::new();
        let mut total_bytes = 0;
        for range in self.records.get(positions.start as usize..positions.end as usize).unwrap_or_default() {
            let bytes = Bytes::from(self.read_bytes(range.clone())?);
            records.push(convert_record(&bytes).ok_or_else(corruption_error)?.into());
            total_bytes += bytes.len();
            if total_bytes >= max_bytes {
                break;
            }
        }
        Ok(records)
    }

    /// Returns the payload of the next frame, if that frame is intact.
    fn read_frame(&self) -> io::Result<Option<Vec<u8>>> {
        let payload_offset = self.end_offset + FRAME_PREFIX_BYTES as u64;
        let Some(remaining_bytes) = self.file.metadata()?.len().checked_sub(payload_offset) else { return Ok(None) };
        let prefix = self.read_bytes(self.end_offset..payload_offset)?;
        let (payload_bytes, _synced_bytes, crc): (u64, u64, u32) =
            codec::decode_large(&prefix).map_err(io::Error::other)?;
        if payload_bytes > remaining_bytes {
            return Ok(None);
        }
        let payload = self.read_bytes(payload_offset..payload_offset + payload_bytes)?;
        let mut hasher = crc32fast::Hasher::new();
        for part in [&self.end_offset.to_le_bytes(), &prefix[..FRAME_NUMBER_BYTES], &payload] {
            hasher.update(part);
        }
        Ok((hasher.finalize() == crc).then_some(payload))
    }

    fn read_bytes(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
    }
}

/// Converts a record, whose first byte is its kind.
fn convert_record(bytes: &Bytes) -> Option<LogRecord> {
    const NEW_LEADER: u8 = 0;
    const RESULT_CHUNK: u8 = 1;
    const ENTRIES: u8 = 2;
    const CANCEL_REQUESTED: u8 = 3;
    match bytes.split_first()? {
        (&(NEW_LEADER | CANCEL_REQUESTED), _) => Some(LogRecord::default()),
        (&RESULT_CHUNK, rest) => {
            let (prefix, chunk) = rest.split_at_checked(CHUNK_PREFIX_BYTES)?;
            let (epoch, number, offset) = codec::decode_large(prefix).ok()?;
            let header = encode_result_chunk_header(AttemptId { epoch: Epoch(epoch), number }, offset);
            Some(LogRecord { header: header.into(), body: bytes.slice_ref(chunk) })
        }
        (&ENTRIES, entries) => {
            Some(LogRecord { header: [&[ENTRIES_TAG], entries].concat().into(), body: Bytes::new() })
        }
        _ => None,
    }
}

fn corruption_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the batch's replicated log is corrupt")
}
