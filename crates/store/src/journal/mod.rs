//! The journal of a batch: the single interface through which its state becomes durable.
//!
//! The journal is backed by one of three logs, chosen when the batch directory is opened: none (`NoLog`), a local
//! write-ahead log (`wal`), or a replicated log (in `titan-control`).
//!
//! An entry is first *appended* to a buffer, then *flushed* to the log's storage, and finally *committed*, which means
//! synced or replicated. Appending never blocks. It returns a position, and any action that depends on the entries must
//! wait until that position is committed.

pub mod additions;
pub mod damage;
mod wal;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::{JournalEntry, JournalError};
use titan_proto::id::AttemptId;
use titan_system::System;
use titan_wal::SyncUrgency;
use tokio::sync::watch;

pub(super) use wal::JOURNAL_FAILED_MARKER;

/// Name of the write-ahead log in a batch directory.
pub const JOURNAL_FILE: &str = "journal";

/// The highest committed position, or the error that stopped the log permanently.
pub type CommitStatus = Result<u64, Arc<io::Error>>;

/// Where the next manager may run when it recovers from a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryScope {
    /// On this machine, once this process has exited. Flushed entries survive until the machine reboots.
    SameMachine,
    /// On any manager replica. Other replicas see only committed entries, so an attempt may start only once its entry
    /// is committed. `overlap` is how long the old manager may still reach agents after the next one has started.
    AnyReplica { overlap: Duration },
}

/// An append-only sequence of journal entries.
pub trait BatchLog: Send + Sync + Debug {
    /// Buffers entries and returns their position. `result_file` is a task result that the entries refer to. They are
    /// not committed until that file is durable.
    fn append(&self, entries: &mut dyn Iterator<Item = JournalEntry>, result_file: Option<PathBuf>) -> u64;

    /// Buffers part of a running attempt's result, which the caller has already stored locally. Returns the position
    /// that must be committed before the agent may discard those bytes.
    ///
    /// Only a replicated log stores results. The default returns 0, which is always committed.
    fn append_output(&self, _attempt: AttemptId, _offset: u64, _bytes: &[u8]) -> u64 {
        0
    }

    /// Starts committing all buffered entries. Returns their position, or `None` if the log has failed.
    fn flush(&self) -> Option<u64>;

    /// Sets how long a commit may be delayed, so that it covers more entries.
    fn set_urgency(&self, _urgency: SyncUrgency) {}

    /// Commits all buffered entries, blocking the calling thread. Only local logs support this.
    fn sync(&self) -> io::Result<()>;

    fn commit_status(&self) -> &watch::Receiver<CommitStatus>;

    fn recovery_scope(&self) -> RecoveryScope {
        RecoveryScope::SameMachine
    }

    /// Reports that this machine cannot store a result. A replicated log then stops committing immediately, so that
    /// another machine takes over and no task is recorded as failed because of the storage error.
    fn report_storage_failure(&self, _error: &io::Error) {}
}

/// A shared handle to the log of a batch.
#[derive(Debug, Clone)]
pub struct BatchJournal(Arc<dyn BatchLog>);

impl BatchJournal {
    pub fn new(log: Arc<dyn BatchLog>) -> Self {
        Self(log)
    }

    /// Opens or creates the write-ahead log in the batch directory. Calls `visit` with each existing entry and whether
    /// that entry is known to have been synced.
    pub fn open(
        system: &Arc<dyn System>,
        batch_dir: &Path,
        visit: impl FnMut(JournalEntry, bool),
    ) -> Result<Self, JournalError> {
        Ok(Self(wal::LocalLog::open(system, batch_dir, visit)?))
    }

    /// Returns a journal that stores nothing, for a batch that cannot be resumed.
    pub fn disabled() -> Self {
        Self(Arc::new(NoLog(watch::Sender::new(Ok(0)).subscribe())))
    }

    /// Buffers entries until the next flush. See [`BatchLog::append`].
    pub fn append(&self, entries: impl IntoIterator<Item = JournalEntry>, result_file: Option<PathBuf>) -> u64 {
        self.0.append(&mut entries.into_iter(), result_file)
    }

    /// Appends entries and flushes. If the log has failed, the returned position is never committed.
    pub fn append_and_flush(
        &self,
        entries: impl IntoIterator<Item = JournalEntry>,
        result_file: Option<PathBuf>,
    ) -> u64 {
        self.append(entries, result_file);
        self.0.flush().unwrap_or(u64::MAX)
    }

    pub fn append_output(&self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> u64 {
        self.0.append_output(attempt, offset, bytes)
    }

    /// Starts committing all buffered entries. Returns `false` if the log has failed; [`BatchJournal::commit_status`]
    /// then has the error.
    pub fn flush(&self) -> bool {
        self.0.flush().is_some()
    }

    /// See [`BatchLog::set_urgency`].
    pub fn set_urgency(&self, urgency: SyncUrgency) {
        self.0.set_urgency(urgency);
    }

    /// Waits until all appended entries are committed.
    pub async fn commit(&self) -> io::Result<()> {
        let position = self.0.flush().unwrap_or(u64::MAX);
        let mut receiver = self.commit_status();
        let is_committed_or_failed =
            |status: &CommitStatus| !status.as_ref().is_ok_and(|committed_position| *committed_position < position);
        match receiver.wait_for(is_committed_or_failed).await.map_err(io::Error::other)?.as_ref() {
            Ok(_) => Ok(()),
            Err(error) => Err(clone_io_error(error)),
        }
    }

    /// See [`BatchLog::sync`].
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    pub fn commit_status(&self) -> watch::Receiver<CommitStatus> {
        self.0.commit_status().clone()
    }

    /// Returns the highest committed position, or 0 if the log has failed.
    pub fn committed_position(&self) -> u64 {
        self.0.commit_status().borrow().as_ref().map_or(0, |position| *position)
    }

    pub fn recovery_scope(&self) -> RecoveryScope {
        self.0.recovery_scope()
    }

    pub fn report_storage_failure(&self, error: &io::Error) {
        self.0.report_storage_failure(error);
    }
}

/// Copies the kind and message of an `io::Error`, which does not implement `Clone`.
pub fn clone_io_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Discards all entries. Every position is 0, which is always committed.
#[derive(Debug)]
struct NoLog(watch::Receiver<CommitStatus>);

impl BatchLog for NoLog {
    fn append(&self, _entries: &mut dyn Iterator<Item = JournalEntry>, _result_file: Option<PathBuf>) -> u64 {
        0
    }

    fn flush(&self) -> Option<u64> {
        Some(0)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn commit_status(&self) -> &watch::Receiver<CommitStatus> {
        &self.0
    }
}
