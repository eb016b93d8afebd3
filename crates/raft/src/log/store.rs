//! Writes the log, and implements the raft-rs `Storage` trait on top of it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use titan_wal::WalWriter;

use super::format::{FORMAT, LogChange, LogOwner, MAX_INLINE_BODY_BYTES, MAX_INLINE_BYTES, RecordPart};
use super::metadata::EntryLocation;
use super::{OVERHEAD_BYTES, ReplicaLog};
use crate::RaftConfig;

/// Maximum size of the cache of recent entries, from which up-to-date followers are served.
const MAX_CACHE_BYTES: usize = 8 << 20;

/// The writer of a [`ReplicaLog`]. After an error, it must be dropped and reopened.
pub(crate) struct LogStore {
    log: Arc<ReplicaLog>,
    voters: Vec<u64>,
    writer: WalWriter,
    /// The length of the data file, which holds large record headers and bodies. It includes unsynced writes.
    data_bytes: u64,
    /// The commit index that this store last wrote.
    written_commit_index: u64,
    has_synced_since_tick: bool,
    /// The most recent entries of the log.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// The last read error. It is stored instead of returned, because raft-rs panics on a failed read.
    read_error: Cell<Option<io::Error>>,
}

impl LogStore {
    /// Opens a loaded log for writing, and truncates its files to their last synced lengths.
    pub(crate) fn open(log: Arc<ReplicaLog>, config: &RaftConfig) -> io::Result<Self> {
        let files = log.files();
        let metadata = log.lock_metadata();
        let log_bytes = metadata.log_bytes;
        let data_bytes = metadata.data_bytes;
        drop(metadata);
        // Truncate the log file first (`WalWriter::open` does so), so that it never refers to missing parts of the data
        // file.
        let mut writer = WalWriter::open(files.log.clone(), FORMAT, log_bytes)?;
        if files.data.size()? > data_bytes {
            files.data.truncate(data_bytes)?;
        }
        if log_bytes == 0 {
            writer.append(&LogChange::Owner(LogOwner::from_config(config)).encode());
            let log_bytes = writer.sync()?;
            log.lock_metadata().log_bytes = log_bytes;
        }
        Ok(Self {
            log,
            voters: config.replicas.iter().map(|&id| id.into()).collect(),
            writer,
            data_bytes,
            written_commit_index: 0,
            has_synced_since_tick: false,
            cache: VecDeque::new(),
            cache_bytes: 0,
            read_error: Cell::new(None),
        })
    }

    /// Makes the hard state and consecutive `entries` durable. They replace any existing entries at or after their
    /// first index.
    pub(crate) fn persist(&mut self, hard_state: &HardState, entries: Vec<Entry>) -> io::Result<()> {
        let &HardState { term, vote: voted_for, commit, .. } = hard_state;
        let metadata = self.log.lock_metadata();
        let has_new_term_or_vote = (metadata.term, metadata.voted_for) != (term, voted_for);
        let synced_data_bytes = metadata.data_bytes;
        drop(metadata);
        if has_new_term_or_vote {
            self.writer.append(&LogChange::Vote { term, voted_for }.encode());
        }
        let locations = entries.iter().map(|entry| self.append_entry(entry)).collect::<io::Result<Vec<_>>>()?;
        self.append_commit(commit);
        // Sync the data file first. The log file's frames are still buffered in memory, so no frame can reach the disk
        // before the data that it refers to.
        if self.data_bytes > synced_data_bytes {
            self.log.files().data.sync()?;
        }
        let log_bytes = self.writer.sync()?;
        self.has_synced_since_tick = true;

        let mut metadata = self.log.lock_metadata();
        metadata.term = term;
        metadata.voted_for = voted_for;
        metadata.log_bytes = log_bytes;
        metadata.data_bytes = self.data_bytes;
        if let Some(first) = entries.first() {
            metadata.entries.truncate(first.index as usize - 1);
            metadata.entries.extend(locations);
        }
        drop(metadata);
        self.add_to_cache(entries);
        Ok(())
    }

