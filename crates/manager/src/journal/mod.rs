//! A batch's write-ahead log, stored in a [`titan_wal`] file. A batch is resumed from its journal.
//!
//! Entries are written in groups, normally one group per frame of the file. A crash can lose only entries that were not
//! synced yet; any other loss is reported as corruption.
//!
//! # Layout
//! - this file: writing and reading a journal.
//! - [`entry`]: the entry types.
//! - [`outputs`]: the files that tasks have written.
//! - [`recovered`]: the state of a batch, rebuilt from its entries.
//! - [`BatchCounters`]: the retries, reused tasks and work of each host.
//! - [`rows`]: the rows of jobs that fan out at run time.
//! - [`signature`]: what a later batch needs to reuse a task's result.
//! - [`durability_gate`]: delays the manager's effects until the preceding entries are durable.

mod counters;
pub mod durability_gate;
pub mod entry;
pub mod outputs;
pub mod recovered;
pub mod rows;
pub mod signature;

use std::io;
use std::sync::Arc;

use titan_proto::codec::{self, CodecError};
use titan_wal::{WalFormat, WalFrame, WalWriter};

pub use counters::{BatchCounters, HostCounts};
pub use durability_gate::DurabilityGate;
pub use entry::{AddedHost, BootId, HostTraffic, JobDisplayInfo, JournalEntry, TimelineEvent};
pub use outputs::{
    CommittedContent, CommittedFile, FileAttributes, InputVersion, OutputCaveat, OutputNote, OutputNoteKind,
};
pub use recovered::RecoveredState;
pub use rows::{JournaledRows, RowChunk};
pub use signature::{
    BatchKey, NamedFilesCheck, PartList, ResultOrigin, SignaturePart, StoredSignature, TaskFingerprint, TaskIdentity,
    WorkdirKind,
};
pub use titan_wal::WalStorage;

const FORMAT: WalFormat = WalFormat { magic: *b"TITANJNL", version: 2, max_payload_bytes: codec::MAX_MESSAGE_BYTES };

/// The ways in which a journal file can be invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum JournalCorruption {
    /// The header is corrupt or belongs to another kind of file.
    #[error("not a Titan journal (invalid header)")]
    InvalidHeader,
    /// The file has another version of the format.
    #[error("unsupported format version {version} (expected version {expected})", expected = FORMAT.version)]
    UnsupportedVersion { version: u32 },
    /// A frame that was synced is corrupt.
    #[error("the file is corrupt at byte {offset}, although later entries are intact")]
    CorruptFrame { offset: u64 },
    /// A frame is intact, but its payload does not decode as entries.
    #[error("invalid entry at byte {offset}")]
    InvalidEntry { offset: u64 },
}

impl From<titan_wal::WalReadError> for JournalCorruption {
    fn from(error: titan_wal::WalReadError) -> Self {
        match error {
            titan_wal::WalReadError::InvalidHeader => Self::InvalidHeader,
            titan_wal::WalReadError::UnsupportedVersion { version } => Self::UnsupportedVersion { version },
            titan_wal::WalReadError::CorruptFrame { offset } => Self::CorruptFrame { offset },
        }
    }
}

/// Why a journal cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// An I/O error. The journal accepts no more writes, because the state of the file's tail is unknown.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// The file is corrupt.
    #[error("{0}")]
    Corrupt(#[from] JournalCorruption),
    /// An entry does not fit into a frame and cannot be split.
    #[error("an entry is too long for the journal: {0}")]
    TooLong(CodecError),
    /// An earlier operation on the journal failed.
    #[error("the journal is unusable after an earlier error")]
    Failed,
}

impl From<titan_wal::WalReadError> for JournalError {
    fn from(error: titan_wal::WalReadError) -> Self {
        Self::Corrupt(error.into())
    }
}

/// A journal that is open for writing. It rejects all writes after the first error. Positions are byte offsets in the
/// file.
#[derive(Debug)]
pub struct JournalFile {
    writer: WalWriter,
    has_failed: bool,
}

impl JournalFile {
    /// Opens or creates a journal and truncates a torn tail. Calls `on_entry` with each entry and a flag that is true
    /// if the entry is known to have been synced.
    ///
    /// # Errors
    /// An I/O error occurs, or the file is corrupt.
    pub fn open(storage: Arc<dyn WalStorage>, on_entry: impl FnMut(JournalEntry, bool)) -> Result<Self, JournalError> {
        let read_at = |offset, buffer: &mut [u8]| storage.read_at(offset, buffer).map_err(JournalError::Disk);
        let intact_bytes = replay(storage.size()?, read_at, on_entry)?;
        Ok(Self { writer: WalWriter::open(storage, FORMAT, intact_bytes)?, has_failed: false })
    }

    /// Buffers entries in memory. They are durable once the file is synced up to the returned position.
    pub fn append(&mut self, entries: &[JournalEntry]) -> Result<u64, JournalError> {
        self.with_writer(|writer| append_group(writer, entries))?;
        Ok(self.len_bytes())
    }

