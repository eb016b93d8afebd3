//! A second copy of the values and hosts that the user has added to a batch. Everything else can be derived again from
//! the batch's specification, but these would vanish with a lost part of the journal.
//!
//! The file has one record for each request: a length (u32, little-endian), and an encoded [`Addition`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use titan_config::cluster::Host;
use titan_config::values::combine::ValueRow;
use titan_fs::error_with_path;
use titan_manager::journal::{AddedHost, JournalEntry};
use titan_manager::{ControlCommand, ManagerRecord, RequestId};
use titan_proto::{codec, length_prefix};

use super::JOURNAL_FILE;

const ADDITIONS_FILE: &str = "additions";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Addition {
    Values(Vec<ValueRow>),
    Host { name: String, settings: Vec<u8> },
}

impl Addition {
    fn from_entry(entry: JournalEntry) -> Option<Self> {
        match entry {
            JournalEntry::Manager {
                record: ManagerRecord::Control { control: ControlCommand::AddValues(values), .. },
                ..
            } => Some(Self::Values(values)),
            JournalEntry::HostAdded(AddedHost { name, settings, .. }) => Some(Self::Host { name, settings }),
            _ => None,
        }
    }

    fn into_entry(self) -> JournalEntry {
        let request = RequestId(RandomState::new().hash_one(0));
        let at_ms = titan_system::now_ms();
        match self {
            Self::Values(values) => {
                let record = ManagerRecord::Control { request, control: ControlCommand::AddValues(values) };
                JournalEntry::Manager { record, at_ms }
            }
            Self::Host { name, settings } => {
                JournalEntry::HostAdded(AddedHost { request, name, settings, daemon: Vec::new(), at_ms })
            }
        }
    }
}

/// Records the values of a request that the batch has committed.
pub fn record_values(batch_dir: &Path, values: &[ValueRow]) -> io::Result<()> {
    record(batch_dir, &Addition::Values(values.to_vec()))
}

/// Records a host whose addition the batch has committed.
pub fn record_host(batch_dir: &Path, host: &Host) -> io::Result<()> {
    record(batch_dir, &Addition::Host { name: host.name.clone(), settings: serde_json::to_vec(host)? })
}

fn record(batch_dir: &Path, addition: &Addition) -> io::Result<()> {
    let bytes = codec::encode(addition).map_err(io::Error::other)?;
    let mut file = File::options().append(true).create(true).mode(0o600).open(batch_dir.join(ADDITIONS_FILE))?;
    // One write, because other processes may append at the same time.
    file.write_all(&length_prefix::add(&bytes))
}

/// Returns entries that repeat the recorded additions which the journal does not have.
pub(crate) fn lost_entries(batch_dir: &Path) -> io::Result<Vec<JournalEntry>> {
    let read = |name| {
        let path = batch_dir.join(name);
        fs::read(&path).map_err(|error| error_with_path(&path, &error))
    };
    let records = match read(ADDITIONS_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        result => result?,
    };
    let mut journaled_counts: BTreeMap<Addition, usize> = BTreeMap::new();
    let count_addition = |entry, _| {
        if let Some(addition) = Addition::from_entry(entry) {
            *journaled_counts.entry(addition).or_default() += 1;
        }
    };
    titan_manager::journal::read(&read(JOURNAL_FILE)?, count_addition).map_err(io::Error::other)?;
    let mut entries = Vec::new();
    let mut remaining = &records[..];
    // A crash can leave an incomplete record at the end.
    while let Ok(Some(record)) = length_prefix::take(&mut remaining, codec::MAX_MESSAGE_BYTES)
        && let Ok(addition) = codec::decode::<Addition>(record)
    {
        match journaled_counts.get_mut(&addition) {
            Some(count @ 1..) => *count -= 1,
            _ => entries.push(addition.into_entry()),
        }
    }
    Ok(entries)
}
