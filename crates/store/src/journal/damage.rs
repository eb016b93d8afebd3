//! Detects a local journal that has lost committed entries, and repairs it at the user's request.
//!
//! A crash tears only the unsynced tail of a journal, which needs no repair. A journal that was cut anywhere else, as
//! in an incomplete copy, looks just the same. The synced length is therefore also recorded in a file beside the
//! journal.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use titan_manager::journal::{self, JournalCorruption};

use super::JOURNAL_FILE;
use crate::end_marker::EndMarker;

/// Holds a length that the journal had after a sync (u64, little-endian), and its CRC-32. It is not synced itself, so
/// it may be outdated or missing, but it is never too large.
const LENGTH_FILE: &str = "journal.length";

/// The copy of a damaged journal that a repair leaves.
const BACKUP_FILE: &str = "journal.damaged";

/// Records the synced length of a journal.
#[derive(Debug)]
pub(super) struct LengthRecorder(Option<File>);

impl LengthRecorder {
    pub(super) fn create(batch_dir: &Path) -> Self {
        let mut options = File::options();
        Self(options.write(true).create(true).truncate(false).mode(0o600).open(batch_dir.join(LENGTH_FILE)).ok())
    }

    /// Errors are ignored, because the record is only a cross-check.
    pub(super) fn record(&self, synced_bytes: u64) {
        let length = synced_bytes.to_le_bytes();
        let bytes = [&length[..], &crc32fast::hash(&length).to_le_bytes()].concat();
        if let Some(file) = &self.0 {
            let _ = file.write_all_at(&bytes, 0);
        }
    }
}

/// Returns the length that the journal is known to have had, or 0 if that is unknown.
fn recorded_length(batch_dir: &Path) -> u64 {
    let bytes = fs::read(batch_dir.join(LENGTH_FILE)).unwrap_or_default();
    let length_and_crc = bytes.split_first_chunk::<8>();
    let length = length_and_crc.filter(|(length, crc)| crc32fast::hash(&length[..]).to_le_bytes() == **crc);
    length.map_or(0, |(length, _)| u64::from_le_bytes(*length))
}

/// Returns true if the journal is shorter than it is known to have been.
pub(crate) fn is_shortened(batch_dir: &Path) -> bool {
    // Read the record first, because a running manager lengthens the journal before it updates the record.
    let recorded_bytes = recorded_length(batch_dir);
    batch_dir.join(JOURNAL_FILE).metadata().map_or(0, |metadata| metadata.len()) < recorded_bytes
}

/// Returns when the journal was last repaired, in nanoseconds since the Unix epoch on the file system's clock.
pub fn repaired_at_ns(batch_dir: &Path) -> Option<i64> {
    let metadata = batch_dir.join(BACKUP_FILE).metadata().ok()?;
    Some(metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()))
}

/// Names the command that continues a batch with a damaged journal.
pub(crate) fn recovery_hint(batch_dir: &Path) -> String {
    if EndMarker::read(batch_dir).is_some() {
        return "the batch has finished; to see all of its tasks, restore the file from a backup".to_owned();
    }
    let [resume, cancel] =
        ["resume --recover", "cancel --recover"].map(|command| crate::hints::batch_command(batch_dir, command));
    format!(
        "restore the file from a backup; or continue from its intact part, which may repeat tasks, with: {resume}; or \
         abandon the batch with: {cancel}"
    )
}

/// Cuts off a damaged journal where the damage starts, after saving a copy. Returns false, and changes nothing, if the
/// journal is intact. The caller must hold the batch's lock.
pub(crate) fn truncate_at_damage(batch_dir: &Path) -> io::Result<bool> {
    let path = batch_dir.join(JOURNAL_FILE);
    let bytes = fs::read(&path)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(Vec::new()) } else { Err(error) })?;
    let intact_bytes = match journal::read(&bytes, |_, _| ()) {
        Ok(_) if !is_shortened(batch_dir) => return Ok(false),
        Ok(offset) | Err(JournalCorruption::CorruptFrame { offset } | JournalCorruption::InvalidEntry { offset }) => {
            offset
        }
        Err(JournalCorruption::InvalidHeader) => 0,
        Err(error @ JournalCorruption::UnsupportedVersion { .. }) => return Err(io::Error::other(error)),
    };
    titan_fs::replace_and_sync(&batch_dir.join(BACKUP_FILE), &bytes)?;
    // Until the journal is synced again, this marks it as shortened, in case that the repair is interrupted.
    LengthRecorder::create(batch_dir).record(u64::MAX);
    titan_fs::replace_and_sync(&path, &bytes[..intact_bytes as usize]).map(|()| true)
}
