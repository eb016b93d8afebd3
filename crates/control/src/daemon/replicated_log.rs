//! The log of a detached batch, during one leader's term. A position is the number of a Raft proposal.

use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use bytes::Bytes;
use titan_manager::journal::Entry;
use titan_platform::sync::lock;
use titan_proto::id::AttemptId;
use titan_raft::{LEASE, Leadership};
use titan_store::journal::{Committed, Log, Recovery, copy_of};
use tokio::sync::watch;

use crate::record::{encode_entries, encode_output};

/// Maximum number of result bytes in one record.
pub(super) const MAX_BODY_BYTES: usize = 256 << 10;

pub(super) struct ReplicatedLog {
    leadership: Leadership,
    committed: watch::Receiver<Committed>,
    buffer: Mutex<Buffer>,
    /// The format in which the batch was started. Other replicas may still run that release, so newer entries are left out.
    format: u8,
}

/// The next proposal. Its results precede its entries, which may refer to them.
#[derive(Default)]
struct Buffer {
    outputs: Vec<titan_raft::Record>,
    entries: Vec<Entry>,
    /// The position of the previous proposal.
    proposed: u64,
}

impl Buffer {
    fn position(&self) -> u64 {
        self.proposed + u64::from(!self.outputs.is_empty() || !self.entries.is_empty())
    }
}

impl ReplicatedLog {
    pub(super) fn new(leadership: Leadership, format: u8) -> Self {
        Self { committed: leadership.committed(), leadership, buffer: Mutex::default(), format }
    }
}

impl Log for ReplicatedLog {
    fn append(&self, entries: &mut dyn Iterator<Item = Entry>, _result: Option<PathBuf>) -> u64 {
        let mut buffer = lock(&self.buffer);
        buffer.entries.extend(entries.filter(|entry| entry.exists_in_format(self.format)));
        buffer.position()
    }

    fn append_output(&self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> u64 {
        let mut buffer = lock(&self.buffer);
        let pieces = bytes.chunks(MAX_BODY_BYTES).zip((offset..).step_by(MAX_BODY_BYTES));
        buffer.outputs.extend(pieces.map(|(piece, offset)| record(encode_output(attempt, offset), piece)));
        buffer.position()
    }

    fn flush(&self) -> Option<u64> {
        let mut buffer = lock(&self.buffer);
        if buffer.position() > buffer.proposed {
            let mut records = std::mem::take(&mut buffer.outputs);
            let mut headers = Vec::new();
            match encode_entries(&std::mem::take(&mut buffer.entries), &mut headers) {
                Ok(()) => {
                    records.extend(headers.into_iter().map(|header| record(header, &[])));
                    buffer.proposed = self.leadership.propose(records);
                }
                Err(error) => self.leadership.resign(error),
            }
        }
        self.committed.borrow().is_ok().then_some(buffer.proposed)
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "a replicated log cannot be committed by one thread"))
    }

    fn committed(&self) -> &watch::Receiver<Committed> {
        &self.committed
    }

    fn recovery(&self) -> Recovery {
        Recovery::AnyReplica { overlap: LEASE }
    }

    fn storage_failed(&self, error: &io::Error) {
        self.leadership.resign(copy_of(error));
    }
}

impl std::fmt::Debug for ReplicatedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicatedLog").finish_non_exhaustive()
    }
}

fn record(header: Vec<u8>, body: &[u8]) -> titan_raft::Record {
    titan_raft::Record { header: header.into(), body: Bytes::copy_from_slice(body) }
}
