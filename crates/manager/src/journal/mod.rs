//! The durable log of a batch, from which it is resumed: entries in a [`titan_wal`] file.
//!
//! Many entries are written before they are synced together. A crash loses at most entries that were not acknowledged
//! yet; any other loss is reported as damage.
//!
//! # Layout
//! - this file: writing and reading a journal.
//! - [`entry`]: the kinds of entries.
//! - [`past`]: the state of a batch, rebuilt from its entries.
//! - [`gate`]: effects that wait until the entries before them are durable.

pub mod entry;
pub mod gate;
pub mod past;

use std::io;
use std::sync::Arc;

use titan_proto::codec::{self, CodecError};
use titan_wal::{Format, Writer};

pub use entry::{
    AddedHost, Aside, Attributes, Boot, Entry, Identity, JobName, NoteKind, OutputNote, PlacedContent, PlacedFile,
    Remark, Traffic, Why,
};
pub use gate::Gate;
pub use past::Past;
pub use titan_wal::Storage;

const FORMAT: Format = Format { magic: *b"TITANJNL", version: 2, max_payload_bytes: codec::MAX_MESSAGE_BYTES };

/// How a journal differs from what was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Damage {
    /// The header is corrupt or belongs to another kind of file.
    #[error("not a Titan journal (invalid header)")]
    NoJournal,
    /// The file has another version of the format.
    #[error("unsupported format version {version} (expected version {expected})", expected = FORMAT.version)]
    Version { version: u32 },
    /// A frame that was synced is corrupt.
    #[error("the file is corrupt at byte {offset}, although later entries are intact")]
    Middle { offset: u64 },
    /// A frame is intact, but does not hold known entries.
    #[error("invalid entry at byte {offset}")]
    NoEntry { offset: u64 },
}

impl From<titan_wal::Damage> for Damage {
    fn from(damage: titan_wal::Damage) -> Self {
        match damage {
            titan_wal::Damage::Header => Self::NoJournal,
            titan_wal::Damage::Version { version } => Self::Version { version },
            titan_wal::Damage::Middle { offset } => Self::Middle { offset },
        }
    }
}

/// Why a journal cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The disk failed. Nothing more is written, because the tail of the file is unknown.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// The file is not what was written.
    #[error("{0}")]
    Damaged(#[from] Damage),
    /// An entry does not fit into a frame and cannot be split.
    #[error("an entry is too long for the journal: {0}")]
    TooLong(CodecError),
    /// The journal has failed before.
    #[error("the journal is unusable after an earlier error")]
    Failed,
}

impl From<titan_wal::Damage> for JournalError {
    fn from(damage: titan_wal::Damage) -> Self {
        Self::Damaged(damage.into())
    }
}

/// An open journal. Nothing is written after the first error. Positions are byte offsets in the file.
#[derive(Debug)]
pub struct Journal {
    writer: Writer,
    has_failed: bool,
}

impl Journal {
    /// Opens or creates a journal and cuts off a torn tail. Passes each entry to `take`, with whether it is known to
    /// have been synced.
    ///
    /// # Errors
    /// The disk fails, or the file is damaged.
    pub fn open(storage: Arc<dyn Storage>, take: impl FnMut(Entry, bool)) -> Result<Self, JournalError> {
        let read_at = |offset, buffer: &mut [u8]| storage.read_at(offset, buffer).map_err(JournalError::Disk);
        let intact_bytes = replay(storage.size()?, read_at, take)?;
        Ok(Self { writer: Writer::open(storage, FORMAT, intact_bytes)?, has_failed: false })
    }

    /// Buffers entries in memory. They are durable once the file is synced up to the returned position.
    pub fn append(&mut self, entries: &[Entry]) -> Result<u64, JournalError> {
        self.change(|writer| append_group(writer, entries))?;
        Ok(self.written())
    }

    /// Writes the buffered entries, so that they survive the exit of this process.
    pub fn flush(&mut self) -> Result<(), JournalError> {
        self.change(|writer| Ok(writer.flush()?))
    }

    /// Returns the length of the journal, including buffered entries.
    pub fn written(&self) -> u64 {
        self.writer.written()
    }

    /// Flushes and syncs. Returns the length of the file.
    pub fn sync(&mut self) -> Result<u64, JournalError> {
        self.change(|writer| Ok(writer.sync()?))
    }

    /// Records that another thread has synced the first `bytes` of the file.
    pub fn note_synced(&mut self, bytes: u64) {
        self.writer.note_synced(bytes);
    }

    /// Records that another thread has failed to sync the file. Nothing more is written.
    pub fn fail(&mut self) {
        self.has_failed = true;
    }

    fn change<T>(&mut self, change: impl FnOnce(&mut Writer) -> Result<T, JournalError>) -> Result<T, JournalError> {
        if self.has_failed {
            return Err(JournalError::Failed);
        }
        let result = change(&mut self.writer);
        self.has_failed = result.is_err();
        result
    }
}

/// Appends entries as one frame, or as several if they do not fit.
fn append_group(writer: &mut Writer, entries: &[Entry]) -> Result<(), JournalError> {
    if entries.is_empty() {
        return Ok(());
    }
    match codec::encode_compact(&entries) {
        Ok(payload) => {
            writer.append(&payload);
            Ok(())
        }
        Err(error) if entries.len() == 1 => {
            let halves = entries[0].halves().ok_or(JournalError::TooLong(error))?;
            halves.iter().try_for_each(|half| append_group(writer, std::slice::from_ref(half)))
        }
        Err(_) => {
            let (first, second) = entries.split_at(entries.len() / 2);
            append_group(writer, first)?;
            append_group(writer, second)
        }
    }
}

/// Reads a journal that another process may still be writing. Passes each entry to `take`, with whether it is known to
/// have been synced. Returns the length of the intact part.
///
/// # Errors
/// The file is damaged.
pub fn read(bytes: &[u8], take: impl FnMut(Entry, bool)) -> Result<u64, Damage> {
    let read_at = |offset: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
        Ok(())
    };
    replay(bytes.len() as u64, read_at, take)
}

fn replay<E: From<Damage> + From<titan_wal::Damage>>(
    size: u64,
    read_at: impl Fn(u64, &mut [u8]) -> Result<(), E>,
    mut take: impl FnMut(Entry, bool),
) -> Result<u64, E> {
    // Only the last frame shows how much was synced, so this takes two passes.
    let extent = titan_wal::scan(&FORMAT, size, &read_at, |_| Ok(()))?;
    // The latest entry is held back because the next one may continue it.
    let mut last: Option<(Entry, bool)> = None;
    titan_wal::scan(&FORMAT, extent.intact_bytes, &read_at, |frame| {
        let offset = frame.offset;
        let group: Vec<Entry> = codec::decode_compact(frame.payload).map_err(|_| Damage::NoEntry { offset })?;
        for entry in group {
            let next = match &mut last {
                Some((before, _)) => before.join(entry),
                None => Some(entry),
            };
            if let Some(next) = next
                && let Some((whole, is_synced)) = last.replace((next, offset < extent.synced_bytes))
            {
                take(whole, is_synced);
            }
        }
        Ok(())
    })?;
    if let Some((whole, is_synced)) = last {
        take(whole, is_synced);
    }
    Ok(extent.intact_bytes)
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
pub(crate) mod tests;
