//! The in-memory metadata of the synced part of the log: the location of each entry, the term and the vote. It is
//! rebuilt from the log file at startup.

use std::io;

use titan_wal::{WalFrame, WalStorage};

use super::format::{FORMAT, LogChange, LogOwner, RecordPart, corruption_error};
use super::{MAX_RECORD_BYTES, MAX_TERM_OR_INDEX};

/// The term, file offset and stored size of a log entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryLocation {
    pub(super) term: u64,
    /// The offset of the entry's frame in the log file.
    pub(super) offset: u64,
    pub(super) frame_bytes: u32,
    /// The length of the record's header in the separate data file, or 0 if the header is inline in the frame.
    pub(super) external_header_bytes: u32,
    /// The length of the record's body in the data file, or 0 if the body is inline.
    pub(super) external_body_bytes: u32,
}

impl EntryLocation {
    pub(super) fn new(term: u64, offset: u64, end_offset: u64, header: &RecordPart, body: &RecordPart) -> Self {
        Self {
            term,
            offset,
            frame_bytes: (end_offset - offset) as u32,
            external_header_bytes: header.external_bytes(),
            external_body_bytes: body.external_bytes(),
        }
    }

    /// Returns the number of bytes that are read for the entry, without a body in the data file.
    pub(super) fn read_bytes(&self) -> u32 {
        self.frame_bytes + self.external_header_bytes
    }

    pub(super) fn end_offset(&self) -> u64 {
        self.offset + u64::from(self.frame_bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct LogMetadata {
    /// The entry with Raft index `i` is at position `i - 1`.
    pub(super) entries: Vec<EntryLocation>,
    /// The number of entries that are known to be committed. The commit index in the file may be lower.
    pub(super) committed_count: u64,
    pub(super) term: u64,
    /// The ID of the replica that received this replica's vote in `term`, or 0 for none.
    pub(super) voted_for: u64,
    /// The synced lengths of the log file and the data file, to which they are truncated after an error. Both are zero
    /// until the first frame, [`LogChange::Owner`], is written.
    pub(super) log_bytes: u64,
    pub(super) data_bytes: u64,
}

impl LogMetadata {
    pub(super) fn scan(file: &dyn WalStorage, owner: &LogOwner) -> io::Result<Self> {
        let mut metadata = Self::default();
        metadata.scan_appended(file, owner).map(|()| metadata)
    }

    /// Applies the frames that follow those that were scanned before.
    pub(super) fn scan_appended(&mut self, file: &dyn WalStorage, owner: &LogOwner) -> io::Result<()> {
        let read_at = |offset, buffer: &mut [u8]| file.read_at(offset, buffer);
        titan_wal::scan_from(&FORMAT, self.log_bytes, file.size()?, read_at, |frame| self.replay(frame, owner))
            .map(drop)
    }

    /// Applies a frame to the metadata. Fails if the frame violates an invariant that raft-rs relies on.
    fn replay(&mut self, frame: WalFrame<'_>, owner: &LogOwner) -> io::Result<()> {
        let is_first_frame = self.log_bytes == 0;
        match LogChange::decode(frame.payload) {
            Some(LogChange::Owner(stored_owner)) if is_first_frame => {
                if stored_owner != *owner {
                    let message = format!(
                        "the file belongs to replica {} of {:?}, not to replica {} of {:?}",
                        stored_owner.id, stored_owner.replicas, owner.id, owner.replicas
                    );
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
            }
            _ if is_first_frame => return Err(corruption_error(frame.offset)),
            Some(LogChange::Vote { term, voted_for }) if (self.term..=MAX_TERM_OR_INDEX).contains(&term) => {
                self.term = term;
                self.voted_for = voted_for;
            }
            Some(LogChange::Commit { index }) if index <= self.entries.len() as u64 => {
                self.committed_count = self.committed_count.max(index);
            }
            Some(LogChange::Entry { index, term, header, body })
                if self.can_append(index, term) && header.len() + body.len() <= MAX_RECORD_BYTES =>
            {
                self.entries.truncate(index as usize - 1);
                self.entries.push(EntryLocation::new(term, frame.offset, frame.end_offset, &header, &body));
                self.data_bytes = self.data_bytes.max(header.external_end()).max(body.external_end());
            }
            _ => return Err(corruption_error(frame.offset)),
        }
        self.log_bytes = frame.end_offset;
        Ok(())
    }

    /// Returns true if an entry would neither replace a committed entry, nor leave a gap, nor break the order of terms.
    fn can_append(&self, index: u64, term: u64) -> bool {
        index > self.committed_count
            && self.term_at(index - 1).is_some_and(|previous_term| (previous_term.max(1)..=self.term).contains(&term))
    }

    /// Returns the term of the entry at a Raft index, or `None` if there is no such entry. Index 0 has term 0.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        index.checked_sub(1).map_or(Some(0), |position| self.entries.get(position as usize).map(|entry| entry.term))
    }

    /// Returns the longest prefix of the entries at `start_position..end_position` whose `entry_bytes` add up to at
    /// most `max_bytes`. The first entry is included even if it exceeds the limit.
    pub(super) fn select(
        &self,
        start_position: u64,
        end_position: u64,
        max_bytes: u64,
        entry_bytes: impl Fn(&EntryLocation) -> u32,
    ) -> Vec<EntryLocation> {
        let entries = self.entries.get(start_position as usize..end_position as usize).unwrap_or_default();
        let mut total_bytes = 0;
        let fits_limit = |entry: &&EntryLocation| {
            total_bytes += u64::from(entry_bytes(entry));
            total_bytes <= max_bytes
        };
        let count = entries.iter().take_while(fits_limit).count();
        entries.iter().take(count.max(1)).copied().collect()
    }
}
