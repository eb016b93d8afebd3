//! Builds a history from a journal file, and keeps it current by reading only what was appended.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::{io, mem, thread};

use titan_config::Error;
use titan_manager::journal::{self, JournalEntry, JournalError};
use titan_spec::batch::Batch;

use super::BatchHistory;
use crate::journal::{JOURNAL_FILE, damage};
use crate::progress::BatchProgress;
use titan_manager::journal::JournalCorruption;

/// A shorter part of a journal is not worth a second thread.
pub(super) const MIN_PIPELINED_BYTES: u64 = 1 << 20;
/// Minimum number of entries that pass between the threads at a time. A frame may have only one.
const ENTRIES_PER_GROUP: usize = 1 << 10;
const MAX_QUEUED_GROUPS: usize = 8;

/// Receives the entries of one frame of a journal.
type FrameHandler<'a> = &'a mut dyn FnMut(Vec<JournalEntry>);

/// Follows a journal that another process may be writing.
#[derive(Debug)]
pub struct HistoryReader {
    pub history: BatchHistory,
    /// Why the history may be incomplete, with a hint. Set if the journal is damaged.
    pub damage: Option<String>,
    batch_dir: PathBuf,
    /// The length of the part of the journal that `history` reflects.
    read_bytes: u64,
}

impl HistoryReader {
    /// Creates a reader with an empty history. `batch` is the specification, if it is available.
    pub fn new(batch_dir: &Path, batch: Option<Batch>) -> Self {
        Self { history: BatchHistory::new(batch), damage: None, batch_dir: batch_dir.to_owned(), read_bytes: 0 }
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
        if self.damage.is_some() {
            return Ok(());
        }
        let path = self.batch_dir.join(JOURNAL_FILE);
        let mut read_new_entries = || -> Result<u64, JournalError> {
            let file = File::open(&path)?;
            let (start_offset, file_bytes) = (self.read_bytes, file.metadata()?.len());
            let read_at = |offset, buffer: &mut [u8]| -> io::Result<()> { file.read_exact_at(buffer, offset) };
            let decode = |on_frame: FrameHandler<'_>| journal::read_from(start_offset, file_bytes, &read_at, on_frame);
            let mut apply = |frame: Vec<JournalEntry>| {
                for entry in frame {
                    self.history.apply(entry);
                }
            };
            if file_bytes.saturating_sub(start_offset) < MIN_PIPELINED_BYTES {
                decode(&mut apply)
            } else {
                decode_on_second_thread(&decode, &mut apply)
            }
        };
        let to_error = |error| Error::local(format!("cannot read the batch state: {}: {error}", path.display()));
        let damage = match read_new_entries() {
            Ok(read_bytes) => {
                self.read_bytes = read_bytes;
                damage::is_shortened(&self.batch_dir).then(|| "the end of the file is missing".to_owned())
            }
            Err(JournalError::Corrupt(
                error @ (JournalCorruption::CorruptFrame { .. } | JournalCorruption::InvalidEntry { .. }),
            )) => Some(error.to_string()),
            Err(error @ JournalError::Corrupt(_)) => {
                return Err(to_error(error).with_hint(damage::recovery_hint(&self.batch_dir)));
            }
            Err(error) => return Err(to_error(error)),
        };
        self.damage = damage.map(|damage| {
            format!(
                "{}: {damage}; showing only its intact part\n  hint: {}",
                path.display(),
                damage::recovery_hint(&self.batch_dir)
            )
        });
        Ok(())
    }

    /// Records that no manager is running. If the last one was killed, its progress snapshot has its running attempts.
    pub fn mark_stopped(&mut self) {
        let orphaned_attempts = BatchProgress::orphaned_attempt_entries(&self.batch_dir, &self.history.host_names);
        for entry in orphaned_attempts {
            self.history.apply(entry);
        }
        self.history.end_manager_run();
    }
}

/// Has the effect of `decode(apply)`. Decoding and applying take about equally long, so this nearly halves the time.
fn decode_on_second_thread(
    decode: &(dyn Fn(FrameHandler<'_>) -> Result<u64, JournalError> + Sync),
    apply: FrameHandler<'_>,
) -> Result<u64, JournalError> {
    let (sender, groups) = mpsc::sync_channel(MAX_QUEUED_GROUPS);
    // Sending fails only if `apply` has panicked.
    let decode_groups = move || {
        let (mut frames, mut entry_count) = (Vec::new(), 0);
        let result = decode(&mut |frame| {
            entry_count += frame.len();
            frames.push(frame);
            if entry_count >= ENTRIES_PER_GROUP {
                entry_count = 0;
                let _ = sender.send(mem::take(&mut frames));
            }
        });
        let _ = sender.send(frames);
        result
    };
    thread::scope(|scope| {
        let Ok(decoder) = thread::Builder::new().spawn_scoped(scope, decode_groups) else { return decode(apply) };
        for group in groups.into_iter().flatten() {
            apply(group);
        }
        decoder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
