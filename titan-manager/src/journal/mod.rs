//! The durable record of a batch, from which it is resumed: entries in an append-only file.
//!
//! Many entries are written before they are synced together. Each frame says how much of the file was known to be on the disk when it was
//! written. So a crash costs at most entries that nobody was told of yet, and anything else that is missing is reported as damage.
//!
//! # Layout
//! - this file: the journal, and the storage below it.
//! - [`entry`]: the kinds of entries.
//! - [`past`]: the state of a batch, rebuilt from its entries.
//! - [`gate`]: effects that wait until what comes before them is durable.
//! - `frame`: the format of the file.

pub mod entry;
mod frame;
pub mod gate;
pub mod past;

use std::io;

use titan_proto::codec::{self, CodecError};

pub use entry::{Aside, Boot, Entry, Identity, JobName, PlacedContent, PlacedFile, Traffic, Why};
pub use frame::Damage;
pub use gate::Gate;
pub use past::Past;

/// A file that only grows, on a disk that may fail. After a failed change nobody knows which part of it is there.
pub trait Storage {
    /// Reads the whole file.
    fn read(&mut self) -> io::Result<Vec<u8>>;

    /// Appends bytes to the file.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Hands all that was written to the operating system, so that it survives the end of this program.
    fn flush(&mut self) -> io::Result<()>;

    /// Syncs all that was written to the disk.
    fn sync(&mut self) -> io::Result<()>;

    /// Cuts the file to that many bytes.
    fn truncate(&mut self, bytes: u64) -> io::Result<()>;
}

/// Reason why a journal can't be used.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The disk failed; nothing more is written, as nobody knows what is there.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// The file isn't what was written.
    #[error("{0}")]
    Damaged(#[from] Damage),
    /// An entry is longer than any can be.
    #[error("an entry is too long for the journal: {0}")]
    TooLong(CodecError),
    /// The journal has failed before.
    #[error("the journal is unusable after an earlier error")]
    Failed,
}

/// An open journal. After the first error nothing more is written. Positions up to which something is written or synced
/// are in bytes of the file.
#[derive(Debug)]
pub struct Journal<S> {
    storage: S,
    written: u64,
    synced: u64,
    has_failed: bool,
}

impl<S: Storage> Journal<S> {
    /// Opens a journal, or begins one. Hands on each entry with whether it is known to have been on the disk. Cuts off
    /// what a crash has left unfinished at the end.
    ///
    /// # Errors
    /// The disk fails, or the file isn't what was written.
    pub fn open(mut storage: S, take: impl FnMut(Entry, bool)) -> Result<Self, JournalError> {
        let bytes = storage.read()?;
        let mut written = read(&bytes, take)?;
        if written < bytes.len() as u64 {
            storage.truncate(written)?;
        }
        if written == 0 {
            let header = frame::header();
            storage.append(&header)?;
            written = header.len() as u64;
        }
        storage.sync()?;
        Ok(Self { storage, written, synced: written, has_failed: false })
    }

    /// Writes entries. They are durable once the file is synced up to their end, which this returns.
    pub fn append(&mut self, entries: &[Entry]) -> Result<u64, JournalError> {
        self.change(|journal| journal.append_group(entries))?;
        Ok(self.written)
    }

    /// Changes the file, unless that has failed before.
    fn change(&mut self, change: impl FnOnce(&mut Self) -> Result<(), JournalError>) -> Result<(), JournalError> {
        if self.has_failed {
            return Err(JournalError::Failed);
        }
        let changed = change(self);
        self.has_failed = changed.is_err();
        changed
    }

    fn append_group(&mut self, entries: &[Entry]) -> Result<(), JournalError> {
        if entries.is_empty() {
            return Ok(());
        }
        match codec::encode_compact(&entries) {
            Ok(payload) => {
                let frame = frame::frame(self.written, self.synced, &payload);
                self.storage.append(&frame)?;
                self.written += frame.len() as u64;
                Ok(())
            }
            // A single entry is too long for one frame.
            Err(error) if entries.len() == 1 => {
                let halves = entries[0].halves().ok_or(JournalError::TooLong(error))?;
                halves.iter().try_for_each(|half| self.append_group(std::slice::from_ref(half)))
            }
            Err(_) => {
                let (first, second) = entries.split_at(entries.len() / 2);
                self.append_group(first)?;
                self.append_group(second)
            }
        }
    }

    /// Hands all that was written to the operating system.
    pub fn flush(&mut self) -> Result<(), JournalError> {
        self.change(|journal| Ok(journal.storage.flush()?))
    }

    /// Returns the length of the file.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Syncs all that was written to the disk. Returns how many bytes that are.
    pub fn sync(&mut self) -> Result<u64, JournalError> {
        self.change(|journal| Ok(journal.storage.sync()?))?;
        self.synced = self.written;
        Ok(self.synced)
    }

    /// Notes that somebody else has synced that many bytes of the file.
    pub fn note_synced(&mut self, bytes: u64) {
        self.synced = self.synced.max(bytes.min(self.written));
    }

    /// Notes that somebody else has failed to sync the file. Nothing more is written.
    pub fn fail(&mut self) {
        self.has_failed = true;
    }
}

/// Reads a journal that somebody may still be writing. Hands on each entry with whether it is known to have been on the
/// disk. Returns how many bytes are whole.
///
/// # Errors
/// The bytes aren't what was written.
pub fn read(bytes: &[u8], mut take: impl FnMut(Entry, bool)) -> Result<u64, Damage> {
    let frames = frame::read(bytes)?;
    // The last entry waits here, because the next one may belong to it.
    let mut last: Option<(Entry, bool)> = None;
    for &(offset, payload) in &frames.payloads {
        let group: Vec<Entry> = codec::decode_compact(payload).map_err(|_| Damage::NoEntry { offset })?;
        // A frame is written in one go: all of it was synced, or none.
        for entry in group {
            let next = match &mut last {
                Some((before, _)) => before.join(entry),
                None => Some(entry),
            };
            if let Some(next) = next
                && let Some((whole, is_sure)) = last.replace((next, offset < frames.synced_bytes))
            {
                take(whole, is_sure);
            }
        }
    }
    if let Some((whole, is_sure)) = last {
        take(whole, is_sure);
    }
    Ok(frames.whole_bytes)
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
pub(crate) mod tests;