    /// Writes the commit index if there was no sync since the previous tick. Call this on each tick.
    ///
    /// The write is not synced, because losing it is harmless.
    pub(crate) fn write_commit_if_idle(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.has_synced_since_tick) {
            let commit_index = self.log.lock_metadata().committed_count;
            self.append_commit(commit_index);
        }
        self.writer.flush()
    }

    /// Fails if a read that raft-rs requested has failed since the last call.
    pub(crate) fn take_read_error(&self) -> io::Result<()> {
        self.read_error.take().map_or(Ok(()), Err)
    }

    fn append_commit(&mut self, index: u64) {
        if index > self.written_commit_index {
            self.writer.append(&LogChange::Commit { index }.encode());
            self.written_commit_index = index;
        }
    }

    fn append_entry(&mut self, entry: &Entry) -> io::Result<EntryLocation> {
        // raft-rs carries a record's header in `context`, and its body in `data`.
        let header = self.store_part(&entry.context, MAX_INLINE_BYTES)?;
        let body = self.store_part(&entry.data, MAX_INLINE_BODY_BYTES)?;
        let change =
            LogChange::Entry { index: entry.index, term: entry.term, header: header.clone(), body: body.clone() };
        let offset = self.writer.appended_bytes();
        Ok(EntryLocation::new(entry.term, offset, self.writer.append(&change.encode()), &header, &body))
    }

    /// Stores the header or body of a record: inline if it is small, and otherwise in the data file.
    fn store_part(&mut self, bytes: &Bytes, max_inline_bytes: usize) -> io::Result<RecordPart> {
        if bytes.len() <= max_inline_bytes {
            return Ok(RecordPart::Inline(bytes.clone()));
        }
        self.log.files().data.append(bytes)?;
        let offset = self.data_bytes;
        self.data_bytes += bytes.len() as u64;
        Ok(RecordPart::External { offset, length: bytes.len() as u32, crc: crc32fast::hash(bytes) })
    }

    fn add_to_cache(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            while let Some(replaced) = self.cache.pop_back_if(|cached| cached.index >= entry.index) {
                self.cache_bytes -= memory_bytes(&replaced);
            }
            self.cache_bytes += memory_bytes(&entry);
            self.cache.push_back(entry);
        }
        while let Some(evicted) = self.cache.pop_front_if(|_| self.cache_bytes > MAX_CACHE_BYTES) {
            self.cache_bytes -= memory_bytes(&evicted);
        }
    }

    /// Reads about `max_bytes` of the entries with Raft indexes `low..high`, from the cache if possible.
    fn read_entries(&self, low: u64, high: u64, max_bytes: u64) -> io::Result<Vec<Entry>> {
        let stored_bytes =
            |entry: &EntryLocation| entry.frame_bytes + entry.external_header_bytes + entry.external_body_bytes;
        let locations = self.log.lock_metadata().select(low - 1, high - 1, max_bytes, stored_bytes);
        if let Some(cache_offset) = self.cache.front().and_then(|first| low.checked_sub(first.index)) {
            return Ok(self.cache.range(cache_offset as usize..).take(locations.len()).cloned().collect());
        }
        let mut entries = Vec::with_capacity(locations.len());
        for ((record, location), index) in self.log.read(&locations)?.into_iter().zip(&locations).zip(low..) {
            let data = record.body()?;
            entries.push(Entry { index, term: location.term, context: record.header, data, ..Entry::default() });
        }
        Ok(entries)
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    OVERHEAD_BYTES + entry.context.len() + entry.data.len()
}

impl raft::Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let metadata = self.log.lock_metadata();
        let hard_state = HardState {
            term: metadata.term,
            vote: metadata.voted_for,
            commit: metadata.committed_count,
            ..Default::default()
        };
        Ok(RaftState::new(hard_state, ConfState { voters: self.voters.clone(), ..Default::default() }))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        // `can_async` is true only when raft-rs reads entries to replicate them. Its other reads need no content: they
        // either search for membership changes, which never occur, or fetch committed entries, of which only the last
        // index is used. A single empty entry with that index is therefore enough.
        if !context.can_async() {
            return Ok(vec![Entry { index: high - 1, term: self.term(high - 1)?, ..Entry::default() }]);
        }
        self.read_entries(low, high, max_size.into().unwrap_or(u64::MAX)).map_err(|error| {
            self.read_error.set(Some(error));
            StorageError::LogTemporarilyUnavailable.into()
        })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.log.lock_metadata().term_at(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.lock_metadata().entries.len() as u64)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        // The log is never compacted, so no follower needs a snapshot.
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
