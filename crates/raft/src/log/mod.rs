//! A replica's on-disk log. This module loads and reads the log, and [`LogStore`] writes it.

pub(crate) mod format;
mod metadata;
mod reader;
mod store;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use titan_wal::WalStorage;

use crate::{RaftConfig, ReplicaEnvironment};
use format::{DATA_FILE, FORMAT, LOG_FILE, LogChange, LogOwner, RecordPart, corruption_error, with_file_name};
use metadata::{EntryLocation, LogMetadata};
pub use reader::{LogExtent, LogReader};
pub(crate) use store::LogStore;

/// Maximum length of a record's header and body together.
pub const MAX_RECORD_BYTES: usize = 4 << 20;
/// Limit on terms and indexes, far beyond real ones, so that arithmetic on them cannot overflow.
pub(crate) const MAX_TERM_OR_INDEX: u64 = 1 << 62;
/// The assumed memory overhead of a queued message or entry, in addition to its content.
pub(crate) const OVERHEAD_BYTES: usize = 128;

/// Entries that are at most this far apart in the file are fetched with one read.
const MAX_READ_GAP_BYTES: u64 = 256;

/// The content of a log entry: two byte strings that are opaque to Raft.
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

/// A record that was read from the log.
#[derive(Debug, Clone)]
pub struct StoredRecord {
    /// The record's header. It is empty for the entry that starts a term.
    pub header: Bytes,
    body: StoredBody,
}

#[derive(Debug, Clone)]
enum StoredBody {
    Loaded(Bytes),
    /// The body, and the data file that holds it if it is large.
    Stored(RecordPart, Arc<dyn WalStorage>),
}

impl From<LogRecord> for StoredRecord {
    fn from(LogRecord { header, body }: LogRecord) -> Self {
        Self { header, body: StoredBody::Loaded(body) }
    }
}

impl StoredRecord {
    /// Returns the length of the body without reading it.
    pub fn body_len(&self) -> usize {
        match &self.body {
            StoredBody::Loaded(bytes) => bytes.len(),
            StoredBody::Stored(part, _) => part.len(),
        }
    }

    /// Returns the body. A large one is read from the disk and verified.
    pub fn body(&self) -> io::Result<Bytes> {
        match &self.body {
            StoredBody::Loaded(bytes) => Ok(bytes.clone()),
            StoredBody::Stored(part, data_file) => part.load(&**data_file),
        }
    }
}

/// The log files and their in-memory metadata. The metadata lock is never held during I/O, so readers do not wait for a
/// sync.
#[derive(Debug, Default)]
pub(crate) struct ReplicaLog {
    /// Unset while a full disk prevents creating the files.
    files: OnceLock<LogFiles>,
    metadata: Mutex<LogMetadata>,
}

#[derive(Debug, Clone)]
struct LogFiles {
    /// The write-ahead log, which has one frame per change.
    log: Arc<dyn WalStorage>,
    /// The headers and bodies that are too large for a frame.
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
        let metadata = LogMetadata::scan(&*files.log, &LogOwner::from_config(config))
            .map_err(|error| with_file_name(LOG_FILE, &error))?;
        let data_bytes = files.data.size()?;
        if data_bytes < metadata.data_bytes {
            return Err(with_file_name(DATA_FILE, &corruption_error(data_bytes)));
        }
        self.files.get_or_init(|| files);
        *self.lock_metadata() = metadata;
        Ok(())
    }

    pub(crate) fn term_and_committed_count(&self) -> (u64, u64) {
        let metadata = self.lock_metadata();
        (metadata.term, metadata.committed_count)
    }

    /// Raises the number of committed entries to at least `count`, and returns the new number.
    pub(crate) fn commit(&self, count: u64) -> u64 {
        let mut metadata = self.lock_metadata();
        metadata.committed_count = metadata.committed_count.max(count);
        metadata.committed_count
    }

    /// Reads committed records from the zero-based `start_position`. Bodies in the data file do not count toward
    /// `max_bytes`, because they are read on demand.
    pub(crate) fn read_committed(&self, start_position: u64, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        let metadata = self.lock_metadata();
        let locations =
            metadata.select(start_position, metadata.committed_count, max_bytes as u64, EntryLocation::read_bytes);
        drop(metadata);
        self.read(&locations)
    }

    fn read(&self, locations: &[EntryLocation]) -> io::Result<Vec<StoredRecord>> {
        let mut records = Vec::with_capacity(locations.len());
        for nearby_locations in
            locations.chunk_by(|previous, next| next.offset - previous.end_offset() <= MAX_READ_GAP_BYTES)
        {
            let LogFiles { log, data } = self.files();
            let start = nearby_locations[0].offset;
            let mut bytes = vec![0; (nearby_locations[nearby_locations.len() - 1].end_offset() - start) as usize];
            log.read_at(start, &mut bytes).map_err(|error| with_file_name(LOG_FILE, &error))?;
            for &EntryLocation { offset, .. } in nearby_locations {
                let frame = FORMAT.decode_frame(offset, &bytes[(offset - start) as usize..]);
                let Some(LogChange::Entry { header, body, .. }) =
                    frame.and_then(|frame| LogChange::decode(frame.payload))
                else {
                    return Err(with_file_name(LOG_FILE, &corruption_error(offset)));
                };
                records
                    .push(StoredRecord { header: header.load(&**data)?, body: StoredBody::Stored(body, data.clone()) });
            }
        }
        Ok(records)
    }

    fn files(&self) -> &LogFiles {
        self.files.get().expect("the log is loaded before it has entries or a writer")
    }

    fn lock_metadata(&self) -> MutexGuard<'_, LogMetadata> {
        self.metadata.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
