//! Writes the log, and implements the raft-rs `Storage` trait on top of it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use titan_wal::WalWriter;

use super::format::{FORMAT, LogChange, LogOwner, MAX_INLINE_BYTES, RecordPart};
use super::index::EntryLocation;
use super::{OVERHEAD_BYTES, ReplicaLog};
use crate::RaftConfig;

/// Maximum size of the cache of recent entries, from which up-to-date followers are served.
const MAX_CACHE_BYTES: usize = 8 << 20;

/// The writer of a [`ReplicaLog`]. After an error, it must be dropped and reopened.
pub(crate) struct LogStore {
    log: Arc<ReplicaLog>,
    voters: Vec<u64>,
    writer: WalWriter,
    data_bytes: u64,
    /// The commit index that this store last wrote.
    written_commit: u64,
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
        let index = log.index();
        let log_bytes = index.log_bytes;
        let data_bytes = index.data_bytes;
        drop(index);
        // Truncate the log first, so that it never refers to missing data.
        let mut writer = WalWriter::open(files.log.clone(), FORMAT, log_bytes)?;
        if files.data.size()? > data_bytes {
            files.data.truncate(data_bytes)?;
        }
        if log_bytes == 0 {
            writer.append(&LogChange::Owner(LogOwner::from_config(config)).encode());
            let log_bytes = writer.sync()?;
            log.index().log_bytes = log_bytes;
        }
        Ok(Self {
            log,
            voters: config.replicas.iter().map(|&id| id.into()).collect(),
            writer,
            data_bytes,
            written_commit: 0,
            has_synced_since_tick: false,
            cache: VecDeque::new(),
            cache_bytes: 0,
            read_error: Cell::new(None),
        })
    }

    /// Makes the hard state and consecutive `entries` durable. They replace any existing entries at or after their
    /// first index.
    pub(crate) fn persist(&mut self, hard_state: &HardState, entries: Vec<Entry>) -> io::Result<()> {
        let &HardState { term, vote, commit, .. } = hard_state;
        let index = self.log.index();
        let has_new_vote = (index.term, index.vote) != (term, vote);
        let synced_data_bytes = index.data_bytes;
        drop(index);
        if has_new_vote {
            self.writer.append(&LogChange::Vote { term, vote }.encode());
        }
        let locations = entries.iter().map(|entry| self.append_entry(entry)).collect::<io::Result<Vec<_>>>()?;
        self.append_commit(commit);
        // Sync the data file first. The frames are still buffered in memory, so none can reach the disk before its
        // data.
        if self.data_bytes > synced_data_bytes {
            self.log.files().data.sync()?;
        }
        let log_bytes = self.writer.sync()?;
        self.has_synced_since_tick = true;

        let mut index = self.log.index();
        index.term = term;
        index.vote = vote;
        index.log_bytes = log_bytes;
        index.data_bytes = self.data_bytes;
        if let Some(first) = entries.first() {
            index.entries.truncate(first.index as usize - 1);
            index.entries.extend(locations);
        }
        drop(index);
        self.add_to_cache(entries);
        Ok(())
    }

    /// Writes the commit index if there was no sync since the previous tick. Call this on each tick.
    ///
    /// The write is not synced, because losing it is harmless.
    pub(crate) fn write_commit_if_idle(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.has_synced_since_tick) {
            let committed = self.log.index().committed;
            self.append_commit(committed);
        }
        self.writer.flush()
    }

    /// Fails if a read for raft-rs has failed since the last call.
    pub(crate) fn take_read_error(&self) -> io::Result<()> {
        self.read_error.take().map_or(Ok(()), Err)
    }

    fn append_commit(&mut self, index: u64) {
        if index > self.written_commit {
            self.writer.append(&LogChange::Commit { index }.encode());
            self.written_commit = index;
        }
    }

    fn append_entry(&mut self, entry: &Entry) -> io::Result<EntryLocation> {
        let header = self.store_part(&entry.context)?;
        let body = self.store_part(&entry.data)?;
        let change =
            LogChange::Entry { index: entry.index, term: entry.term, header: header.clone(), body: body.clone() };
        let offset = self.writer.written_bytes();
        Ok(EntryLocation::new(entry.term, offset, self.writer.append(&change.encode()), &header, &body))
    }

    fn store_part(&mut self, bytes: &Bytes) -> io::Result<RecordPart> {
        if bytes.len() <= MAX_INLINE_BYTES {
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

    fn read_entries(&self, low: u64, high: u64, max_bytes: u64) -> io::Result<Vec<Entry>> {
        let cost = |entry: &EntryLocation| entry.frame_bytes + entry.external_header_bytes + entry.external_body_bytes;
        let locations = self.log.index().select(low - 1, high - 1, max_bytes, cost);
        if let Some(cache_offset) = self.cache.front().and_then(|first| low.checked_sub(first.index)) {
            return Ok(self.cache.range(cache_offset as usize..).take(locations.len()).cloned().collect());
        }
        let mut entries = Vec::with_capacity(locations.len());
        for ((stored, location), index) in self.log.read(&locations)?.into_iter().zip(&locations).zip(low..) {
            let data = stored.body()?;
            entries.push(Entry { index, term: location.term, context: stored.header, data, ..Entry::default() });
        }
        Ok(entries)
    }
}

fn memory_bytes(entry: &Entry) -> usize {
    OVERHEAD_BYTES + entry.context.len() + entry.data.len()
}

impl raft::Storage for LogStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let index = self.log.index();
        let hard_state =
            HardState { term: index.term, vote: index.vote, commit: index.committed, ..Default::default() };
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
        // either search for membership changes, which never occur, or return committed entries, of which only the last
        // index is used.
        if !context.can_async() {
            return Ok(vec![Entry { index: high - 1, term: self.term(high - 1)?, ..Entry::default() }]);
        }
        self.read_entries(low, high, max_size.into().unwrap_or(u64::MAX)).map_err(|error| {
            self.read_error.set(Some(error));
            StorageError::LogTemporarilyUnavailable.into()
        })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.log.index().term_at(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.index().entries.len() as u64)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        // The log is never compacted, so no follower needs a snapshot.
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
