//! Reads the log of a replica that another process may be running, without writing to it.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::format::{DATA_FILE, LOG_FILE, LogOwner, with_file_name};
use super::metadata::{EntryLocation, LogMetadata};
use super::{LogFiles, ReplicaLog, StoredRecord};
use crate::RaftConfig;

/// How far a replica's log reaches. Among the logs of a majority, the greatest extent has every committed record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogExtent {
    /// The term of the last record.
    pub last_term: u64,
    /// The number of records, whether or not they are committed.
    pub record_count: u64,
    /// The number of records that the file shows to be committed.
    pub committed_count: u64,
}

/// A read-only view of a replica's files.
#[derive(Debug)]
pub struct LogReader {
    log: ReplicaLog,
    owner: LogOwner,
}

impl LogReader {
    /// Opens the log in `directory`. Returns `None` if the replica has not created its files.
    ///
    /// # Errors
    /// Fails if a file cannot be opened.
    pub fn open(directory: &Path, config: &RaftConfig) -> io::Result<Option<Self>> {
        let (log_path, data_path) = (directory.join(LOG_FILE), directory.join(DATA_FILE));
        if !log_path.exists() || !data_path.exists() {
            return Ok(None);
        }
        let files = LogFiles { log: titan_wal::open_file(&log_path)?, data: titan_wal::open_file(&data_path)? };
        let log = ReplicaLog { files: files.into(), metadata: LogMetadata::default().into() };
        Ok(Some(Self { log, owner: LogOwner::from_config(config) }))
    }

    /// Makes what was appended since the last call readable.
    ///
    /// # Errors
    /// Fails if the log is unreadable or corrupt.
    pub fn scan(&self) -> io::Result<LogExtent> {
        let file = &*self.log.files().log;
        let mut metadata = self.log.lock_metadata();
        if metadata.scan_appended(file, &self.owner).is_err() {
            // A replica truncates its unsynced frames after a failed write.
            *metadata = LogMetadata::scan(file, &self.owner).map_err(|error| with_file_name(LOG_FILE, &error))?;
        }
        Ok(LogExtent {
            last_term: metadata.entries.last().map_or(0, |entry| entry.term),
            record_count: metadata.entries.len() as u64,
            committed_count: metadata.committed_count,
        })
    }

    /// Reads about `max_bytes` of the records at `positions`, from their start.
    ///
    /// # Errors
    /// Fails if the log is unreadable or corrupt.
    pub fn read(&self, positions: Range<u64>, max_bytes: usize) -> io::Result<Vec<StoredRecord>> {
        let locations = self.log.lock_metadata().select(
            positions.start,
            positions.end,
            max_bytes as u64,
            EntryLocation::read_bytes,
        );
        self.log.read(&locations)
    }
}
