//! A second copy of the values that `titan add` has added to a batch. All other tasks can be derived again from the
//! batch's specification, but these would vanish with a lost part of the journal.
//!
//! The file has one record for each request: a length (u32, little-endian), and that many bytes of encoded values.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use titan_config::Error;
use titan_config::values::combine::ValueRow;
use titan_fs::error_with_path;
use titan_manager::journal::JournalEntry;
use titan_manager::{ControlCommand, ManagerRecord, RequestId};
use titan_proto::codec;

use super::JOURNAL_FILE;

const ADDED_VALUES_FILE: &str = "added-values";

/// Records the values of a request that the batch has committed.
pub fn record(batch_dir: &Path, values: &[ValueRow]) -> io::Result<()> {
    let bytes = codec::encode(&values).map_err(io::Error::other)?;
    let mut file = File::options().append(true).create(true).mode(0o600).open(batch_dir.join(ADDED_VALUES_FILE))?;
    // One write, because other processes may append at the same time.
    file.write_all(&[&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat())
}

/// Returns entries that add the recorded values again which the journal does not have.
pub fn lost_entries(batch_dir: &Path) -> Result<Vec<JournalEntry>, Error> {
    let read = |name| {
        let path = batch_dir.join(name);
        fs::read(&path).map_err(|error| error_with_path(&path, &error))
    };
    let records = match read(ADDED_VALUES_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        result => result?,
    };
    let mut journaled_counts: BTreeMap<Vec<ValueRow>, usize> = BTreeMap::new();
    let count_request = |entry, _| {
        if let JournalEntry::Manager { record: ManagerRecord::Control { control, .. }, .. } = entry
            && let ControlCommand::AddValues(values) = control
        {
            *journaled_counts.entry(values).or_default() += 1;
        }
    };
    titan_manager::journal::read(&read(JOURNAL_FILE)?, count_request).map_err(io::Error::other)?;
    let mut entries = Vec::new();
    let mut remaining = &records[..];
    while let Some((values, rest)) = decode_record(remaining) {
        remaining = rest;
        if let Some(count @ 1..) = journaled_counts.get_mut(&values) {
            *count -= 1;
            continue;
        }
        let request = RequestId(RandomState::new().hash_one(entries.len()));
        let record = ManagerRecord::Control { request, control: ControlCommand::AddValues(values) };
        entries.push(JournalEntry::Manager { record, at_ms: titan_system::now_ms() });
    }
    Ok(entries)
}

/// Returns the values of the first record, and the bytes after it. Returns `None` if the record is incomplete.
fn decode_record(bytes: &[u8]) -> Option<(Vec<ValueRow>, &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    Some((codec::decode(payload).ok()?, rest))
}
