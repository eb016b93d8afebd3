//! Builds a history from a journal file, and keeps it current by reading only what was appended.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_manager::journal::{self, JournalError};
use titan_spec::batch::Batch;

use super::BatchHistory;
use crate::journal::JOURNAL_FILE;
use crate::progress::BatchProgress;

/// Follows a journal that another process may be writing.
#[derive(Debug)]
pub struct HistoryReader {
    pub history: BatchHistory,
    batch_dir: PathBuf,
    /// The length of the part of the journal that `history` reflects.
    read_bytes: u64,
}

impl HistoryReader {
    /// Creates a reader with an empty history. `batch` is the specification, if it is available.
    pub fn new(batch_dir: &Path, batch: Option<Batch>) -> Self {
        Self { history: BatchHistory::new(batch), batch_dir: batch_dir.to_owned(), read_bytes: 0 }
    }

    /// Reads the whole journal of a batch that no manager is running.
    pub fn read_stopped(batch_dir: &Path, batch: Option<Batch>) -> Result<BatchHistory, Error> {
        let mut reader = Self::new(batch_dir, batch);
        reader.catch_up()?;
        reader.mark_stopped();
        Ok(reader.history)
    }

    /// Returns the directory of the journal.
    pub fn batch_dir(&self) -> &Path {
        &self.batch_dir
    }

    /// Applies the entries that were appended since the last call.
    pub fn catch_up(&mut self) -> Result<(), Error> {
        let path = self.batch_dir.join(JOURNAL_FILE);
        let mut read_new_entries = || -> Result<u64, JournalError> {
            let file = File::open(&path)?;
            let read_at = |offset, buffer: &mut [u8]| -> io::Result<()> { file.read_exact_at(buffer, offset) };
            journal::read_from(self.read_bytes, file.metadata()?.len(), &read_at, &mut |entry| {
                self.history.apply(entry);
            })
        };
        let to_error = |error| Error::local(format!("cannot read the batch state: {}: {error}", path.display()));
        self.read_bytes = read_new_entries().map_err(to_error)?;
        Ok(())
    }

    /// Records that no manager is running. If the last one was killed, its progress snapshot has its running attempts.
    pub fn mark_stopped(&mut self) {
        let orphaned_attempts = BatchProgress::orphaned_attempt_entries(&self.batch_dir, &self.history.host_names);
        orphaned_attempts.into_iter().for_each(|entry| self.history.apply(entry));
        self.history.end_manager_run();
    }
}
