//! Reads the results in the replicated log by attempt and offset.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use titan_platform::sync::lock;
use titan_proto::capture::{CaptureChannel, HEADER_BYTES, parse_header};
use titan_proto::id::AttemptId;
use titan_raft::StoredRecord;

use super::committed_log::CommittedLog;
use crate::record::RecordHeader;
use crate::result_query::OutputCursor;

const MAX_READ_BYTES: usize = 1 << 20;

/// Where the chunks of each result are in the log. The index grows only when a client reads results.
#[derive(Debug, Default)]
pub(super) struct ResultIndex {
    /// The position of the first record that has not been indexed.
    end_position: u64,
    /// The position of each chunk, by its attempt and the offset at which it ends.
    chunk_positions: BTreeMap<(AttemptId, u64), u64>,
}

impl ResultIndex {
    fn add(&mut self, record: &StoredRecord) -> io::Result<()> {
        if let Some((attempt, offset)) = RecordHeader::decode_result_chunk(&record.header)? {
            let last_chunk = self.chunk_positions.range((attempt, 0)..=(attempt, u64::MAX)).next_back();
            let length = last_chunk.map_or(0, |((_, end), _)| *end);
            let end = offset + record.body_len() as u64;
            // The chunks of two leaders may overlap.
            if (offset..end).contains(&length) {
                self.chunk_positions.insert((attempt, end), self.end_position);
            }
        }
        self.end_position += 1;
        Ok(())
    }
}

/// What follows an [`OutputCursor`].
pub(super) enum NextOutput {
    Data(CaptureChannel, Bytes),
    /// The log has no more of the result so far.
    Unknown,
    /// The rest of the result is neither stdout nor stderr.
    End,
}

/// A reader of the results. Its methods block on the disk.
pub(super) struct LoggedResults {
    log: Arc<dyn CommittedLog>,
    index: Arc<Mutex<ResultIndex>>,
    /// The position, the offset and the body of the chunk that was read last.
    last_chunk: Option<(u64, u64, Bytes)>,
}

impl LoggedResults {
    pub(super) fn new(log: Arc<dyn CommittedLog>, index: &Arc<Mutex<ResultIndex>>) -> Self {
        Self { log, index: Arc::clone(index), last_chunk: None }
    }

    /// Makes the records that have been committed since the last call readable.
    pub(super) fn catch_up(&self) -> io::Result<()> {
        loop {
            let mut index = lock(&self.index);
            let records = self.log.read(index.end_position, MAX_READ_BYTES)?;
            if records.is_empty() {
                return Ok(());
            }
            for record in &records {
                index.add(record)?;
            }
        }
    }

    /// Returns the bytes from `offset` to the end of their chunk. They are empty at the end of the result.
    fn read_chunk(&mut self, attempt: AttemptId, offset: u64) -> io::Result<Bytes> {
        let ends_after_offset = (attempt, offset.saturating_add(1))..=(attempt, u64::MAX);
        let position = lock(&self.index).chunk_positions.range(ends_after_offset).next().map(|(_, position)| *position);
        let Some(position) = position else { return Ok(Bytes::new()) };
        let (chunk_offset, body) = match self.last_chunk.take() {
            Some((last_position, chunk_offset, body)) if last_position == position => (chunk_offset, body),
            _ => {
                let record = self.log.read(position, 0)?.swap_remove(0);
                let chunk = RecordHeader::decode_result_chunk(&record.header)?;
                (chunk.expect("the index lists only chunks").1, record.body()?)
            }
        };
        let bytes = body.slice((offset - chunk_offset) as usize..);
        self.last_chunk = Some((position, chunk_offset, body));
        Ok(bytes)
    }

    /// Fills `buffer` with the bytes at `offset`. Returns `false` if the result is too short.
    pub(super) fn read_at(&mut self, attempt: AttemptId, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        let mut filled_bytes = 0;
        while filled_bytes < buffer.len() {
            let bytes = self.read_chunk(attempt, offset + filled_bytes as u64)?;
            if bytes.is_empty() {
                return Ok(false);
            }
            let length = bytes.len().min(buffer.len() - filled_bytes);
            buffer[filled_bytes..][..length].copy_from_slice(&bytes[..length]);
            filled_bytes += length;
        }
        Ok(true)
    }

    /// Reads a part of one stdout or stderr record, and advances `cursor`.
    pub(super) fn next_output(&mut self, attempt: AttemptId, cursor: &mut OutputCursor) -> io::Result<NextOutput> {
        while cursor.remaining_bytes == 0 {
            let mut header = [0; HEADER_BYTES];
            if !self.read_at(attempt, cursor.offset, &mut header)? {
                return Ok(NextOutput::Unknown);
            }
            let Some((channel @ (CaptureChannel::Stdout | CaptureChannel::Stderr), length)) = parse_header(header)
            else {
                return Ok(NextOutput::End);
            };
            let offset = cursor.offset + HEADER_BYTES as u64;
            *cursor = OutputCursor { offset, remaining_bytes: length, is_stderr: channel == CaptureChannel::Stderr };
        }
        let mut data = self.read_chunk(attempt, cursor.offset)?;
        if data.is_empty() {
            return Ok(NextOutput::Unknown);
        }
        data.truncate(cursor.remaining_bytes as usize);
        cursor.offset += data.len() as u64;
        cursor.remaining_bytes -= data.len() as u32;
        Ok(NextOutput::Data(if cursor.is_stderr { CaptureChannel::Stderr } else { CaptureChannel::Stdout }, data))
    }
}
