//! A replica's log on disk, and reading from it. [`Store`] writes it.

pub(crate) mod format;
mod index;
mod store;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use titan_wal::Storage;

use crate::{Config, Environment};
use format::{Change, DATA_FILE, FORMAT, LOG_FILE, Owner, Part, corrupt, in_file};
use index::{Index, Location};
pub(crate) use store::Store;

/// Maximum length of a record's header and body together.
pub const MAX_RECORD_BYTES: usize = 4 << 20;
/// Limit on terms and indexes, far beyond real ones, so that arithmetic on them cannot overflow.
pub(crate) const MAX_COUNTER: u64 = 1 << 62;
/// Memory that a queued message or entry is assumed to take besides its content.
pub(crate) const OVERHEAD_BYTES: usize = 128;

/// Entries that are at most this far apart in the file are fetched with one read.
const MAX_GAP_BYTES: u64 = 256;

/// An entry to append to the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// The part that every reader needs.
    pub header: Bytes,
    /// The part that is read on demand.
    pub body: Bytes,
}

impl Record {
    pub(crate) fn bytes(&self) -> usize {
        self.header.len() + self.body.len()
    }
}

/// An entry that was read from the log.
#[derive(Debug, Clone)]
pub struct Stored {
    /// The record's header. It is empty for the entry that starts a term.
    pub header: Bytes,
    body: Part,
    data: Arc<dyn Storage>,
}

impl Stored {
    /// Returns the length of the body without reading it.
    pub fn body_len(&self) -> usize {
        self.body.len()
    }

    /// Returns the body. A large one is read from the disk and verified.
    pub fn body(&self) -> io::Result<Bytes> {
        self.body.load(&*self.data)
    }
}

/// The files and their index. The lock is never held during I/O, so readers do not wait for a sync.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// Unset while a full disk prevents creating the files.
    files: OnceLock<Files>,
    index: Mutex<Index>,
}

#[derive(Debug, Clone)]
struct Files {
    log: Arc<dyn Storage>,
    data: Arc<dyn Storage>,
}

impl Log {
    /// Opens and scans the files without writing to them, unless that is already done.
    pub(crate) fn load(&self, config: &Config, environment: &dyn Environment) -> io::Result<()> {
        if self.files.get().is_some() {
            return Ok(());
        }
        let open = |name| environment.open(name).map_err(|error| in_file(name, &error));
        let files = Files { log: open(LOG_FILE)?, data: open(DATA_FILE)? };
        let index = Index::scan(&*files.log, &Owner::of(config)).map_err(|error| in_file(LOG_FILE, &error))?;
        let data_bytes = files.data.size()?;
        if data_bytes < index.data_bytes {
            return Err(in_file(DATA_FILE, &corrupt(data_bytes)));
        }
        self.files.get_or_init(|| files);
        *self.index() = index;
        Ok(())
    }

    pub(crate) fn term_and_committed(&self) -> (u64, u64) {
        let index = self.index();
        (index.term, index.committed)
    }

    /// Records that at least `count` entries are committed, and returns how many are.
    pub(crate) fn commit(&self, count: u64) -> u64 {
        let mut index = self.index();
        index.committed = index.committed.max(count);
        index.committed
    }

    pub(crate) fn read_committed(&self, from: u64, max_bytes: usize) -> io::Result<Vec<Stored>> {
        let index = self.index();
        let cost = |entry: &Location| entry.frame_bytes + entry.external_header_bytes;
        let locations = index.select(from, index.committed, max_bytes as u64, cost);
        drop(index);
        self.read(&locations)
    }

    fn read(&self, locations: &[Location]) -> io::Result<Vec<Stored>> {
        let mut entries = Vec::with_capacity(locations.len());
        for run in locations.chunk_by(|before, after| after.offset - before.end() <= MAX_GAP_BYTES) {
            let Files { log, data } = self.files();
            let start = run[0].offset;
            let mut bytes = vec![0; (run[run.len() - 1].end() - start) as usize];
            log.read_at(start, &mut bytes).map_err(|error| in_file(LOG_FILE, &error))?;
            for &Location { offset, .. } in run {
                let frame = FORMAT.decode(offset, &bytes[(offset - start) as usize..]);
                let Some(Change::Entry { header, body, .. }) = frame.and_then(|frame| Change::decode(frame.payload))
                else {
                    return Err(in_file(LOG_FILE, &corrupt(offset)));
                };
                entries.push(Stored { header: header.load(&**data)?, body, data: data.clone() });
            }
        }
        Ok(entries)
    }

    fn files(&self) -> &Files {
        self.files.get().expect("the log is loaded before it has entries or a writer")
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