    /// Writes the buffered entries, so that they survive the exit of this process.
    pub fn flush(&mut self) -> Result<(), JournalError> {
        self.with_writer(|writer| Ok(writer.flush()?))
    }

    /// Returns the length of the journal, including buffered entries.
    pub fn len_bytes(&self) -> u64 {
        self.writer.appended_bytes()
    }

    /// Flushes and syncs. Returns the length of the file.
    pub fn sync(&mut self) -> Result<u64, JournalError> {
        self.with_writer(|writer| Ok(writer.sync()?))
    }

    /// Records that another thread has synced the file up to `synced_bytes`.
    pub fn mark_synced(&mut self, synced_bytes: u64) {
        self.writer.record_synced(synced_bytes);
    }

    /// Records that another thread has failed to sync the file. All further writes fail.
    pub fn mark_failed(&mut self) {
        self.has_failed = true;
    }

    fn with_writer<T>(
        &mut self,
        operation: impl FnOnce(&mut WalWriter) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        if self.has_failed {
            return Err(JournalError::Failed);
        }
        let result = operation(&mut self.writer);
        self.has_failed = result.is_err();
        result
    }
}

/// Appends entries as one frame, or as several if they do not fit.
fn append_group(writer: &mut WalWriter, entries: &[JournalEntry]) -> Result<(), JournalError> {
    if entries.is_empty() {
        return Ok(());
    }
    match codec::encode_compact(&entries) {
        Ok(payload) => {
            writer.append(&payload);
            Ok(())
        }
        Err(error) if entries.len() == 1 => {
            let halves = entries[0].split_in_half().ok_or(JournalError::TooLong(error))?;
            for half in &halves {
                append_group(writer, std::slice::from_ref(half))?;
            }
            Ok(())
        }
        Err(_) => {
            let (first, second) = entries.split_at(entries.len() / 2);
            append_group(writer, first)?;
            append_group(writer, second)
        }
    }
}

/// Reads a journal that another process may still be writing, and returns the length of its intact prefix. Calls
/// `on_entry` with each entry and a flag that is true if the entry is known to have been synced.
///
/// # Errors
/// The file is corrupt.
pub fn read(bytes: &[u8], on_entry: impl FnMut(JournalEntry, bool)) -> Result<u64, JournalCorruption> {
    let read_at = |offset: u64, buffer: &mut [u8]| {
        buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
        Ok(())
    };
    replay(bytes.len() as u64, read_at, on_entry)
}

/// Reads the entries from `start_offset` on, one frame at a time, and returns the offset at which to continue later.
/// Unlike [`read`], this passes on [`JournalEntry::MoreJobs`], because the preceding entry may have been read earlier.
///
/// # Errors
/// An I/O error occurs, or the file is corrupt.
pub fn read_from(
    start_offset: u64,
    file_bytes: u64,
    read_at: &dyn Fn(u64, &mut [u8]) -> io::Result<()>,
    on_frame: &mut dyn FnMut(Vec<JournalEntry>),
) -> Result<u64, JournalError> {
    let read_at = |offset, buffer: &mut [u8]| read_at(offset, buffer).map_err(JournalError::Disk);
    let extent = titan_wal::scan_from(&FORMAT, start_offset, file_bytes, read_at, |frame| {
        on_frame(decode_frame(frame)?);
        Ok(())
    })?;
    Ok(extent.intact_bytes)
}

fn decode_frame(frame: WalFrame<'_>) -> Result<Vec<JournalEntry>, JournalCorruption> {
    codec::decode_compact(frame.payload).map_err(|_| JournalCorruption::InvalidEntry { offset: frame.offset })
}

fn replay<E: From<JournalCorruption> + From<titan_wal::WalReadError>>(
    file_bytes: u64,
    read_at: impl Fn(u64, &mut [u8]) -> Result<(), E>,
    mut on_entry: impl FnMut(JournalEntry, bool),
) -> Result<u64, E> {
    // Each frame records how much of the file was synced before it was written. The first pass finds the final value.
    let extent = titan_wal::scan(&FORMAT, file_bytes, &read_at, |_| Ok(()))?;
    // The latest entry is held back, because it may have to be merged with the next one (see `JournalEntry::MoreJobs`).
    let mut pending: Option<(JournalEntry, bool)> = None;
    titan_wal::scan(&FORMAT, extent.intact_bytes, &read_at, |frame| {
        let offset = frame.offset;
        for entry in decode_frame(frame)? {
            let next = match &mut pending {
                Some((previous, _)) => previous.try_merge(entry),
                None => Some(entry),
            };
            if let Some(next) = next
                && let Some((entry, is_synced)) = pending.replace((next, offset < extent.synced_bytes))
            {
                on_entry(entry, is_synced);
            }
        }
        Ok(())
    })?;
    if let Some((entry, is_synced)) = pending {
        on_entry(entry, is_synced);
    }
    Ok(extent.intact_bytes)
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
pub(crate) mod tests;
