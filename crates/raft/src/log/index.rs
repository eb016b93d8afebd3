//! What is kept in memory about the synced part of the log, and how it is rebuilt from the file.

use std::io;

use titan_wal::{Frame, Storage};

use super::format::{Change, FORMAT, Owner, Part, corrupt};
use super::{MAX_COUNTER, MAX_RECORD_BYTES};

/// Where an entry is stored, and how much reading it costs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Location {
    pub(super) term: u64,
    pub(super) offset: u64,
    pub(super) frame_bytes: u32,
    pub(super) external_header_bytes: u32,
    pub(super) external_body_bytes: u32,
}

impl Location {
    pub(super) fn new(term: u64, offset: u64, end: u64, header: &Part, body: &Part) -> Self {
        Self {
            term,
            offset,
            frame_bytes: (end - offset) as u32,
            external_header_bytes: header.external_bytes(),
            external_body_bytes: body.external_bytes(),
        }
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.frame_bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The entry with Raft index `i` is at position `i - 1`.
    pub(super) entries: Vec<Location>,
    /// Number of entries that are known to be committed. The file may lag behind.
    pub(super) committed: u64,
    pub(super) term: u64,
    pub(super) vote: u64,
    /// The lengths to which the files are cut back after an error. Both are zero until the owner is written.
    pub(super) log_bytes: u64,
    pub(super) data_bytes: u64,
}

impl Index {
    pub(super) fn scan(file: &dyn Storage, owner: &Owner) -> io::Result<Self> {
        let mut index = Self::default();
        let read_at = |offset, buffer: &mut [u8]| file.read_at(offset, buffer);
        titan_wal::scan(&FORMAT, file.size()?, read_at, |frame| index.replay(frame, owner))?;
        Ok(index)
    }

    /// Applies a frame, unless it breaks an invariant on which raft-rs relies.
    fn replay(&mut self, frame: Frame<'_>, owner: &Owner) -> io::Result<()> {
        let is_first = self.log_bytes == 0;
        match Change::decode(frame.payload) {
            Some(Change::Owner(found)) if is_first => {
                if found != *owner {
                    let message = format!(
                        "the file belongs to replica {} of {:?}, not to replica {} of {:?}",
                        found.id, found.replicas, owner.id, owner.replicas
                    );
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
            }
            _ if is_first => return Err(corrupt(frame.offset)),
            Some(Change::Vote { term, vote }) if (self.term..=MAX_COUNTER).contains(&term) => {
                self.term = term;
                self.vote = vote;
            }
            Some(Change::Commit { index }) if index <= self.entries.len() as u64 => {
                self.committed = self.committed.max(index);
            }
            Some(Change::Entry { index, term, header, body })
                if self.accepts(index, term) && header.len() + body.len() <= MAX_RECORD_BYTES =>
            {
                self.entries.truncate(index as usize - 1);
                self.entries.push(Location::new(term, frame.offset, frame.end, &header, &body));
                self.data_bytes = self.data_bytes.max(header.external_end()).max(body.external_end());
            }
            _ => return Err(corrupt(frame.offset)),
        }
        self.log_bytes = frame.end;
        Ok(())
    }

    fn accepts(&self, index: u64, term: u64) -> bool {
        index > self.committed
            && self.term_of(index - 1).is_some_and(|before| (before.max(1)..=self.term).contains(&term))
    }

    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        index.checked_sub(1).map_or(Some(0), |position| self.entries.get(position as usize).map(|entry| entry.term))
    }

    /// Returns the entries from position `from` up to `to` whose total cost fits `max_bytes`, but at least the first.
    pub(super) fn select(&self, from: u64, to: u64, max_bytes: u64, cost: impl Fn(&Location) -> u32) -> Vec<Location> {
        let entries = self.entries.get(from as usize..to as usize).unwrap_or_default();
        let mut bytes = 0;
        let fits = |entry: &&Location| {
            bytes += u64::from(cost(entry));
            bytes <= max_bytes
        };
        let count = entries.iter().take_while(fits).count();
        entries.iter().take(count.max(1)).copied().collect()
    }
}
