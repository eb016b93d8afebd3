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

use crate::record::{encode_entries, encode_output};

/// Maximum number of result bytes in one record.
pub(super) const MAX_BODY_BYTES: usize = 256 << 10;

pub(super) struct ReplicatedLog {
    leadership: Leadership,
    commit_status: watch::Receiver<CommitStatus>,
    buffer: Mutex<ProposalBuffer>,
    /// The format version with which the batch was started. Other replicas may still run that release, so entries that
    /// the format does not support are omitted.
    format: u8,
}

/// The contents of the next proposal. Outputs are proposed before entries, because the entries may refer to them.
#[derive(Default)]
struct ProposalBuffer {
    outputs: Vec<titan_raft::LogRecord>,
    entries: Vec<JournalEntry>,
    last_proposed_position: u64,
}

impl ProposalBuffer {
    fn position(&self) -> u64 {
        self.last_proposed_position + u64::from(!self.outputs.is_empty() || !self.entries.is_empty())
    }
}

impl ReplicatedLog {
    pub(super) fn new(leadership: Leadership, format: u8) -> Self {
        Self { commit_status: leadership.committed(), leadership, buffer: Mutex::default(), format }
    }
}

impl BatchLog for ReplicatedLog {
    fn append(&self, entries: &mut dyn Iterator<Item = JournalEntry>, _result: Option<PathBuf>) -> u64 {
        let mut buffer = lock(&self.buffer);
        buffer.entries.extend(entries.filter(|entry| entry.exists_in_format(self.format)));
        buffer.position()
    }

    fn append_output(&self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> u64 {
        let mut buffer = lock(&self.buffer);
        let chunks = bytes.chunks(MAX_BODY_BYTES).zip((offset..).step_by(MAX_BODY_BYTES));
        buffer.outputs.extend(chunks.map(|(chunk, offset)| log_record(encode_output(attempt, offset), chunk)));
        buffer.position()
    }

    fn flush(&self) -> Option<u64> {
        let mut buffer = lock(&self.buffer);
        if buffer.position() > buffer.last_proposed_position {
            let mut records = std::mem::take(&mut buffer.outputs);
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

    fn committed(&self) -> &watch::Receiver<CommitStatus> {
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
