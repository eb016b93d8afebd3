//! The [`BatchLog`] of a detached batch for the duration of one leader's term. Log positions are the sequence numbers
//! of Raft proposals.

use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use bytes::Bytes;
use titan_manager::journal::JournalEntry;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;
use titan_raft::{LEASE_DURATION, Leadership};
use titan_store::journal::{BatchLog, CommitStatus, RecoveryScope, clone_io_error};
use tokio::sync::watch;

use crate::record::{encode_entries, encode_result_chunk_header};

/// Maximum number of result bytes in one record.
pub(super) const MAX_BODY_BYTES: usize = 256 << 10;

pub(super) struct ReplicatedLog {
    leadership: Leadership,
    commit_status: watch::Receiver<CommitStatus>,
    buffer: Mutex<ProposalBuffer>,
    /// The version of the storage format with which the batch was started. Journal entries that this format does not
    /// support are omitted, because other replicas may still run the release of Titan that started the batch.
    format_version: u8,
}

/// The contents of the next proposal. Chunks of task results are proposed before the journal entries, because the
/// entries may refer to them.
#[derive(Default)]
struct ProposalBuffer {
    result_chunks: Vec<titan_raft::LogRecord>,
    entries: Vec<JournalEntry>,
    last_proposed_position: u64,
}

impl ProposalBuffer {
    /// Returns the position that covers everything appended so far: that of the next proposal, or that of the last one
    /// if the buffer is empty.
    fn pending_position(&self) -> u64 {
        self.last_proposed_position + u64::from(!self.result_chunks.is_empty() || !self.entries.is_empty())
    }
}

impl ReplicatedLog {
    pub(super) fn new(leadership: Leadership, format_version: u8) -> Self {
        Self { commit_status: leadership.committed(), leadership, buffer: Mutex::default(), format_version }
    }
}

impl BatchLog for ReplicatedLog {
    fn append(&self, entries: &mut dyn Iterator<Item = JournalEntry>, _result_file: Option<PathBuf>) -> u64 {
        let mut buffer = lock(&self.buffer);
        buffer.entries.extend(entries.filter(|entry| entry.is_supported_by_format(self.format_version)));
        buffer.pending_position()
    }

    fn append_output(&self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> u64 {
        let mut buffer = lock(&self.buffer);
        let chunks = bytes.chunks(MAX_BODY_BYTES).zip((offset..).step_by(MAX_BODY_BYTES));
        buffer
            .result_chunks
            .extend(chunks.map(|(chunk, offset)| log_record(encode_result_chunk_header(attempt, offset), chunk)));
        buffer.pending_position()
    }

    fn flush(&self) -> Option<u64> {
        let mut buffer = lock(&self.buffer);
        if buffer.pending_position() > buffer.last_proposed_position {
            let mut records = std::mem::take(&mut buffer.result_chunks);
            let mut headers = Vec::new();
            match encode_entries(&std::mem::take(&mut buffer.entries), &mut headers) {
                Ok(()) => {
                    records.extend(headers.into_iter().map(|header| log_record(header, &[])));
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

fn log_record(header: Vec<u8>, body: &[u8]) -> titan_raft::LogRecord {
    titan_raft::LogRecord { header: header.into(), body: Bytes::copy_from_slice(body) }
}
