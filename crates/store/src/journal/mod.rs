//! The log of a batch: the one interface through which all of its state becomes durable.
//!
//! A batch has one of three logs, chosen when its directory is opened: none (`NoLog`), a local write-ahead log (`wal`), or a
//! replicated log (in `titan-control`). Appending never waits. It returns a position, and whatever depends on the entries
//! waits until that position is committed.

mod wal;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::{Entry, JournalError};
use titan_proto::id::AttemptId;
use tokio::sync::watch;

use crate::system::System;
pub(super) use wal::UNSURE;

/// Name of the write-ahead log in a batch directory.
pub const FILE: &str = "journal";

/// The highest committed position, or the error after which nothing more is committed.
pub type Committed = Result<u64, Arc<io::Error>>;

/// Where the next manager may recover from a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// On this machine, once this process has exited. Flushed entries survive until the machine reboots.
    SameMachine,
    /// On another replica, which sees only committed entries, so an attempt may start only once its entry is committed.
    /// This manager may still reach agents for `overlap` after the next one has started.
    AnyReplica { overlap: Duration },
}

/// An append-only sequence of journal entries.
pub trait Log: Send + Sync + Debug {
    /// Buffers entries and returns their position. They are committed only together with the spool file `result`.
    fn append(&self, entries: &mut dyn Iterator<Item = Entry>, result: Option<PathBuf>) -> u64;

    /// Buffers bytes of a running attempt's result, which are already in the spool. Returns the position that must be
    /// committed before the agent may drop them.
    fn append_output(&self, _attempt: AttemptId, _offset: u64, _bytes: &[u8]) -> u64 {
        0
    }

    /// Starts to commit everything that is buffered. Returns its position, or `None` if the log has failed.
    fn flush(&self) -> Option<u64>;

    /// Commits everything that is buffered on the calling thread. Only local logs can.
    fn sync(&self) -> io::Result<()>;

    fn committed(&self) -> &watch::Receiver<Committed>;

    fn recovery(&self) -> Recovery {
        Recovery::SameMachine
    }

    /// Reports that this machine cannot store a result. A log that has another machine to turn to stops committing at
    /// once, so that no task fails because of it.
    fn storage_failed(&self, _error: &io::Error) {}
}

/// A shared handle to the log of a batch.
#[derive(Debug, Clone)]
pub struct Journal(Arc<dyn Log>);

impl Journal {
    pub fn new(log: Arc<dyn Log>) -> Self {
        Self(log)
    }

    /// Opens or creates the write-ahead log in a directory. Passes each entry to `take`, with whether it is known to have
    /// been synced.
    pub fn open(
        system: &Arc<dyn System>,
        directory: &Path,
        take: impl FnMut(Entry, bool),
    ) -> Result<Self, JournalError> {
        Ok(Self(wal::Wal::open(system, directory, take)?))
    }

    /// Returns a log that stores nothing, for a batch that cannot be resumed.
    pub fn none() -> Self {
        Self(Arc::new(NoLog(watch::Sender::new(Ok(0)).subscribe())))
    }

    /// Buffers entries until the next flush. See [`Log::append`].
    pub fn append(&self, entries: impl IntoIterator<Item = Entry>, result: Option<PathBuf>) -> u64 {
        self.0.append(&mut entries.into_iter(), result)
    }

    /// Appends entries and flushes. If the log has failed, the returned position is never committed.
    pub fn write(&self, entries: impl IntoIterator<Item = Entry>, result: Option<PathBuf>) -> u64 {
        self.append(entries, result);
        self.0.flush().unwrap_or(u64::MAX)
    }

    pub fn append_output(&self, attempt: AttemptId, offset: u64, bytes: &[u8]) -> u64 {
        self.0.append_output(attempt, offset, bytes)
    }

    /// Returns false if the log has failed; [`Journal::committed`] has the error.
    pub fn flush(&self) -> bool {
        self.0.flush().is_some()
    }

    /// Waits until everything that was appended is committed.
    pub async fn commit(&self) -> io::Result<()> {
        let position = self.0.flush().unwrap_or(u64::MAX);
        let mut committed = self.committed();
        let is_decided = |committed: &Committed| !committed.as_ref().is_ok_and(|committed| *committed < position);
        match committed.wait_for(is_decided).await.map_err(io::Error::other)?.as_ref() {
            Ok(_) => Ok(()),
            Err(error) => Err(copy_of(error)),
        }
    }

    /// See [`Log::sync`].
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    pub fn committed(&self) -> watch::Receiver<Committed> {
        self.0.committed().clone()
    }

    /// Returns the highest committed position, or 0 if the log has failed.
    pub fn committed_now(&self) -> u64 {
        self.0.committed().borrow().as_ref().map_or(0, |position| *position)
    }

    pub fn recovery(&self) -> Recovery {
        self.0.recovery()
    }

    pub fn storage_failed(&self, error: &io::Error) {
        self.0.storage_failed(error);
    }
}

/// Copies the kind and the message of an error.
pub fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Discards all entries. Every position is 0, which is always committed.
#[derive(Debug)]
struct NoLog(watch::Receiver<Committed>);

impl Log for NoLog {
    fn append(&self, _entries: &mut dyn Iterator<Item = Entry>, _result: Option<PathBuf>) -> u64 {
        0
    }

    fn flush(&self) -> Option<u64> {
        Some(0)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn committed(&self) -> &watch::Receiver<Committed> {
        &self.0
    }
}
