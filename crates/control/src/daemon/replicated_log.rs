//! The [`BatchLog`] of a detached batch for the duration of one leader's term. Log positions are the sequence numbers
//! of Raft proposals.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use bytes::Bytes;
use titan_manager::journal::JournalEntry;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;
use titan_raft::{LEASE_DURATION, Leadership, LogRecord};
use titan_store::journal::{BatchLog, CommitStatus, RecoveryScope, clone_io_error};
use tokio::sync::watch;

use crate::record::{encode_entries, encode_result_chunk_header};

/// Maximum number of result bytes in one record.
pub(super) const MAX_BODY_BYTES: usize = 256 << 10;

pub(super) struct ReplicatedLog {
    leadership: Leadership,
    commit_status: watch::Receiver<CommitStatus>,
    buffer: Mutex<ProposalBuffer>,
}

/// The contents of the next proposal. Chunks of task results are proposed before the journal entries, because the
/// entries may refer to them.
#[derive(Default)]
struct ProposalBuffer {
    result_chunks: ResultChunks,
    entries: Vec<JournalEntry>,
    last_proposed_position: u64,
}

/// The chunks of each attempt's result, with their offsets. An agent sends a result in small frames, which are joined
/// here, because each record costs every reader of the log a frame.
#[derive(Default)]
struct ResultChunks(BTreeMap<AttemptId, Vec<(u64, Vec<u8>)>>);

impl ResultChunks {
    fn append(&mut self, attempt: AttemptId, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let chunks = self.0.entry(attempt).or_default();
            let can_extend =
                |(start, body): &(u64, Vec<u8>)| start + body.len() as u64 == offset && body.len() < MAX_BODY_BYTES;
            if !chunks.last().is_some_and(can_extend) {
                chunks.push((offset, Vec::new()));
            }
            let (_, body) = chunks.last_mut().expect("a chunk exists or was just added");
            let (part, rest) = bytes.split_at(bytes.len().min(MAX_BODY_BYTES - body.len()));
            body.extend_from_slice(part);
            offset += part.len() as u64;
            bytes = rest;
        }
    }

    fn into_records(self) -> Vec<LogRecord> {
        let mut records = Vec::new();
        for (attempt, chunks) in self.0 {
            for (offset, body) in chunks {
                records
                    .push(LogRecord { header: encode_result_chunk_header(attempt, offset).into(), body: body.into() });
            }
        }
        records
    }
}

impl ProposalBuffer {
    /// Returns the position that covers everything appended so far: that of the next proposal, or that of the last one
    /// if the buffer is empty.
    fn pending_position(&self) -> u64 {
        self.last_proposed_position + u64::from(!self.result_chunks.0.is_empty() || !self.entries.is_empty())
    }
}

impl ReplicatedLog {
    pub(super) fn new(leadership: Leadership) -> Self {
        Self { commit_status: leadership.committed(), leadership, buffer: Mutex::default() }
    }
}

impl BatchLog for ReplicatedLog {
    fn append(&self, entries: &mut dyn Iterator<Item = JournalEntry>, _result_file: Option<PathBuf>) -> u64 {
        let mut buffer = lock(&self.buffer);
        buffer.entries.extend(entries);
        buffer.pending_position()
    }

    fn append_output(&self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> u64 {
        let mut buffer = lock(&self.buffer);
        buffer.result_chunks.append(attempt, offset, bytes);
        buffer.pending_position()
    }

    fn flush(&self) -> Option<u64> {
        let mut buffer = lock(&self.buffer);
        if buffer.pending_position() > buffer.last_proposed_position {
            let mut records = std::mem::take(&mut buffer.result_chunks).into_records();
            let mut headers = Vec::new();
            match encode_entries(&std::mem::take(&mut buffer.entries), &mut headers) {
                Ok(()) => {
                    records.extend(
                        headers.into_iter().map(|header| LogRecord { header: header.into(), body: Bytes::new() }),
                    );
                    buffer.last_proposed_position = self.leadership.propose(records);
                }
                Err(error) => self.leadership.resign(error),
            }
        }
        self.commit_status.borrow().is_ok().then_some(buffer.last_proposed_position)
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "a replicated log cannot be committed by one thread"))
    }

    fn commit_status(&self) -> &watch::Receiver<CommitStatus> {
        &self.commit_status
    }

    fn recovery_scope(&self) -> RecoveryScope {
        RecoveryScope::AnyReplica { overlap: LEASE_DURATION }
    }

    fn report_storage_failure(&self, error: &io::Error) {
        self.leadership.resign(clone_io_error(error));
    }
}

impl std::fmt::Debug for ReplicatedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicatedLog").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use titan_proto::id::Epoch;

    use super::*;
    use crate::record::RecordHeader;

    #[test]
    fn adjacent_frames_of_each_attempt_are_joined_up_to_the_limit() {
        let [first, second] = [1, 2].map(|number| AttemptId { epoch: Epoch(1), number });
        let result: Vec<u8> = (0..=250).cycle().take(MAX_BODY_BYTES + 50).collect();
        let mut chunks = ResultChunks::default();
        for (frame, offset) in result.chunks(10_000).zip((0..).step_by(10_000)) {
            chunks.append(first, offset, frame);
            chunks.append(second, offset / 10_000, b"x");
        }
        chunks.append(second, 0, b"again");
        let decode = |record: LogRecord| {
            (RecordHeader::decode_result_chunk(&record.header).unwrap().unwrap(), record.body.to_vec())
        };
        let records: Vec<_> = chunks.into_records().into_iter().map(decode).collect();
        let expected_records = [
            ((first, 0), result[..MAX_BODY_BYTES].to_vec()),
            ((first, MAX_BODY_BYTES as u64), result[MAX_BODY_BYTES..].to_vec()),
            ((second, 0), vec![b'x'; result.len().div_ceil(10_000)]),
            ((second, 0), b"again".to_vec()),
        ];
        assert!(records == expected_records);
    }
}
