//! A replica's on-disk log. This module loads and reads the log, and [`LogStore`] writes it.

pub(crate) mod format;
mod index;
mod store;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use titan_wal::WalStorage;

use crate::{RaftConfig, ReplicaEnvironment};
use format::{DATA_FILE, FORMAT, LOG_FILE, LogChange, LogOwner, RecordPart, corruption_error, with_file_name};
use index::{EntryLocation, LogIndex};
pub(crate) use store::LogStore;

/// Maximum length of a record's header and body together.
pub const MAX_RECORD_BYTES: usize = 4 << 20;
/// Limit on terms and indexes, far beyond real ones, so that arithmetic on them cannot overflow.
pub(crate) const MAX_TERM_OR_INDEX: u64 = 1 << 62;
/// The assumed memory overhead of a queued message or entry, in addition to its content.
pub(crate) const OVERHEAD_BYTES: usize = 128;

/// Entries that are at most this far apart in the file are fetched with one read.
const MAX_READ_GAP_BYTES: u64 = 256;

/// An entry to append to the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogRecord {
    /// The part that every reader needs.
    pub header: Bytes,
    /// The part that is read on demand.
    pub body: Bytes,
}

impl LogRecord {
    pub(crate) fn size_bytes(&self) -> usize {
        self.header.len() + self.body.len()
    }
}

/// An entry that was read from the log.
#[derive(Debug, Clone)]
pub struct StoredRecord {
    /// The record's header. It is empty for the entry that starts a term.
    pub header: Bytes,
    body: RecordPart,
    data_file: Arc<dyn WalStorage>,
}

impl StoredRecord {
    /// Returns the length of the body without reading it.
    pub fn body_len(&self) -> usize {
        self.body.len()
    }

    /// Returns the body. A large one is read from the disk and verified.
    pub fn body(&self) -> io::Result<Bytes> {
        self.body.load(&*self.data_file)
    }
}

/// The log files and their in-memory index. The index lock is never held during I/O, so readers do not wait for a sync.
#[derive(Debug, Default)]
pub(crate) struct ReplicaLog {
    /// Unset while a full disk prevents creating the files.
    files: OnceLock<LogFiles>,
    index: Mutex<LogIndex>,
}

#[derive(Debug, Clone)]
struct LogFiles {
    log: Arc<dyn WalStorage>,
    data: Arc<dyn WalStorage>,
}

impl ReplicaLog {
    /// Opens and scans the files without writing to them. Does nothing if the log is already loaded.
    pub(crate) fn load(&self, config: &RaftConfig, environment: &dyn ReplicaEnvironment) -> io::Result<()> {
        if self.files.get().is_some() {
            return Ok(());
        }
        let open = |name| environment.open(name).map_err(|error| with_file_name(name, &error));
        let files = LogFiles { log: open(LOG_FILE)?, data: open(DATA_FILE)? };
        let index = LogIndex::scan(&*files.log, &LogOwner::from_config(config))
            .map_err(|error| with_file_name(LOG_FILE, &error))?;
        let data_bytes = files.data.size()?;
        if data_bytes < index.data_bytes {
            return Err(with_file_name(DATA_FILE, &corruption_error(data_bytes)));
        }
        self.files.get_or_init(|| files);
        *self.index() = index;
        Ok(())
    }

    pub(crate) fn term_and_committed(&self) -> (u64, u64) {
        let index = self.index();
        (index.term, index.committed)
    }

    /// Raises the number of committed entries to at least `count`, and returns the new number.
    pub(crate) fn commit(&self, count: u64) -> u64 {
        let mut index = self.index();
        index.committed = index.committed.max(count);
        index.committed
    }

    pub(crate) fn read_committed(&self, from: u64, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        let index = self.index();
        let cost = |entry: &EntryLocation| entry.frame_bytes + entry.external_header_bytes;
        let locations = index.select(from, index.committed, max_bytes as u64, cost);
        drop(index);
        self.read(&locations)
    }

    fn read(&self, locations: &[EntryLocation]) -> io::Result<Vec<StoredRecord>> {
        let mut entries = Vec::with_capacity(locations.len());
        for adjacent in locations.chunk_by(|previous, next| next.offset - previous.end() <= MAX_READ_GAP_BYTES) {
            let LogFiles { log, data } = self.files();
            let start = adjacent[0].offset;
            let mut bytes = vec![0; (adjacent[adjacent.len() - 1].end() - start) as usize];
            log.read_at(start, &mut bytes).map_err(|error| with_file_name(LOG_FILE, &error))?;
            for &EntryLocation { offset, .. } in adjacent {
                let frame = FORMAT.decode_frame(offset, &bytes[(offset - start) as usize..]);
                let Some(LogChange::Entry { header, body, .. }) =
                    frame.and_then(|frame| LogChange::decode(frame.payload))
                else {
                    return Err(with_file_name(LOG_FILE, &corruption_error(offset)));
                };
                entries.push(StoredRecord { header: header.load(&**data)?, body, data_file: data.clone() });
            }
        }
        Ok(entries)
    }

    fn files(&self) -> &LogFiles {
        self.files.get().expect("the log is loaded before it has entries or a writer")
    }

    fn index(&self) -> MutexGuard<'_, LogIndex> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
